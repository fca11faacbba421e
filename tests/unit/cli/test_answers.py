"""`init` and `join` with --answers: the file, what reaches the set-up, and a second run."""

import json
import re

import jsonschema
import pytest
from click.testing import CliRunner

from hamail.admin.setup import probe_account
from hamail.admin.setup.answer_file import CONSENT_KEYS, AnswerFile
from hamail.admin.setup.config_template import cluster_toml
from hamail.admin.setup.new_node import invitations
from hamail.admin.setup.new_node.further_node import Join
from hamail.cli.main import cli
from hamail.cli.usage import setup
from hamail.config.cluster import parse_cluster
from hamail.system.errors import SetupError
from tests.screens import mentions
from tests.unit.cli.answers_kit import Server, server
from tests.unit.cli.setup_kit import GOOD
from tools.schemas import schema

__all__ = ["server"]  # The tests use these fixtures.


def test_the_template_has_a_key_for_every_option() -> None:
    printed = CliRunner().invoke(cli, ["init", "--print-answers"]).output
    keys = set(re.findall(r"(?m)^(?:# )?\[?(\w+)(?: =|\.|\])", printed))
    assert keys >= {*AnswerFile.__struct_fields__, *CONSENT_KEYS}
    options = {o.opts[0][2:].replace("-", "_") for c in (setup.init, setup.join) for o in c.params if "--" in o.opts[0]}
    only_options = {"fence", "no_start", "answers", "check", "print_answers", "cancel", "json", "yes", "new_cluster"}
    assert options - keys == only_options | {"dry_run", "build", "single"}


@pytest.mark.parametrize("text", ["30s", "0s", "199ms", "31s", "5", "-5s", "soon", ""])
def test_detection_is_checked_before_anything_is_planned(server: Server, text: str) -> None:
    options = "--cluster c --node n1=10.0.0.11 --node n2=10.0.0.12 --witness n3=10.0.0.13 --vip 10.0.0.100/24"
    words = ["init", *options.split(), "--device", "/dev/vg/mail", "--drbd", "--dry-run", "--detection", text]
    with_option = CliRunner().invoke(cli, words)
    server.change('# detection = "5s"', f'detection = "{text}"')
    with_file = server.run("init")
    if text == "30s":
        assert [answers.detection_ms for answers, _ in server.planned] == [30_000, 30_000]
    else:
        assert (with_option.exit_code, with_file.exit_code, server.planned) == (2, 2, [])
        assert "detection" in with_option.output and "detection" in with_file.output


def test_every_answer_reaches_init(server: Server) -> None:
    server.text = re.sub(r"(?m)^# (?!no_fencing|database|node |together)(\w+ = |\[provider)", r"\1", server.text)
    server.patch.setattr("hamail.system.trusted_files.read_secret", lambda _: "canary")
    server.change("10.0.0.100/24", "203.0.113.10/32")
    for key in ("drbd", "prepare_storage", "wait_for_witness", "never_suspended"):
        server.change(f"\n{key} = false", f"\n{key} = true")
    server.change('n2 = "2" }', 'n2 = [2, "web 3"] }')
    refused = json.loads(server.run("init", "--json").output)
    (consent,) = refused["reasons"]
    assert mentions(consent, "prepare_storage = true", "[nodes.n1]")
    ((answers, choices),) = server.planned
    assert (answers.cluster, answers.witness, answers.vips) == ("mail", {"n3": "10.0.0.13"}, ("203.0.113.10/32",))
    assert (answers.drbd, answers.device, answers.meta_device) == (True, "/dev/vg/mail", "/dev/vg/meta")
    assert (answers.interface, answers.watchdog, answers.detection_ms) == ("eth0", "/dev/watchdog", 5000)
    vip = parse_cluster(cluster_toml(answers), "").groups["mail"].resources[-2].parameters
    assert (vip["provider"], vip["servers"], vip["interface"]) == ("hetzner-cloud", "n1=4711 n2=4712", "eth0")
    probe = answers.probe
    assert (probe.user, probe.address) == ("hamail-test", "hamail-test@example.org")
    assert probe.password == "canary-of-the-account"
    (fence,) = answers.fences
    assert (fence.targets["n2"], fence.parameters["ssh"], fence.never_suspended) == (("2", "web 3"), "true", True)
    assert (choices.prepare, choices.shrink, choices.wait, choices.test_to) == (True, False, True, "anna@example.org")


@pytest.mark.parametrize(
    ("old", "new", "line", "named"),
    [
        ("vip =", "vips =", "vips", ("'vip'",)),
        ("apply_mail_settings = true", 'apply_mail_settings = "yes"', "apply_mail", ()),
        ("100/24", "100", "vip =", ()),
        ("10.0.0.100/24", "10.0.0.12/24", "vip =", ("n2",)),
        ('address = "10.0.0.12"', "", "[nodes.n2]", ()),
        ('"10.0.0.12"', '"mx2.example.org"', "mx2", ()),
        ('"10.0.0.12"', '"10.0.0.11" # again', "again", ("n1",)),
        ("witness = true ", "", "", ()),
        ('\ndevice = "/dev/disk', '\n# "', "", ()),
        ('n2 = "2"', 'n4 = "2"', "targets =", ("'n4'",)),
        ("ssh = true", 'password = "canary"', "parameters =", ()),
        ('{ password = "', '{ password = "canary', "secret_files", ()),
        ("pdu.password", "absent", "secret_files", ()),
        ("# first", f'token = "{GOOD}"\n#', "token =", ()),
        ("# first", f'token_file = "{GOOD}"\n#', "hamail1", ()),
        ("# first", "shrink = true\n#", "shrink = true", ("[nodes.NAME]",)),
        ("# together", "drbd = true\n#", "drbd = true", ("[table]",)),
        ("# [provider]", '[provider]\nname = "ovh"\nservers = { n1 = "a" }', "servers = {", ("n2",)),
        ("[fencing.pdu]", '[nodes.n4]\naddress = "10.0.0.14"\nwitness = true\n[fencing.pdu]', "", ()),
        ("# no_fencing", "no_fencing", "no_fencing", ("[fencing.pdu]",)),
        ('# device = "/dev/vg', 'device = "/dev/vg', "/dev/vg/mail", ()),
        ('cluster = "mail"', "cluster = mail", "cluster =", ()),
        ("# probe_user", "probe_user", "probe_user", ("probe_password_file",)),
        ("# probe_address", "probe_address", "probe_address", ("probe_user",)),
        ("# first", 'probe_password = "canary"\n#', "probe_password =", ("probe_password_file",)),
        ("# first", 'probe_user = "t"\nprobe_password_file = "canary"\n#', '"canary"', ()),
        ("# first", 'probe_user = "t"\nprobe_password_file = "/absent"\n#', "/absent", ("/absent",)),
        ("# first", 'probe_user = "t"\nprobe_password_file = "/p"\nprobe_address = "t"\n#', 'address = "t"', ()),
    ],
)
def test_a_wrong_file_is_refused_with_line_and_cause(server: Server, old, new, line, named, screen) -> None:
    server.change(old, new)
    number = next(n for n, text in enumerate(server.text.split("\n"), 1) if line in text)
    done = server.run("init")
    place = f"{server.file}:{number}: " if line else f"{server.file}: "
    assert done.exit_code == 2 and any(mentions(told, place, *named) for told in done.output.splitlines()), done.output
    screen(done.output, replace={r"toml:\d+": "toml:LINE"})
    assert not server.planned and not (server.folder / "etc").exists()


@pytest.mark.parametrize(
    ("words", "named"),
    [(("init", "--drbd"), "--drbd"), (("join", GOOD), "token_file"), (("join",), "token_file")],
    ids=["an option", "a token as an argument", "no token"],
)
def test_a_wrong_command_line(server: Server, words: tuple[str, ...], named: str, screen) -> None:
    done = server.run(*words)
    assert done.exit_code == 2 and named in done.output
    screen(done.output)


def test_the_same_file_never_founds_a_second_cluster(server: Server, screen) -> None:
    server.has("10.0.0.12")
    done = server.run("init")
    assert done.exit_code == 3 and "n1" in done.output
    screen(done.output, name="not the first node")
    server.has("10.0.0.11")
    server.patch.setattr(invitations, "is_listening", lambda other: other.name == "n2")
    done = server.run("init")
    assert done.exit_code == 3 and "n2" in done.output
    screen(done.output, name="another node runs")
    assert not server.planned


def test_join_gets_the_consents_of_its_own_node_only(server: Server) -> None:
    server.set_up()
    spec = parse_cluster((server.folder / "etc/cluster.toml").read_text(), "")
    (server.folder / "etc/cluster.toml").unlink()
    server.change("# prepare_storage = false", "overwrite_device = true")
    server.change("# set_mail_aside = false", "set_mail_aside = true")
    server.has("10.0.0.12")
    joined = []

    def plan(join: Join) -> None:
        token = join.options.read_token()
        join.check_cluster(spec, None)
        choices = join.chosen
        joined.append((token.cluster, join.options.node, join.options.witness, choices.aside, choices.overwrite))
        raise SetupError("the test ends here")

    server.patch.setattr(Join, "plan_new", plan)
    server.run("join", "-", text=GOOD)
    server.change("# token_file", "token_file")
    (server.folder / "hamail.token").write_text(f"{GOOD}\r\n")
    server.run("join", "--node", "n3")
    assert joined == [("mail", "n2", False, True, False), ("mail", "n3", True, False, False)]
    server.change('cluster = "mail"', 'cluster = "post"')
    assert mentions(server.run("join").output, "'post'", "'mail'") and len(joined) == 2


def test_a_test_account_that_cannot_log_in_stops_init(server: Server) -> None:
    def refuse(*_: object) -> None:
        raise SetupError("denied")

    server.text = server.text.replace("# probe_", "probe_")
    server.patch.setattr(probe_account, "try_login", refuse)
    assert (server.run("init").exit_code, server.planned) == (3, [])


def test_a_second_run_compares_the_password_of_the_test_account(server: Server) -> None:
    server.text = server.text.replace("# probe_", "probe_")
    server.set_up()
    kept = server.folder / "etc/test-account"
    kept.write_text("canary-of-the-account\n")
    assert server.run("init").exit_code == 0
    kept.write_text("canary-of-another\n")
    done = server.run("init")
    assert done.exit_code == 3 and str(kept) in done.output


@pytest.mark.parametrize("command", ["init", "join"])
def test_a_second_run_changes_nothing(server: Server, command: str, screen) -> None:
    server.set_up()
    done = server.run(command, "--json")
    told = json.loads(done.output)
    jsonschema.validate(told, schema(command))
    assert (done.exit_code, told["changed"], told["result"], server.planned) == (0, False, "unchanged", [])
    server.running = False
    stopped = server.run(command)
    assert stopped.exit_code == 1 and not server.planned
    screen(stopped.output)


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("10.0.0.100", "10.0.0.101", ("vip:", "'10.0.0.101/24'", "'10.0.0.100/24'")),
        ('"10.0.0.13"', '"10.0.0.14"', ("nodes.n3.address", "'10.0.0.14'")),
        ("wwn-0x5", "wwn-0x6", ("device:", "'/dev/disk/by-id/")),
        ("# drbd = false", "drbd = true", ("drbd:", "true", "false")),
        ('# mount = "/srv/mail"', 'mount = "/data"', ("'/data'",)),
        ("# database", "database", ("postgresql",)),
        ("# first", 'probe_user = "t"\nprobe_password_file = "/p"\n#', ("probe_user:", "'t'")),
        ("# watchdog", "watchdog", ("'none'",)),
        ('n2 = "2"', 'n2 = "5"', ("targets.n2", "'5'", "'2'")),
        ("10.0.0.250", "10.0.0.251", ("parameters.ip", "'10.0.0.251'")),
        ("pdu.password", "etc/node.toml", ("secret_files", "etc/node.toml")),
        ("# detection", "detection", ("'5 s'", "'1 s'")),
    ],
)
def test_a_file_that_disagrees_is_reported(server: Server, old: str, new: str, named: tuple[str, ...], screen) -> None:
    server.set_up()
    server.change(old, new)
    done = server.run("init")
    assert done.exit_code == 3 and mentions(done.output, *named) and re.search(r"answers.toml:\d+: ", done.output)
    screen(done.output, replace={r"toml:\d+": "toml:LINE"})
