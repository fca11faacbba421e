"""`hamailctl pki revoke`: what is looked at first, what is refused, what is done, and how a node comes back."""

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from cryptography import x509
from msgspec.structs import replace

from hamail.admin import certificate_renewal
from hamail.admin.certificates import revoke
from hamail.admin.certificates.revoke import revocation_checks
from hamail.cli.commands import join_tokens, pki
from hamail.cli.main import cli
from hamail.core.model.base import serial_issue_number
from hamail.core.model.preflight import PreflightVerdict
from hamail.core.model.state import Phase
from hamail.pki.enrolment import issuer
from hamail.pki.enrolment.tokens import Token, TokenStore, encode_token
from tests.screens import mentions
from tests.unit.api.fake import FakeBackend, serving
from tests.unit.pki.enrol_kit import Room

VARYING = {r"\d{4}-\d\d-\d\d \S+ UTC": "TIME", r"\b[0-9a-f]{20,}\b": "SERIAL"}
OPTIONS = ["--reason", "the server was stolen"]  # not wording: input


@pytest.fixture
def room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Room]:
    """n1, which keeps the authority; its own files in `n1`, and those of n2 in `n2`."""
    room = Room(tmp_path)
    monkeypatch.setattr(issuer, "SECRETS_FOLDER", room.secrets)
    room.cluster_file.write_text(room.cluster_file.read_text().replace("10.0.0.1", "127.0.0.1"))
    room.now_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    room.serve()
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("os.chown", lambda *_: None)
    monkeypatch.setattr(join_tokens, "CA_FOLDER", room.keep.folder)
    monkeypatch.setattr(pki, "CA_FOLDER", room.keep.folder)
    for module in (join_tokens, pki):
        monkeypatch.setattr(module, "CLUSTER_FILE", room.cluster_file)
    monkeypatch.setattr(TokenStore.__init__, "__defaults__", (room.tokens.folder,))
    monkeypatch.setattr("hamail.admin.node_provisioning.FileLayout.group_id", property(lambda _: os.getgid()))
    monkeypatch.setattr(revoke, "CUT_OFF_TIMEOUT_S", 0.2)
    monkeypatch.setattr(revoke, "POLL_S", 0.05)
    real = certificate_renewal.find_issuer
    here = ("127.0.0.1", room.port)
    monkeypatch.setattr(certificate_renewal, "find_issuer", lambda _, *words: real([here], *words))
    for name in ("n1", "n2", "n3"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "ca.pem").write_text(room.keep.bundle())
        own = {"node": name, "certificates": tmp_path / name, "state_dir": tmp_path / name}
        lines = {**own, "cluster_file": room.cluster_file}.items()
        (tmp_path / f"{name}.toml").write_text("".join(f'{key} = "{value}"\n' for key, value in lines))
    on(monkeypatch, tmp_path, "n1")
    for name in ("n1", "n2"):
        on(monkeypatch, tmp_path, name)
        given(room, name)
    on(monkeypatch, tmp_path, "n1")
    yield room
    room.close()


def on(monkeypatch: pytest.MonkeyPatch, folder: Path, name: str) -> None:
    for module in (join_tokens, pki):
        monkeypatch.setattr(module, "NODE_FILE", folder / f"{name}.toml")


def given(room: Room, name: str) -> None:
    """As after a join: a certificate by a token. Joined there is not said: the next question does it."""
    done = run("pki", "renew", "--token", "-", text=words(room.token(node=name)))
    assert done.exit_code == 0, done.output


def words(token: Token) -> str:
    return encode_token(token) + "\n"


def run(*line: str, text: str = "", socket: str = "/nonexistent") -> Result:
    return CliRunner().invoke(cli, list(line), input=text, env={"HAMAIL_SOCKET": socket, "COLUMNS": "80"})


def number(folder: Path) -> int:
    return serial_issue_number(x509.load_pem_x509_certificate((folder / "node.pem").read_bytes()).serial_number)


@pytest.mark.slow
def test_revoked_and_back_again(room: Room, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, screen) -> None:
    room.token(node="n2")
    refused = run("pki", "revoke", "n2", *OPTIONS, "--yes")
    assert refused.exit_code == 3 and "--force" in refused.output
    screen(refused.output, name="state unknown")
    assert not room.keep.state.revoked

    done = run("pki", "revoke", "n2", *OPTIONS, "--yes", "--force", "--json")
    assert done.exit_code == 0, done.output
    told = json.loads(done.output)
    assert told["schema"] == "hamail/pki-revoke/1" and not told["cut_off"], "there is no hamaild to see it"
    assert "HAMAIL REVOCATIONS" in (tmp_path / "n1" / "ca.pem").read_text()
    audit = (room.keep.folder / "audit.jsonl").read_text()
    assert '"what": "revoked"' in audit and OPTIONS[1] in audit
    assert [token.used_by for token in room.tokens.all(room.now_ns)] == ["n1"], "none that makes it into a node again"

    before = number(tmp_path / "n2")
    on(monkeypatch, tmp_path, "n2")
    thief = run("pki", "renew", "--force")
    assert thief.exit_code == 3 and number(tmp_path / "n2") == before
    noted = json.loads(room.told().splitlines()[-1])
    assert (noted["node"], noted["host"]) == ("n2", "127.0.0.1")
    screen(thief.output, noted["what"], name="thief", replace=VARYING)
    assert "REVOKED" not in run("pki", "status", "--json").output
    (tmp_path / "n2" / "revoked").write_text(room.keep.state.statement)  # as hamaild keeps what another node has told
    assert "REVOKED" in run("pki", "status", "--json").output

    on(monkeypatch, tmp_path, "n1")
    status = json.loads(run("pki", "status", "--json").output)["authority"]
    assert status["lines"]["n2"]["revoked_reason"] == OPTIONS[1] and not status["lines"]["n2"]["serial"]
    on(monkeypatch, tmp_path, "n2")
    given(room, "n2")
    assert number(tmp_path / "n2") > before
    assert run("pki", "renew").exit_code == 0 == run("pki", "renew", "--force").exit_code
    on(monkeypatch, tmp_path, "n1")
    status = json.loads(run("pki", "status", "--json").output)["authority"]
    assert status["lines"]["n2"]["serial"]
    screen(*(line for line in run("pki", "status").output.splitlines() if "stolen" in line), replace=VARYING)


@pytest.mark.slow
def test_the_status_tells_of_an_old_certificate(
    room: Room, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, screen
) -> None:
    assert run("pki", "status").exit_code == 0
    on(monkeypatch, tmp_path, "n2")
    old = (tmp_path / "n2" / "node.pem").read_bytes()
    assert run("pki", "renew", "--force").exit_code == 0 == run("pki", "renew").exit_code
    (tmp_path / "n2" / "node.pem").write_bytes(old)
    refused = run("pki", "renew")
    assert refused.exit_code == 3 and (tmp_path / "n2" / "node.pem").read_bytes() == old
    screen(refused.output, name="renew", replace=VARYING)
    on(monkeypatch, tmp_path, "n1")
    status = run("pki", "status")
    assert status.exit_code == 1 and "127.0.0.1" in status.output


@pytest.mark.parametrize("node", ["n9", "n1"])
def test_nobody_to_revoke(room: Room, node: str, screen) -> None:
    done = run("pki", "revoke", node, *OPTIONS, "--yes", "--force")
    assert done.exit_code == 3 and node in done.output and not room.keep.state.revoked
    screen(done.output)


def test_who_is_active_is_revoked_by_force_only(
    room: Room, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, screen
) -> None:
    backend = FakeBackend()
    owner = backend.status().groups[0].owner
    assert owner is not None
    on(monkeypatch, tmp_path, "n3")
    with serving(backend, tmp_path / "c.sock"):
        socket = str(tmp_path / "c.sock")
        refused = run("pki", "revoke", owner, *OPTIONS, "--yes", socket=socket)
        assert refused.exit_code == 3
        screen(refused.output)
        assert "hamailctl switchover mail" in refused.output and "--force" in refused.output
        dry = run("pki", "revoke", owner, *OPTIONS, "--force", "--dry-run", "--json", socket=socket)
        assert dry.exit_code == 0 and json.loads(dry.output)["preflight"]["order"] == "revocation"
        no = run("pki", "revoke", owner, *OPTIONS, "--force", text="n\n", socket=socket)
        assert no.exit_code == 4
    assert not room.keep.state.revoked


def test_it_is_revoked_also_when_nobody_reads_what_it_would_do(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hamail.cli.commands.pki.confirm_preflight", lambda app, *_, **__: app.handle_broken_pipe())
    monkeypatch.setattr("hamail.cli.app.redirect_to_devnull", lambda _: None)
    run("pki", "revoke", "n2", *OPTIONS, "--yes", "--force")
    assert "n2" in room.keep.state.revoked


def test_what_it_would_do(screen) -> None:
    status = FakeBackend().status()
    group = replace(status.groups[0], owner="n2", phase=Phase.ACTIVE)
    nodes = tuple(replace(n, alive=True) for n in status.nodes)
    calm = replace(status, quorum=True, nodes=nodes, groups=(replace(group, owner="n1"),))
    assert not [c for c in revocation_checks(calm, "n2") if c.verdict is PreflightVerdict.WARNING]
    active = replace(calm, groups=(group,))
    (warning,) = [c for c in revocation_checks(active, "n2") if c.verdict is PreflightVerdict.WARNING]
    assert mentions(warning.reason, "n2", "mail") and "hamailctl switchover mail" in warning.next_step
    screen(warning.name, warning.reason, name="active")
    alone = replace(calm, nodes=tuple(replace(n, alive=n.name == calm.node) for n in nodes))
    (warning,) = [c for c in revocation_checks(alone, "n2") if c.verdict is PreflightVerdict.WARNING]
    screen(warning.name, warning.reason, name="alone")
    blind = replace(calm, quorum=False)
    (warning,) = [c for c in revocation_checks(blind, "n2") if c.verdict is PreflightVerdict.WARNING]
    screen(warning.name, warning.reason, name="without a majority")


@pytest.mark.slow
def test_a_used_token_is_no_way_back(room: Room, screen) -> None:
    """Its request would be answered again, with a certificate that counts."""
    from hamail.pki.authority import new_request
    from hamail.pki.enrolment.client import IssuerError
    from tests.unit.pki.enrol_kit import join

    for_n2, for_any = room.token(node="n2"), room.token(witness=True)
    request = new_request("mail", "n3")[1]
    join(for_any, "n3", witness=True, request=request)
    for node in ("n2", "n3"):
        assert run("pki", "revoke", node, *OPTIONS, "--yes", "--force").exit_code == 0
    with pytest.raises(IssuerError) as used:
        join(for_any, "n3", witness=True, request=request)
    with pytest.raises(IssuerError) as closed:
        join(for_n2, "n2")
    screen(used.value, closed.value)
