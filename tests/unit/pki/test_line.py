"""The line of a node's certificates: whoever shows one that was followed by another is not the node."""

import json
import os
import threading
from pathlib import Path

import msgspec
import pytest
from cryptography import x509

from hamail.admin.certificate_renewal import CertificateFolder, _renewal_lock
from hamail.core.model.base import serial_issue_number
from hamail.pki import ca_store
from hamail.pki.authority import PkiError, load_authority, new_key, new_request, sign_node_certificate
from hamail.pki.ca_store import CaState, CaStore, CertificateHistory, CertificateStatus
from hamail.pki.enrolment.client import CertificateAndKey, IssuerClient, IssuerError
from hamail.pki.enrolment.issuer import REFUSALS_PER_MINUTE, Requester
from hamail.pki.enrolment.messages import (
    Acknowledged,
    CertificateInstructions,
    CheckCertificates,
    Joined,
    Renew,
    Renewed,
)
from hamail.system.errors import SetupError
from tests.unit.pki.enrol_kit import Room, join, member


def alarms(room):
    """The lines of the audit that tell the administrator to revoke the certificate of n2."""
    lines = [json.loads(line) for line in room.told().splitlines()]
    return [line for line in lines if "hamailctl pki revoke n2" in line.get("next_step", "")]


def renewed(room: Room, ask: IssuerClient) -> IssuerClient:
    key, request = new_request("mail", "n2")
    answer = ask(Renew(request=request), Renewed)
    return IssuerClient(
        ("127.0.0.1", room.port), "mail", answer.authorities, CertificateAndKey(pem=key + answer.certificate)
    )


def node(room: Room) -> IssuerClient:
    ask = member(room, *join(room.token(node="n2"), "n2"))
    ask(Joined(), Acknowledged)
    return ask


def checks(ask: IssuerClient) -> bool:
    try:
        ask(CheckCertificates(trusts=()), CertificateInstructions)
    except IssuerError as error:
        assert error.refused and "hamailctl pki revoke n2" in error.hint
        return False
    return True


def serial(certificate: str) -> int:
    return x509.load_pem_x509_certificate(certificate.encode()).serial_number


# Who has a copy of a key


@pytest.mark.slow
def test_a_stolen_key_does_not_renew_itself_after_the_node_has(room: Room, expect_message) -> None:
    stolen = true = node(room)
    true = renewed(room, true)
    assert checks(true)
    with pytest.raises(IssuerError) as raised:
        renewed(room, stolen)
    expect_message(raised.value, "n2")
    assert not checks(stolen) and checks(true)
    (told, *_) = alarms(room)
    expect_message([told["what"], told["reason"]], "n2")
    assert told["host"] == "127.0.0.1" and "hamailctl pki revoke n2" in told["next_step"]
    assert room.keep.state.lines["n2"].misused_from == "127.0.0.1"


def test_a_node_notices_that_its_key_was_used_by_another(room: Room) -> None:
    """The thief is first: the next time that the node asks, within hours, it is told."""
    true = node(room)
    thief = renewed(room, true)
    assert checks(thief)
    assert not checks(true) and alarms(room)


@pytest.mark.slow
def test_an_answer_that_was_lost_locks_nobody_out(room: Room) -> None:
    true = node(room)
    for _ in range(3):
        renewed(room, true)  # and it never arrives
    assert checks(true)
    after = renewed(room, true)
    assert checks(after) and checks(renewed(room, after))


@pytest.mark.slow
def test_a_try_to_join_that_failed_takes_nothing_from_the_node(room: Room) -> None:
    """Only when the new machine has shown its certificate is that of the old machine an old one."""
    old = node(room)
    welcome, key = join(room.token(node="n2"), "n2")
    assert checks(old)
    new = member(room, welcome, key)
    new(Joined(), Acknowledged)
    assert checks(new) and not checks(old)


@pytest.mark.slow
def test_also_a_renewal_to_another_authority_keeps_to_the_line(room: Room, expect_message) -> None:
    """That is how a stolen key would live on for ever."""
    stolen = node(room)
    room.keep.begin_rotation()
    true = renewed(room, stolen)
    assert checks(true)
    room.keep.advance_rotation(())
    stolen._authorities = room.keep.bundle()
    assert not checks(stolen)
    with pytest.raises(IssuerError) as raised:
        renewed(room, stolen)
    expect_message(raised.value)
    assert checks(renewed(room, true))


def test_strangers_do_not_drown_the_alarm(room: Room) -> None:
    stolen = node(room)
    assert checks(renewed(room, stolen))
    for _ in range(3 * REFUSALS_PER_MINUTE):
        room.issuer.answer(Joined(), Requester("10.9.9.9"))
    assert not checks(stolen) and alarms(room)


# What is kept


def test_a_state_of_before_there_were_lines(tmp_path: Path) -> None:
    keep = CaStore(tmp_path / "keep")
    keep.create("mail")
    old = {k: v for k, v in json.loads(msgspec.json.encode(keep.state)).items() if k not in ("lines", "issued")}
    (tmp_path / "keep" / "state.json").write_text(json.dumps(old))
    random = x509.random_serial_number()
    assert serial_issue_number(random) == 0
    assert keep.record_presented("n2", random, "h") is CertificateStatus.GOOD, (
        "the line begins with what is shown first"
    )
    assert keep.record_presented("n2", x509.random_serial_number(), "h") is CertificateStatus.OLD
    new = keep.certify("n2", new_key().public_key(), days=9).serial_number
    assert keep.record_presented("n2", new, "h") is CertificateStatus.GOOD
    assert keep.record_presented("n2", random, "h") is CertificateStatus.OLD


def test_an_authority_that_was_brought_back_from_a_backup(tmp_path: Path) -> None:
    """What it has issued since is newer than what it knows of: still good. What is older stays old."""
    keep = CaStore(tmp_path / "keep")
    keep.create("mail")
    first, second = (keep.certify("n2", new_key().public_key(), days=9).serial_number for _ in "12")
    keep.record_presented("n2", second, "h")
    backup = (tmp_path / "keep" / "state.json").read_text()
    third = keep.certify("n2", new_key().public_key(), days=9).serial_number
    keep.record_presented("n2", third, "h")
    (tmp_path / "keep" / "state.json").write_text(backup)
    assert keep.record_presented("n2", first, "h") is CertificateStatus.OLD
    assert keep.record_presented("n2", third, "h") is CertificateStatus.GOOD
    assert keep.record_presented("n2", second, "h") is CertificateStatus.OLD
    assert serial_issue_number(first) < serial_issue_number(second) < serial_issue_number(third)


@pytest.mark.parametrize("when", ["before it is kept", "before it is sent"])
def test_a_crash_leaves_the_old_certificate_or_the_new_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    keep = CaStore(tmp_path / "keep")
    keep.create("mail")
    first = keep.certify("n2", new_key().public_key(), days=9).serial_number
    keep.record_presented("n2", first, "h")
    if when == "before it is kept":
        with monkeypatch.context() as patch:
            patch.setattr(ca_store, "write", lambda *_: (_ for _ in ()).throw(PkiError("the power is gone")))
            with pytest.raises(PkiError):
                keep.certify("n2", new_key().public_key(), days=9)
    else:
        keep.certify("n2", new_key().public_key(), days=9)
    again = CaStore(tmp_path / "keep")
    assert again.record_presented("n2", first, "h") is CertificateStatus.GOOD
    last = again.certify("n2", new_key().public_key(), days=9).serial_number
    assert (
        again.record_presented("n2", last, "h") is CertificateStatus.GOOD
        and again.record_presented("n2", first, "h") is CertificateStatus.OLD
    )


def test_two_processes_that_change_the_state_lose_nothing(tmp_path: Path) -> None:
    CaStore(tmp_path / "keep").create("mail")

    def work(name: str) -> None:
        keep = CaStore(tmp_path / "keep")
        for _ in range(10):
            keep.certify(name, new_key().public_key(), days=9)

    before = CaStore(tmp_path / "keep").state.issued
    threads = [threading.Thread(target=work, args=(name,)) for name in ("n1", "n2", "n3")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    state = CaStore(tmp_path / "keep").state
    assert set(state.lines) == {"n1", "n2", "n3"}
    assert state.issued >= before + 30
    assert len({serial_issue_number(int(line.newest, 16)) for line in state.lines.values()}) == 3


def test_a_state_that_stays_locked_is_said(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, expect_message) -> None:
    monkeypatch.setattr(ca_store, "LOCK_TRIES", 2)
    keep = CaStore(tmp_path / "keep")
    keep.create("mail")
    with keep._locked_state(), pytest.raises(PkiError) as raised:
        CaStore(tmp_path / "keep").record_joined("n2")
    expect_message(raised.value)
    keep.record_joined("n2")


def test_two_renewals_on_a_node_do_not_overtake_each_other(tmp_path: Path, expect_message) -> None:
    own = CertificateFolder(tmp_path, os.getgid())
    with _renewal_lock(own), pytest.raises(SetupError) as raised, _renewal_lock(own):
        pass
    expect_message(raised.value)
    with _renewal_lock(own):
        pass


def test_the_line() -> None:
    line = CertificateHistory().after_issued(1 << 64, "t").after_issued(2 << 64, "t")
    assert line.accepts(1 << 64) and line.accepts(2 << 64) and line.after_presented(1 << 64) == line
    assert not line.after_presented(2 << 64).accepts(1 << 64)
    assert not CertificateHistory(newest="5").accepts(6), "serials of before they counted are no later than each other"


def test_certificates_made_by_hand_count_too(tmp_path: Path) -> None:
    keep = CaStore(tmp_path / "keep")
    keep.create("mail")
    authority = load_authority(tmp_path / "keep" / "1")
    assert (
        serial_issue_number(sign_node_certificate(authority, "n1", new_key().public_key(), days=9).serial_number)
        > 1_700_000_000
    )
    assert CaState(cluster="mail").lines == {}
