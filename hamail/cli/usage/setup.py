"""The options and the help of `hamailctl init` and `join`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hamail.cli.usage.base import format_examples, json_command
from hamail.cli.usage.mailtest import validate_recipient
from hamail.cli.usage.options import DurationMs, dry_run_option, service_option, yes_option

if TYPE_CHECKING:
    from hamail.cli.app import App


TEMPLATES = ("mail-pair",)

mail_option = click.option(
    "--apply-mail-settings",
    "apply_mail",
    is_flag=True,
    help="Change Postfix and Dovecot and move the mail folders as shown; the originals are kept.",
)
test_option = click.option(
    "--test-mail-to",
    "test_to",
    metavar="ADDRESS",
    default="",
    callback=validate_recipient,
    help="Who gets the test mail.  [default: the test account, or else the postmaster or the first user]",
)
meta_option = click.option(
    "--meta-device",
    metavar="PATH",
    default="",
    help="A small, empty device for DRBD's meta-data.  [default: the end of the disk]",
)
answers_option = click.option(
    "--answers",
    type=click.Path(path_type=Path, readable=False),
    metavar="FILE",
    help="Take all answers from this file and ask nothing. Running it again changes nothing.",
)
start_option = click.option("--no-start", is_flag=True, help="Write all files, but start nothing.")


def _validate_detection(context: click.Context, _option: click.Parameter, detection_ms: int | None) -> int | None:
    if detection_ms is None or context.resilient_parsing:
        return detection_ms
    from hamail.core.timing import WATCHDOG_S_MIN, setting_problems
    from hamail.core.wording.render import render_reason

    why = setting_problems(detection_ms, WATCHDOG_S_MIN).get("detection")
    if why:
        raise click.BadParameter(render_reason(why))
    return detection_ms


@click.command(
    epilog=format_examples(
        "hamailctl init     # asks; continues after an interruption",
        "hamailctl init --single     # protects this server alone",
        "hamailctl init --print-answers >answers.toml",
        "hamailctl init --answers answers.toml",
        "hamailctl init --cluster mail --node n1=10.0.0.11 --node n2=10.0.0.12 --witness n3=10.0.0.13"
        " --vip 10.0.0.100/24 --device /dev/disk/by-uuid/5f0c3c2e-8f0f-4b43-9d3b-9a7d6f5a1c11 --mount /srv/mail"
        ' --fence "pdu fence_apc n1=1 n2=2 ip=10.0.0.250 ssh=true username=hamail password=@/root/pdu.password" --yes',
        "hamailctl init --drbd --site berlin --public-address 192.0.2.10 --site n3=paris",
    )
)
@click.option(
    "--template", type=click.Choice(TEMPLATES), default=TEMPLATES[0], show_default=True, help="What to set up."
)
@click.option("--single", is_flag=True, help="Protect this one server as it is, without a second one or a witness.")
@click.option("--cluster", metavar="NAME", default="", help="Name of the cluster.")
@click.option(
    "--node",
    "nodes",
    metavar="NAME=ADDRESS",
    multiple=True,
    help="A mail server. Give two; one must be this machine. With --single, only its name.",
)
@click.option("--witness", metavar="NAME=ADDRESS", default="", help="The third machine, which only votes.")
@click.option(
    "--vip",
    "vips",
    metavar="ADDRESS/PREFIX",
    multiple=True,
    help="Floating address; may be repeated, for example for IPv6.",
)
@click.option(
    "--site", "sites", metavar="[NODE=]NAME", multiple=True, help="The data centre of this machine, or of NODE."
)
@click.option(
    "--public-address",
    "public",
    metavar="[NODE=]IP",
    multiple=True,
    help="Instead of --vip: where the Internet reaches this server, or NODE. Repeat it for IPv6.",
)
@click.option(
    "--interface",
    metavar="NAME",
    default="",
    help="Interface for the floating address.  [default: the one in its network]",
)
@click.option(
    "--provider",
    "provider_name",
    type=click.Choice(("hetzner-cloud", "hetzner-robot", "ovh")),
    help="Ask for the account that moves the floating address at this hosting provider."
    "  [default: the one that the firmware names]",
)
@click.option("--device", metavar="PATH", default="", help="The disk for mail, by a name that never changes.")
@click.option("--drbd", is_flag=True, help="That disk is this server's own: mirror it to the other one with DRBD.")
@click.option(
    "--tunnel",
    is_flag=True,
    help="Connect the nodes by WireGuard.  [default: if DRBD would otherwise cross a public network unencrypted]",
)
@click.option(
    "--tunnel-network", metavar="NETWORK", default="", help="The addresses in that tunnel.  [default: 10.74.60.0/24]"
)
@meta_option
@click.option("--shrink", is_flag=True, help="Shrink its file system a little if DRBD's meta-data needs the room.")
@click.option("--mount", metavar="PATH", default="", help="Where it is mounted.  [default: /srv/mail]")
@click.option("--fstype", metavar="TYPE", default="", help="Its file system.  [default: the existing one]")
@click.option(
    "--database",
    "databases",
    metavar="KIND",
    multiple=True,
    help="Replicate a database that runs here: mariadb, postgresql, postgresql:15/main, or none.",
)
@service_option
@click.option(
    "--fence",
    "fences",
    metavar="TEXT",
    multiple=True,
    help='"NAME AGENT NODE=PLUG,PLUG... KEY=VALUE... password=@FILE"',
)
@click.option(
    "--no-fencing",
    metavar="REASON",
    default="",
    help="Let a failover wait for you; give the reason. With --drbd, leave it out: that needs no fence device.",
)
@click.option(
    "--watchdog",
    metavar="PATH",
    default=None,
    help="Watchdog device of both mail servers; '' for none.  [default: this machine's]",
)
@click.option(
    "--detection",
    type=DurationMs(),
    callback=_validate_detection,
    help="How long a node may be silent before it counts as lost, up to 30s. Above 5s, other time limits grow with it,"
    " which suits slow machines.  [default: 1s; two sites: 3s; virtual machines: 5s or more]",
)
@click.option(
    "--prepare-storage",
    "prepare",
    is_flag=True,
    help="Make the folders for mail on an empty disk that is not mounted anywhere.",
)
@click.option(
    "--wait-for-witness/--no-wait-for-witness",
    "wait",
    default=None,
    help="Keep mail running until the witness has joined.  [default: if mail is running]",
)
@click.option("--cancel", is_flag=True, help="Cancel an unfinished init, and remove what it has written and copied.")
@answers_option
@click.option("--check", is_flag=True, help="Only check the answer file; this works on any machine.")
@click.option("--print-answers", is_flag=True, help="Print an answer file with comments, to start from.")
@mail_option
@start_option
@test_option
@dry_run_option
@yes_option
@json_command
def init(app: App, /, **given: Any) -> None:
    """Set up the first node, and bring its mail onto a shared disk, or one that DRBD mirrors.

    It shows a summary of the plan, with the details on request, and asks. Then it copies and verifies the mail while
    the server keeps running, stops mail for the last changes, starts hamail, and sends a test mail. It prints the
    commands for the other machines when it is their turn. After an interruption the server works as before, and the
    same command continues.

    With --single, it moves nothing and restarts nothing. A later init without --single makes a pair of that server,
    which keeps its backups, its far copy and its channels.
    """
    from hamail.cli.setup import commands as work

    work.init(app, **given)


@click.command(
    epilog=format_examples(
        "hamailctl join hamail1.lqRtYWls...",
        "hamailctl join hamail1.lqRtYWls... --witness",
        "hamailctl join hamail1.lqRtYWls... --device /dev/disk/by-id/wwn-0x5000c500a1b2c3d4",
        "hamailctl join -",
        "hamailctl join     # continues after an interruption",
        "hamailctl join --answers answers.toml - <token.txt",
    )
)
@click.argument("token", required=False)
@click.option("--witness", is_flag=True, help="This machine only votes.")
@click.option("--node", metavar="NAME", default="", help="Which node this is.  [default: by its addresses]")
@click.option("--address", "addresses", metavar="ADDRESS", multiple=True, help="Find the node by this address only.")
@click.option("--site", metavar="NAME", default="", help="The data centre of this machine, unless init was given it.")
@click.option(
    "--public-address", "public", metavar="IP", multiple=True, help="Where the Internet reaches it; repeat it for IPv6."
)
@click.option(
    "--device", metavar="PATH", default="", help="With DRBD: this server's own disk, which receives the copy."
)
@meta_option
@click.option("--overwrite-device", "overwrite", is_flag=True, help="Use that disk even if it has data on it.")
@click.option(
    "--set-mail-aside", "aside", is_flag=True, help="Join even if this server has mail of its own. It is kept, unused."
)
@click.option(
    "--set-databases-aside",
    "databases_aside",
    is_flag=True,
    help="Join even if this server's PostgreSQL or MariaDB has databases of its own. They are kept, unused.",
)
@click.option(
    "--new-cluster", is_flag=True, help="Vote at once. Only for the first join after node reset --new-cluster."
)
@click.option(
    "--build/--no-build",
    default=None,
    help="Take packages, system users and settings from the first server, and set up sync."
    "  [default: if Postfix or Dovecot is missing]",
)
@answers_option
@mail_option
@start_option
@test_option
@dry_run_option
@yes_option
@json_command
def join(app: App, /, **given: Any) -> None:
    """Make this machine a node, with a TOKEN that the first node has printed ("-": read it from standard input).

    The machine gets configuration, certificate and passwords over a connection that the token's fingerprint secures.
    A mail server gets the same mail folders as the first one, and ends with a test mail. A bare Debian is first
    built like that server. An interrupted join continues without a token. --dry-run also shows each line of a prepared
    server's settings that would change.
    """
    from hamail.cli.setup import commands as work

    work.join(app, **given)
