"""What a token can obtain from the first server, and when `join` builds a server or refuses to."""

import base64
import contextlib

import msgspec
import pytest
from msgspec.structs import replace

from hamail.admin.procedure.exit_codes import ExitCode
from hamail.admin.setup.answers import parse_node
from hamail.admin.setup.building import access, build, gate, renumbering, software
from hamail.admin.setup.building.messages import DESCRIBE, ENABLE_SYNC, TAKE, BuildRequest
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.setup.new_node.further_node import Join, JoinOptions
from hamail.admin.sync import peers
from hamail.core.model.cluster_spec import NodeSpec
from hamail.pki.enrolment import tokens
from hamail.pki.enrolment.client import IssuerError
from hamail.system import work_records
from hamail.system.errors import SetupError
from hamail.system.packages import apt
from hamail.system.programs import Result
from tests.unit.admin.setup.init_procedure_kit import assert_refused, exit_code
from tests.unit.admin.setup.kit import Bench
from tests.unit.admin.setup.migration_kit import write
from tests.unit.pki import enrol_kit
from tests.unit.procedures.build_scenes import SETTINGS, BareServer
from tests.unit.procedures.kit import Console, files_in


@pytest.fixture
def scene(tmp_path, monkeypatch):
    for name in ("os.fsync", "os.fdatasync", "hamail.system.safe_walk.sync_file_system"):
        monkeypatch.setattr(name, lambda *_: None)
    scene = BareServer(tmp_path.resolve(), monkeypatch)
    yield scene
    scene.close()


def ask(scene, token, kind, node="n2"):
    request = BuildRequest(node=node, introduction=str(peers.own_introduction(scene.machine, node)))
    return kind.decode_answer(scene.sshd(None, token, "10.0.0.12", kind.encode(request)))


def join_with(scene, token, *, apply_mail=True, **given):
    options = JoinOptions(read_token=lambda: token, **given)
    scene.make = lambda context: Join(context, SetupChoices(apply_mail=apply_mail), scene.dialogue, options)


def fail(*_):
    raise SetupError("it does not work")


@pytest.mark.parametrize("options", [{"node": "n3", "witness": True}, {"node": "", "witness": True}, {"kind": ""}])
def test_a_witness_or_a_plain_token_gets_no_key(scene, options):
    token = scene.new_token(**options)
    assert not token.ssh_seed and not scene.admitted_keys(scene.first)
    body = base64.urlsafe_b64decode(tokens.encode_token(token).removeprefix(tokens.PREFIX) + "==")
    assert len(msgspec.msgpack.decode(body[: -tokens.CHECK_BYTES])) == 6, "released versions read exactly six fields"


def test_the_key_is_limited_and_only_in_the_token(scene):
    token = scene.new_token(node="")
    assert scene.admitted_keys(scene.first).startswith('from="10.0.0.12",expiry-time=')
    assert ",restrict,command=" in scene.admitted_keys(scene.first)
    stored = b"".join(files_in(scene.first.root).values())
    assert token.ssh_seed.hex().encode() not in stored and base64.b64encode(token.ssh_seed) not in stored
    assert ask(scene, token, TAKE, "n3").error and ask(scene, token, TAKE, "n1").error


@pytest.mark.parametrize("node", [NodeSpec(name="n2;id", address="10.0.0.12"), NodeSpec(name="n2", address='fd::1%"')])
def test_a_configuration_cannot_write_into_authorized_keys(scene, node):
    with contextlib.suppress(SetupError):
        access.admit(scene.first, scene.room.token(), access.PRINTED, [node], 1000)
    assert not scene.admitted_keys(scene.first)


def test_a_printed_token_gets_the_secrets_once(scene):
    token = scene.new_token()
    assert not ask(scene, token, DESCRIBE).error
    assert ask(scene, token, TAKE).entries
    assert all(ask(scene, token, kind).error for kind in (DESCRIBE, TAKE, ENABLE_SYNC))
    with pytest.raises(IssuerError):
        enrol_kit.join(token, "n2")


def test_a_closed_or_used_token_gets_nothing(scene):
    closed = scene.new_token()
    scene.room.tokens.close(closed.id.hex())
    assert all(ask(scene, closed, kind).error for kind in (DESCRIBE, TAKE, ENABLE_SYNC))
    used = scene.new_token()
    enrol_kit.join(used, "n2")
    assert all(ask(scene, used, kind).error for kind in (DESCRIBE, TAKE, ENABLE_SYNC))
    assert "hamail-sync:" not in scene.admitted_keys(scene.first)


def test_sync_is_set_up_only_after_the_join(scene):
    private = tokens.decode_token(ask(scene, scene.new_token(), TAKE).token)
    assert ask(scene, private, ENABLE_SYNC).error
    assert "hamail-sync:" not in scene.admitted_keys(scene.first)


def test_the_successor_of_a_revoked_machine_is_trusted_although_hamaild_has_not_heard_of_the_revocation(scene):
    revocation = scene.room.keep.revoke("n2", "it was replaced").below
    scene.run()
    peers.end_revoked_trust(scene.first, {"n2": revocation})
    assert peers.trusted_keys(scene.first)["n2"].since == revocation
    peers.end_revoked_trust(scene.first, {"n2": revocation + 1})
    assert not peers.trusted_keys(scene.first)


def test_sync_does_not_count_as_set_up_if_it_cannot_log_in(scene, monkeypatch):
    monkeypatch.setattr(gate, "require_sync_login", fail)
    scene.run()
    assert "hamail-sync:" in scene.admitted_keys(scene.machine)
    assert peers.TIMER not in scene.machine.at_boot


def test_a_server_without_accounts_is_built_only_on_demand(scene):
    scene.blueprint = replace(scene.blueprint, missing_accounts=["OpenLDAP"])
    token = scene.new_token()
    join_with(scene, token)
    assert_refused(scene)
    join_with(scene, token, build=True)
    scene.run()
    scene.verify()


def test_disabling_sync_removes_the_keys_of_tokens(scene):
    scene.new_token()
    peers.disable(scene.first)
    assert not scene.admitted_keys(scene.first)


def test_a_server_that_syncs_by_hand_goes_on_like_that(scene):
    write(peers.state_folder(scene.first) / "known_hosts", "hamail-n2 ssh-ed25519 OLD n2\n")
    scene.first.said["systemctl", "is-enabled"] = (1, "")
    scene.run()
    assert ["systemctl", "enable", "--now", peers.TIMER] not in scene.first.ran
    assert "OLD" not in (peers.state_folder(scene.first) / "known_hosts").read_text()


def test_there_is_one_question(scene):
    scene.choices = SetupChoices(interactive=True)
    console = Console()
    scene.run(console, yes=False)
    assert len(console.questions) == 1
    scene.verify()


@pytest.mark.parametrize(("programs", "option"), [({"postconf"}, None), (set(), False)])
def test_a_prepared_server_needs_no_ssh_and_keeps_its_settings(scene, programs, option):
    scene.machine.programs = programs
    scene.patch.setattr(access, "send", fail)
    join_with(scene, scene.new_token(), build=option)
    assert not scene.run().document.problems
    assert not scene.settings_file.exists() and not scene.admitted_keys(scene.machine)


def test_a_script_builds_nothing_without_consent(scene):
    join_with(scene, scene.new_token(), apply_mail=False)
    assert_refused(scene)


def test_a_demanded_build_needs_a_token_with_a_key(scene):
    join_with(scene, scene.new_token(kind=""), build=True)
    assert_refused(scene)


def test_another_release_is_refused(scene):
    scene.blueprint = replace(scene.blueprint, release="Debian GNU/Linux 9")
    assert_refused(scene)


def test_a_missing_package_leaves_the_token_unused(scene):
    scene.patch.setattr(software, "require_available", fail)
    assert_refused(scene)
    assert [token.used_by for token in scene.first_ca.open_tokens()] == [""]


@pytest.mark.parametrize("repeats_token", [True, False])
@pytest.mark.parametrize("step", ["Installing the settings", "Joining"])
def test_an_interrupted_build_needs_no_new_token(scene, step, repeats_token):
    token = scene.new_token()
    join_with(scene, token)
    scene.run_until(step)
    assert [work.command for work in work_records.read_all()] == ["hamailctl join"]
    assert (scene.layout.etc / build.RECORD).stat().st_mode & 0o077 == 0
    join_with(scene, token if repeats_token else None, apply_mail=False)
    scene.run()
    scene.verify()


def test_an_unknown_address_stops_the_join_until_it_is_corrected(scene):
    scene.settings = SETTINGS.format("192.0.2.7")
    assert exit_code(scene) is ExitCode.FAILED and not scene.layout.certificate.exists()
    scene.settings_file.write_text(SETTINGS.format("10.0.0.12"))
    join_with(scene, None)
    scene.run()
    scene.verify()


def test_sync_that_cannot_log_in_is_reported(scene):
    scene.patch.setattr("hamail.admin.ssh.peers.send", fail)
    assert len(scene.run().document.problems) == 1


def test_a_person_keeps_the_id_while_logged_in(tmp_path):
    write(tmp_path / "etc/passwd", "debian:x:1000:1000::/:/bin/sh\nsshd:x:999:999::/:/bin/sh\n")
    changes = renumbering.plan(Bench(tmp_path), {"alice": 1000, "postfix": 999}, {})
    assert {change.name: change.new >= 1000 for change in changes} == {"debian": True, "sshd": False}
    write(tmp_path / "proc/7/status", "Uid:\t1000\t0\t0\t0\n")
    with pytest.raises(SetupError):
        renumbering.plan(Bench(tmp_path), {"alice": 1000}, {})


@pytest.mark.parametrize(
    ("name", "theirs", "offered", "removed", "is_accepted"),
    [
        ("postfix", "3.7.11-0+deb12u1", "3.7.9-1", "exim4-config", True),
        ("postfix", "3.7.11-0+deb12u1", "3.7.11-0+deb12u1", "courier-mta", False),
        ("clamav-daemon", "1.0.7-1", "1.4.3-1", "", True),
        ("rspamd", "3.12.1-1~bookworm", "3.4-1", "", False),
        ("rspamd", "3.4-1", "(none)", "", False),
        ("dovecot-core", "1:2.3.19-2", "2:2.4.1-1", "", False),
    ],
)
def test_the_sources_must_offer_fitting_packages(monkeypatch, name, theirs, offered, removed, is_accepted):
    output = f"{name}:\n  Installed: (none)\n  Candidate: {offered}\nRemv {removed}\n"
    monkeypatch.setattr(apt, "run_tool", lambda *_, **__: Result("apt", 0, output.encode()))
    monkeypatch.setattr(software, "installed_packages", set)
    with contextlib.nullcontext() if is_accepted else pytest.raises(SetupError):
        software.require_available({name: theirs}, "n1")


@pytest.mark.parametrize("typed", ["mx2=10.0.0.12", "mx2 10.0.0.12", "mx2\t 10.0.0.12", "10.0.0.12 mx2"])
def test_the_prompt_takes_a_name_and_an_address(tmp_path, typed):
    assert parse_node(typed, {"n1": "10.0.0.11"}, Bench(tmp_path)) == ("mx2", "10.0.0.12")
