"""`hamailctl init` and `join` turn a bare machine into a node. They run as root, and need no running hamaild."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
from msgspec.structs import asdict, replace

from hamail.admin.setup import answer_file, node_provisioning, probe_account
from hamail.admin.setup.answer_file import NO_WATCHDOG, PROBE_KEYS, TEMPLATE, load
from hamail.api.client import ControlError
from hamail.cli.app import App, ExitCode, format_examples, json_command, yes_option
from hamail.cli.commands.join_tokens import read_token_or_abort
from hamail.cli.commands.mailtest import validate_recipient
from hamail.cli.root_command_helpers import abort_on_bad_config, running_as_root
from hamail.cli.setup.init import InitFlow, is_listening, nodes_not_joined
from hamail.cli.setup.join import JoinFlow
from hamail.cli.setup.shared_steps import InitDocument, JoinDocument, SetupChoices, SetupFlow
from hamail.config.cluster import load_cluster
from hamail.config.node_settings import load_node
from hamail.config.problem import ConfigError
from hamail.config.toml_reader import parse_ip
from hamail.core.model.cluster_spec import ClusterSpec, NodeSpec
from hamail.pki.authority import PkiError
from hamail.pki.enrolment.tokens import Token, decode_token
from hamail.services.base.setup_host import Machine
from hamail.system import trusted_files
from hamail.system.errors import SetupError
from hamail.system.text.files import TextError, read_secret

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
    help="Who gets the test mail.  [default: the postmaster, or the first user]",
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


@click.command(
    epilog=format_examples(
        "hamailctl init     # asks; continues after an interruption",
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
@click.option("--cluster", metavar="NAME", default="", help="Name of the cluster.")
@click.option(
    "--node", "nodes", metavar="NAME=ADDRESS", multiple=True, help="A mail server. Give two; one must be this machine."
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
@click.option("--device", metavar="PATH", default="", help="The disk for mail, by a name that never changes.")
@click.option("--drbd", is_flag=True, help="That disk is this server's own: mirror it to the other one with DRBD.")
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
    "--prepare-storage",
    "prepare",
    is_flag=True,
    help="Make the folders for mail on an empty disk that is not mounted anywhere.",
)
@click.option(
    "--wait-for-witness/--no-wait-for-witness",
    "wait",
    default=None,
    help="Keep mail running until the witness has joined.  [default: at a terminal]",
)
@click.option("--cancel", is_flag=True, help="Cancel an unfinished init, and remove what it has written and copied.")
@answers_option
@click.option("--check", is_flag=True, help="Only check the answer file; this works on any machine.")
@click.option("--print-answers", is_flag=True, help="Print an answer file with comments, to start from.")
@mail_option
@start_option
@test_option
@yes_option
@json_command
def init(
    app: App, /, template: str, cancel: bool, answers: Path | None, check: bool, print_answers: bool, **given: Any
) -> None:
    """Set up the first node, and bring its mail onto a shared disk, or one that DRBD mirrors.

    It shows a summary of the plan, with the details on request, and asks. Then it copies and verifies the mail while
    the server keeps running, stops mail for the last changes, starts hamail, and sends a test mail. It prints the
    commands for the other machines when it is their turn. After an interruption the server works as before, and the
    same command continues.
    """
    if print_answers:
        _refuse_other_options(app, "--print-answers", ("print_answers",))
        click.echo(TEMPLATE, nl=False)
        return
    if answers is not None:
        _refuse_other_options(app, "--answers", ("answers", "check", "json", "yes"))
        (AnswerFileSetup.check_file if check else AnswerFileSetup.run_init)(AnswerFileSetup(app, "init", answers))
        return
    if check:
        app.abort(ExitCode.USAGE, "--check needs --answers FILE")
    choices = SetupChoices(**{name: given.pop(name) for name in SetupChoices.__struct_fields__ if name in given})
    with running_as_root(app, "init"):
        if cancel:
            InitFlow(app, choices).cancel()
        else:
            InitFlow(app, choices).run(given)


@click.command(
    epilog=format_examples(
        "hamailctl join hamail1.lqRtYWls...",
        "hamailctl join hamail1.lqRtYWls... --witness",
        "hamailctl join hamail1.lqRtYWls... --device /dev/disk/by-id/wwn-0x5000c500a1b2c3d4",
        "hamailctl join -",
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
@answers_option
@mail_option
@start_option
@test_option
@yes_option
@json_command
def join(app: App, /, token: str | None, witness: bool, node: str, addresses: tuple[str, ...], **choices: Any) -> None:
    """Make this machine a node, with a TOKEN that the first node has printed ("-": read it from standard input).

    The machine gets configuration, certificate and passwords over a connection that the token's fingerprint secures.
    A mail server gets the same links to the storage as the first one, and ends with a test mail.
    """
    if (answers := choices.pop("answers")) is not None:
        _refuse_other_options(app, "--answers", ("answers", "token", "node", "json", "yes"))
        if token not in (None, "-"):
            why = "every user of this machine can see arguments, so with --answers the token must not be one"
            app.abort(ExitCode.USAGE, why, hint="Give it on standard input, with - in its place, or set token_file")
        AnswerFileSetup(app, "join", answers).run_join(node, from_input=token == "-")  # noqa: S105
        return
    if token is None:
        raise click.UsageError("Missing argument 'TOKEN'.")
    device, meta, site, public = (choices.pop(name) for name in ("device", "meta_device", "site", "public"))
    with running_as_root(app, "join"):
        JoinFlow(app, SetupChoices(**choices), device, meta, site, " ".join(public)).run(
            read_token_or_abort(app, token), node, addresses, witness
        )


def _refuse_other_options(app: App, option: str, allowed: tuple[str, ...]) -> None:
    context = click.get_current_context()
    for other in context.command.params:
        source = context.get_parameter_source(other.name or "")
        if other.name not in allowed and source is click.core.ParameterSource.COMMANDLINE:
            app.abort(ExitCode.USAGE, f"{other.opts[0]} cannot be combined with {option}; nothing was changed")


class AnswerFileSetup:
    """Runs `init` or `join` unattended from an answer file. It prints no secrets, and is safe to run again."""

    def __init__(self, app: App, command: str, path: Path) -> None:
        """Load the answer file, and exit if it is invalid."""
        self._app = app
        self._command = command
        self._path = path
        self._me = ""
        hint = "Every key, with comments: hamailctl init --print-answers"
        with abort_on_bad_config(app, f"{path} cannot be used; nothing was changed", hint=hint, code=ExitCode.USAGE):
            self._answers, self._problems = load(path, for_init=command == "init")

    def check_file(self) -> None:
        file = self._answers
        self._app.print_json(
            InitDocument(result="checked", changed=False, node=file.first, join={}, troubles=(), configuration="")
        )
        self._app.print(f"{self._path} can be used. Disks and secret files were not checked.", "bold green")
        if len(file.addresses(witness=True)) > 1:
            self._app.print("It only fits an existing cluster: init sets up exactly one witness.", "yellow")
        self._app.print(f"Cluster {file.cluster}, floating address {' and '.join(file.vip) or 'none'}")
        for name, node in file.nodes.items():
            role = "witness" if node.witness else f"mail on {file.node_disks(name)[0]}"
            allowed = f"; allowed: {', '.join(node.consents)}" if node.consents else ""
            self._app.print(f"  {name} ({node.address}): {'init' if name == file.first else 'join'}, {role}{allowed}")
        for fence in file.fencing:
            plugs = ", ".join(f"{name} on {' and '.join(plugs)}" for name, plugs in fence.targets.items())
            self._app.print(f"  fence device {fence.name} ({fence.agent}): {plugs}")
        if file.probe_user:
            self._app.print(f"  test account {file.probe_user}: {file.probe_address or 'logins only'}")

    def run_init(self) -> None:
        with running_as_root(self._app, "init"), self._appending_hints_to_json_errors():
            file = self._answers
            me = self._identify_this_node("")
            if me != file.first:
                raise SetupError(
                    f"this machine is {me}, and only {file.first} may run init; nothing was changed",
                    f"Run hamailctl join --answers {self._path} here",
                )
            flow = InitFlow(self._app, self._choices_from_file())
            if self._is_set_up(flow):
                return
            if not flow.records.path.exists():
                self._require_new_cluster()
            device, meta = file.node_disks(me)
            given: dict[str, object] = {
                "cluster": file.cluster,
                "nodes": tuple(f"{name}={address}" for name, address in file.addresses(witness=False).items()),
                "witness": next((f"{name}={at}" for name, at in file.addresses(witness=True).items()), ""),
                "vips": file.vip,
                "sites": tuple(map("=".join, file.values("site").items())),
                "public": tuple(map("=".join, file.values("public_address").items())),
                "device": device,
                "meta_device": meta,
                "databases": file.database,
                "fences": file.fencing,
                "provider": file.provider,
                "watchdog": "" if file.watchdog == NO_WATCHDOG else file.watchdog or None,
            }
            unchanged = ("interface", "drbd", "mount", "fstype", "no_fencing", *PROBE_KEYS)
            flow.run(given | {key: getattr(file, key) for key in unchanged})

    def run_join(self, name: str, *, from_input: bool) -> None:
        with running_as_root(self._app, "join"), self._appending_hints_to_json_errors():
            me = self._identify_this_node(name)
            witness = self._answers.nodes[me].witness
            disks = self._answers.node_disks(me) if self._answers.drbd and not witness else ("", "")
            flow = JoinFlow(self._app, self._choices_from_file(), *disks)
            if not self._is_set_up(flow) and not flow.resume_if_unfinished():
                flow.run(self._read_token(from_input), me, (), witness, self._require_matching_cluster)

    def _identify_this_node(self, name: str) -> str:
        nodes = self._answers.nodes
        name = name or self._answers.node
        here = Machine().addresses()
        found = [name] if name else [n for n, node in nodes.items() if parse_ip(node.address) in map(parse_ip, here)]
        if name and name not in nodes:
            raise SetupError(f"{self._path} has no [nodes.{name}]; nothing was changed")
        if len(found) != 1:
            raise SetupError(
                f"{'several nodes' if found else 'no node'} in {self._path} {'have' if found else 'has'} an address "
                f"of this machine ({', '.join(here) or 'none'}); nothing was changed",
                'Correct the addresses. For a witness behind NAT, set node = "NAME" in its copy of the file',
            )
        self._me = found[0]
        return self._me

    def _choices_from_file(self) -> SetupChoices:
        file = self._answers
        allowed = self._answers.nodes[self._me].consents
        common = SetupChoices(
            apply_mail=file.apply_mail_settings,
            no_start=not file.start,
            yes=True,
            test_to=file.test_mail_to,
            filed=self._me,
        )
        if self._command == "init":
            wait = file.wait_for_witness
            return replace(common, prepare="prepare_storage" in allowed, shrink="shrink" in allowed, wait=wait)
        aside = "set_mail_aside" in allowed
        databases = "set_databases_aside" in allowed
        return replace(common, aside=aside, databases_aside=databases, overwrite="overwrite_device" in allowed)

    def _require_new_cluster(self) -> None:
        """Check that the answer file can create a new cluster, and refuse if hamail already runs on another node.

        The refusal is needed because a playbook may run `init` again on a reinstalled first server, while the second
        server is serving the mail.
        """
        file = self._answers
        if len(file.addresses(witness=True)) != 1:
            self._problems.add(("nodes",), "init sets up exactly one witness; add other nodes later")
        for fence in file.fencing:
            for secret in fence.secrets.values():
                try:
                    why = "" if read_secret(secret).strip() else f"{secret}: is empty"
                except TextError as error:
                    why = str(error)
                if why:
                    self._problems.add(("fencing", fence.name, "secret_files"), why)
        try:
            if "credentials_file" in file.provider:
                trusted_files.read_secret(Path(file.provider["credentials_file"]))
        except trusted_files.Untrusted as error:
            self._problems.add(("provider", "credentials_file"), str(error))
        try:
            if file.probe_password_file:
                probe_account.read_password(file.probe_password_file)
        except SetupError as error:
            self._problems.add(("probe_password_file",), error.reason)
        if self._problems:
            reasons = list(map(str, self._problems.in_line_order()))
            self._app.abort(ExitCode.USAGE, f"{self._path} cannot be used; nothing was changed", reasons)
        for name, node in file.nodes.items():
            if name != self._me and is_listening(NodeSpec(name=name, address=node.address)):
                raise SetupError(
                    f"hamail already runs on {name}, and init would create a second cluster; nothing was changed",
                    "To replace a lost first server, see /usr/share/doc/hamail/docs/nodes.md",
                )

    def _is_set_up(self, flow: SetupFlow) -> bool:
        """If this node is already set up, report that and return True.

        Raises SetupError if the node's existing set-up differs from the answer file.
        """
        etc = flow.layout.etc
        me = self._me
        if flow.records.path.exists():
            return False
        # Entering this block removes any files that an interrupted set-up has left behind.
        with flow.unfinished_migration():
            if not ((etc / "cluster.toml").exists() and (etc / "node.toml").exists()):
                return False
        try:
            known, (spec, source) = load_node(etc / "node.toml").node, load_cluster(etc / "cluster.toml")
        except ConfigError as error:
            reasons = tuple(map(str, error.problems))
            raise SetupError("this machine's configuration cannot be read", reasons=reasons) from error
        # Prefer the running hamaild's configuration, because cluster.toml in /etc holds only the initial configuration.
        with contextlib.suppress(ControlError):
            if (state := self._app.client.state()).config.revision:
                spec = state.spec
                source = state.config.source
        witness = self._answers.nodes[me].witness
        if known != me:
            self._problems.add(("nodes", me), f"this machine is set up as {known}")
        for path, why in (
            () if witness else answer_file.machine_differences(self._answers, spec, me, flow.machine, flow.layout)
        ):
            self._problems.add(path, why)
        self._require_matching_cluster(spec)
        self._report_unchanged(flow, spec, source, node_provisioning.hamail_units(witness))
        return True

    def _report_unchanged(self, flow: SetupFlow, spec: ClusterSpec, source: str, units: tuple[str, ...]) -> None:
        """Report that nothing was changed.

        Leave stopped services alone, because they may have been stopped on purpose.
        """
        app = self._app
        me = self._me
        stopped = " ".join(unit for unit in units if self._answers.start and not flow.machine.is_unit_active(unit))
        troubles = (f"hamail does not run here. To start it: systemctl enable --now {stopped}",) if stopped else ()
        waiting = nodes_not_joined(spec, me) if self._command == "init" else []
        if app.json:
            joined = JoinDocument(result="unchanged", changed=False, node=me, troubles=troubles)
            first = InitDocument(**asdict(joined), join={}, waiting=tuple(waiting), configuration=source)
            app.print_json(first if self._command == "init" else joined)
            raise SystemExit(int(ExitCode.FAILED if troubles else ExitCode.DONE))
        app.print(f"{me} is already set up as described in {self._path}. Nothing was changed.", "bold green")
        for name in waiting:
            app.print(f"{name} has not joined yet. For its token: hamailctl token create --node {name}")
        if troubles:
            app.abort(ExitCode.FAILED, troubles[0])

    def _require_matching_cluster(self, spec: ClusterSpec) -> None:
        for path, why in answer_file.cluster_differences(self._answers, spec):
            self._problems.add(path, why)
        if self._problems:
            raise SetupError(
                f"{self._path} does not match the existing cluster; nothing was changed",
                "Correct the file, or change the cluster with hamailctl config edit",
                tuple(map(str, self._problems.in_line_order())),
            )

    def _read_token(self, from_input: bool) -> Token:
        hint = f"On {self._answers.first}: hamailctl token create --node {self._me}"
        if from_input and not sys.stdin.isatty():
            return read_token_or_abort(self._app, "-")
        why = "is missing; or give the token through a pipe, with - as the last argument"
        if self._answers.token_file:
            try:
                return decode_token(read_secret(self._answers.token_file))
            except (PkiError, TextError) as error:
                why = str(error)
        self._problems.add(("token_file",), why)
        reasons = list(map(str, self._problems.in_line_order()))
        return self._app.abort(
            ExitCode.USAGE, f"{self._me} needs a token to join; nothing was changed", reasons, hint=hint
        )

    @contextlib.contextmanager
    def _appending_hints_to_json_errors(self) -> Iterator[None]:
        """With --json, append an error's hint to the error's list of reasons.

        The JSON output has no field for a hint, and nobody watches the terminal in an unattended run.
        """
        try:
            yield
        except SetupError as error:
            if self._app.json and error.hint:
                error.reasons += (error.hint,)
            raise
