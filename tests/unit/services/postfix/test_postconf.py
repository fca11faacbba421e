"""What hamail reads from postconf, and what it says to a milter."""

import socket
import struct

import pytest

from hamail.services.postfix import dependency_probes
from hamail.services.postfix.settings import MasterService, PostfixInstance, parse_services, split_list_value


def test_options_of_a_service() -> None:
    line = "587 inet n - - - 20 smtpd -v -o a=b=c -o {maps = inline:{ x=y }, static:z} -o empty="
    options = {"a": "b=c", "maps": "inline:{ x=y }, static:z", "empty": ""}
    assert parse_services(line) == (MasterService("587", "inet", False, "smtpd", options, "20"),)
    assert parse_services(line, compatibility_level="0")[0].chroot
    assert split_list_value(options["maps"]) == ["inline:{ x=y }", "static:z"]


@pytest.mark.parametrize(("everywhere", "behind", "sasl"), [("no", "yes", "unix:auth"), ("yes", "no", "")])
def test_logins_behind_postscreen_are_those_of_its_smtpd(everywhere: str, behind: str, sasl: str) -> None:
    main = {"smtpd_sasl_type": "dovecot", "smtpd_sasl_path": "auth", "smtpd_sasl_auth_enable": everywhere}
    master = f"25 inet n - y - 1 postscreen\nsmtpd pass - - y - - smtpd -o smtpd_sasl_auth_enable={behind}"
    assert [listener.sasl for listener in PostfixInstance("", main, parse_services(master)).listeners()] == [sasl]


@pytest.mark.parametrize(
    ("answer", "data"),
    [(b"\0\0\0\rO" + bytes(12), None), (b"", ("m:1",))],
)
def test_a_milter_is_offered_all_that_postfix_offers(
    answer: bytes, data, monkeypatch: pytest.MonkeyPatch, expect_message
) -> None:
    """libmilter hangs up if an action that its filter needs is not on offer."""
    ours, theirs = socket.socketpair()
    monkeypatch.setattr(dependency_probes, "connect_to", lambda *_given: ours)
    with theirs, theirs.makefile("rb") as heard:
        theirs.sendall(answer)
        theirs.shutdown(socket.SHUT_WR)
        silence = dependency_probes.filter_dependency("milter", "", ["m:1"], 1).probe()
        assert bool(silence) == (data is not None)
        if silence:
            expect_message(silence, *data)
        assert struct.unpack(">IcIIIIc", heard.read()) == (13, b"O", 6, 0x1FF, 0x1FFFFF, 1, b"Q")
