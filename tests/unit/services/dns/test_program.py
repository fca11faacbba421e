"""Hosted DNS: which program hamail runs as root, and what it passes to it."""

import pytest

from hamail.services.dns import settings, zone
from hamail.services.dns.settings import Guard, Settings
from hamail.services.vip.provider import custom_programs
from hamail.services.vip.provider.api import ProviderError, ProviderMisconfigured

NAME = "mail.example.test"
COMMAND = "/etc/hamail/providers/hosted-dns-of-a-test"
TOKEN = "a-long-token-0123456789"
SETTINGS = Settings(names=(NAME,), command=COMMAND, credentials_file="credentials")


class FakeProgram:
    def __init__(self):
        self.calls = []
        self.output = 'A 60 192.0.2.1\nTXT 60 "cluster=lab group=mail epoch=5"\n'
        self.error = ""

    def run(self, words, _secret, _limit_s):
        self.calls.append(words[1:])
        if self.error:
            raise ProviderError(self.error)
        return self.output


@pytest.fixture
def untrusted(monkeypatch):
    program = FakeProgram()
    monkeypatch.setattr(custom_programs, "run_program", program.run)
    monkeypatch.setattr(settings, "read_credentials", lambda _: f"token = {TOKEN}\n")
    return program


@pytest.fixture
def program(untrusted, monkeypatch):
    monkeypatch.setattr(custom_programs, "require_trusted", lambda _: None)
    return untrusted


def test_the_program_gets_the_guard_that_was_read(program):
    zone.claim(SETTINGS, Guard("lab", "mail", 6), ["198.51.100.2"])
    guards = ["cluster=lab group=mail epoch=5", "cluster=lab group=mail epoch=6"]
    assert program.calls == [["read", NAME], ["write", NAME, "60", *guards, "198.51.100.2"]]


def test_an_older_epoch_does_not_write(program):
    with pytest.raises(zone.HeldByOther):
        zone.claim(SETTINGS, Guard("lab", "mail", 4), ["198.51.100.2"])
    assert program.calls == [["read", NAME]]


@pytest.mark.parametrize("output", ["A 192.0.2.1", "A 60 nowhere", "A soon 192.0.2.1"])
def test_nothing_is_written_after_output_that_cannot_be_read(program, output):
    program.output = output
    with pytest.raises(ProviderMisconfigured):
        zone.claim(SETTINGS, Guard("lab", "mail", 6), ["198.51.100.2"])
    assert program.calls == [["read", NAME]]


@pytest.mark.parametrize(("command", "name"), [("/bin/true", NAME), (COMMAND, "--help")])
def test_only_a_provider_is_run_and_only_for_host_names(program, command, name):
    with pytest.raises(ProviderMisconfigured):
        zone.read(Settings(names=(name,), command=command))
    assert program.calls == []


def test_a_program_that_is_not_known_to_be_root_s_is_not_run(untrusted):
    with pytest.raises(ProviderError):
        zone.read(SETTINGS)
    assert untrusted.calls == []


def test_an_error_does_not_show_the_secret(program):
    program.error = f"{TOKEN} is wrong"
    with pytest.raises(ProviderError) as failure:
        zone.provider(SETTINGS).check()
    assert TOKEN not in failure.value.reason
    assert program.calls == [["check", NAME]]
