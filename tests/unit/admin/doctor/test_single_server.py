"""Doctor accepts a single server as it is, and still finds what is wrong with it."""

from typing import Any

import pytest
from msgspec.structs import replace

from hamail.admin.doctor.checklist import run_checks
from hamail.core.model.client_access import ClientAccess, ClientView
from hamail.core.model.machine_facts import CertificateFacts, ProgramFacts, StorageFacts
from hamail.services.base.checks import DnsAnswer, DnsFacts, Findings, Verdict
from tests.single_server import SPEC, alone, pair_words
from tests.unit.admin.doctor import support
from tests.unit.cli.status_samples import status
from tests.unit.monitoring.alert_samples import BLOCKED, GONE

UNITS = dict.fromkeys(("postfix.service", "dovecot.service", "hamaild.service", "hamail-executor.service"), "enabled")
# Each of these settings would be a fault in a pair.
STOCK = {
    "postfix": ProgramFacts(
        settings={"myhostname": "n1.example.org", "inet_interfaces": "203.0.113.11", "queue_directory": "/var/spool/x"}
    ),
    "dovecot": ProgramFacts(
        settings={"listen": "203.0.113.11", "mail_fsync": "optimized", "shutdown_clients": "no"}
        | {"mail_location": "maildir:~/Maildir", "base_dir": "/run/dovecot", "dovecot_version": "2.3.19"}
    ),
    "storage": {"mail/storage": StorageFacts(directory="", device="", bare="filled")},
    "units": UNITS,
    "virtual": "kvm",
    "sleeps": ("suspend",),
}
SERVED = ClientView(state="served")


def findings(clients: ClientView = SERVED, **changed: Any) -> Findings:
    report = replace(support.report("n1", support.machine("n1", **STOCK | changed)), links={}, watchdog=None)
    now = replace(alone(status(group={"clients": clients})), notify=support.status().notify)
    return support.findings(spec=replace(SPEC, notify=support.SPEC.notify), reports={"n1": report}, status=now)


def problems(found: Findings) -> set[str]:
    return {line.check for line in run_checks(found) if line.verdict is not Verdict.OK}


def test_a_healthy_server_has_no_finding_and_learns_what_is_not_checked():
    lines = run_checks(findings())
    assert not [line for line in lines if line.verdict is not Verdict.OK]
    assert [line.check for line in lines if line.is_advice] == ["nodes-ports"]
    assert not pair_words(" ".join(f"{line.reason} {line.remedy}" for line in lines))


@pytest.mark.parametrize(
    ("changed", "check"),
    [
        ({"units": UNITS | {"dovecot.service": "disabled"}}, "boot-mail"),
        ({"units": {unit: state for unit, state in UNITS.items() if unit != "postfix.service"}}, "boot-mail"),
        ({"units": UNITS | {"hamaild.service": "disabled"}}, "boot-hamail"),
        ({"certificates": {"IMAP": CertificateFacts(path="/c", der=support.certificate(days=1))}}, "same-certificates"),
        ({"postfix": ProgramFacts(settings={"inet_interfaces": "loopback-only"})}, "postfix-interfaces"),
        ({"clients": ClientView(state="not served", outages=(BLOCKED,))}, "nodes-ports"),
        ({"clients": ClientView(state="served", access=ClientAccess(all_unchecked=True))}, "nodes-ports"),
        ({"clients": ClientView(state="checking")}, "nodes-ports"),
    ],
)
def test_a_real_fault_is_found(changed, check):
    assert problems(findings(**changed)) == {check}


def test_the_ports_do_not_pass_while_a_service_is_down():
    now = alone(status(group={"clients": SERVED, "troubles": GONE}))
    (result,) = support.opinions("nodes-ports", replace(findings(), status=now))
    assert result.verdict is Verdict.FAIL


def test_the_dns_is_compared_with_the_addresses_of_the_machine():
    networks = {"lo": ("127.0.0.1/8",), "docker0": ("172.17.0.1/16",), "eth0": ("100.42.0.4/24", "2606:4700::1/64")}

    def verdict(published: str) -> Verdict:
        answers = {"mail.example.org A": DnsAnswer(records=(published,)), "mail.example.org AAAA": DnsAnswer()}
        found = replace(findings(networks=networks), dns=DnsFacts(hostname="mail.example.org", answers=answers))
        assert found.client_addresses() == ("100.42.0.4",)
        (result,) = support.opinions("dns-address", found)
        return result.verdict

    assert verdict("100.42.0.4") is Verdict.OK
    assert verdict("100.42.0.8") is Verdict.FAIL
