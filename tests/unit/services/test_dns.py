"""hamail:dns without name servers: its configuration, its credentials, and what the rest of hamail makes of it."""

import asyncio

import pytest
from msgspec.structs import replace

from hamail.admin.leaving.boot_plan import plan_boot
from hamail.admin.leaving.replication import ReplicatedData
from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.executor_messages import CheckSpare, GroupDown, GroupUp, SpareChecked, StopGroup
from hamail.core.model.resource_reports import Trouble
from hamail.core.state.resource_changes import diff_resources
from hamail.monitoring.alerts.pending import pending_alerts
from hamail.monitoring.status_summary import Level, summarize
from hamail.services.dns import checks, settings
from hamail.services.dns.settings import Settings
from hamail.services.vip.provider.api import ProviderMisconfigured
from tests.unit.admin.doctor.support import findings
from tests.unit.cli.status_samples import status
from tests.unit.executor.spare_kit import ANSWERING, META
from tests.unit.executor.world import root_folder, world, write_agent

SOURCE = """
[cluster]
name = "example"
[nodes]
n1 = { address = "10.0.0.11", public_address = "192.0.2.1 2001:db8::1" }
n2 = { address = "10.0.0.12", public_address = "198.51.100.2" }
n3 = { address = "10.0.0.13", witness = true }
[groups.mail]
nodes = ["n1", "n2"]
requires = "lease"
shared_storage = false
[groups.mail.resources.name]
agent = "hamail:dns"
[groups.mail.resources.name.parameters]
name = "Mail.example.org., imap.example.org"
credentials_file = "/etc/hamail/secrets/dns"
"""
SECRET = "c2VjcmV0LXNlY3JldA=="
CREDENTIALS = f"server = 192.0.2.53\nzone = example.org\nkey = hamail\nsecret = {SECRET}\n"
SPEC = parse_cluster(SOURCE, "f")
(RESOURCE,) = SPEC.groups["mail"].resources


def test_a_new_public_address_reaches_the_agent_without_a_restart():
    assert RESOURCE.parameters["addresses"] == "n1=192.0.2.1 n1=2001:db8::1 n2=198.51.100.2" and not RESOURCE.critical
    changed = parse_cluster(SOURCE.replace("198.51.100.2", "198.51.100.3"), "f").groups["mail"].resources
    found = diff_resources((RESOURCE,), changed)
    assert (found.retuned, found.disruptive) == (("name",), ())


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        (', public_address = "198.51.100.2"', "", "n2"),
        ("imap.example.org", "*.example.org", "*.example.org"),
        ("imap.example.org", "imap", "'imap'"),
        ("imap.example.org", "192.0.2.7", "192.0.2.7"),
        ('agent = "hamail:dns"', 'agent = "hamail:dns"\ncritical = true', "critical"),
        ("credentials_file", "# credentials_file", "credentials_file"),
        ("credentials_file", 'addresses = "n1=192.0.2.9"\ncredentials_file', "addresses"),
        ("credentials_file", 'ttl_s = "1500ms"\ncredentials_file', "ttl_s"),
        ("credentials_file", 'name_servers = "ns1.example.org"\ncredentials_file', "name_servers"),
        ("credentials_file", 'provider = "cloudflare"\ncredentials_file', "provider"),
        ("credentials_file", 'provider = "command"\ncommand = "/bin/true"\ncredentials_file', "/etc/hamail/providers"),
        (
            "[groups.mail]\n",
            SOURCE[SOURCE.index("[groups.mail]") :].replace(".mail", ".web") + "[groups.mail]\n",
            "web",
        ),
        ("[groups.mail]\n", '[groups.mail]\nresources.x = { agent = "hamail:postfix", after = ["name"] }\n', "after"),
    ],
)
def test_mistakes_in_the_configuration_are_named(old, new, named):
    with pytest.raises(ConfigError) as refusal:
        parse_cluster(SOURCE.replace(old, new), "f")
    assert named in str(refusal.value.problems[0])


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("192.0.2.53", "ns1.example.org", "server"),
        ("key = hamail", "key = hamail\nport = 99999", "port"),
        ("key = hamail", "key = hamail\nalgorithm = rsa", "algorithm"),
        ("key = hamail", "", "key"),
        ("example.org", "ample.org", "mail.example.org"),
        (SECRET, SECRET[:-3], "secret"),
    ],
)
def test_doctor_names_mistakes_in_the_credentials_without_the_secret(old, new, named, monkeypatch):
    monkeypatch.setattr(settings, "read_credentials", lambda _: CREDENTIALS.replace(old, new))
    with pytest.raises(ProviderMisconfigured) as refusal:
        Settings.of(RESOURCE.parameters).credentials()
    assert named in refusal.value.reason and SECRET[:8] not in refusal.value.reason
    assert verdicts(monkeypatch, CREDENTIALS.replace(old, new)) == [("n2", "warn")]


def verdicts(monkeypatch, on_n2: str) -> list[tuple[str, str]]:
    facts = {}
    for node, text in (("n1", CREDENTIALS), ("n2", on_n2)):
        monkeypatch.setattr(settings, "read_credentials", lambda _, text=text: text)
        facts[node] = {"programs": {checks.FACTS: checks.collect_facts(tuple(SPEC.groups.values()))}}
    found = findings(**facts, spec=SPEC)
    assert checks.primaries(found) == {"192.0.2.53"}
    return [(result.subject, result.verdict) for result in checks.check_credentials.judge(found)]


def test_doctor_compares_what_the_credentials_mean(monkeypatch):
    respelt = f'# ours\r\nSECRET="{SECRET}"\r\nkey=hamail.\r\nzone = Example.org.\r\nserver = 192.0.2.53\r\n'
    assert verdicts(monkeypatch, respelt) == [("mail/name", "ok")]
    assert verdicts(monkeypatch, CREDENTIALS.replace("c2V", "d2V")) == [("mail", "warn")]


@pytest.mark.parametrize(
    ("cause", "alerts", "level"),
    [
        ("name-moving", [], Level.WARNING),
        ("name-elsewhere", ["address-elsewhere"], Level.CRITICAL),
        ("name-server", ["service-degraded"], Level.WARNING),
    ],
)
def test_the_status_is_never_good_while_the_name_has_a_problem(cause, alerts, level):
    seen = status(group={"troubles": {"name": Trouble(text="ns2 lags", cause=cause)}, "optional": ("name",)})
    seen = replace(seen, alerts=pending_alerts(seen))
    assert [alert.name for alert in seen.alerts if "ns2 lags" in alert.text] == alerts
    assert summarize(seen).level is level


def test_dissolve_leaves_the_name_alone():
    assert not plan_boot(SPEC.groups.values(), None, ReplicatedData()).units


@pytest.fixture
def folder():
    with root_folder() as made:
        probe = 'if environ["OCF_RESKEY_CRM_meta_interval"] == "0" and action == "monitor":\n        return 7\n    '
        source = ANSWERING.replace("{meta}", META.replace("{name}", "dns")).replace("told = ", f"{probe}told = ")
        write_agent(made / "agents", "hamail", "dns", source)
        yield made


@pytest.mark.root
@pytest.mark.parametrize("proposed", [False, True])
@pytest.mark.parametrize("mode", ["validate-all=190", "validate-all=6"])
async def test_a_failed_test_refuses_a_configuration_but_only_warns_on_a_spare(folder, mode, proposed):
    async with world(folder) as w:
        group = w.group(w.resource("name", "hamail:dns", critical=False, mode=mode))
        assert w.ask(CheckSpare, groups=(group,), proposed=proposed) == ""
        checked = await w.wait_for(SpareChecked)
        assert (len(checked.faults["mail"]), len(checked.flaws["mail"])) == (proposed, not proposed)
        assert not any(flaw.outage for flaw in checked.flaws["mail"])


@pytest.mark.root
async def test_the_monitor_runs_at_once_and_delays_no_start_or_stop(folder):
    log, given = folder / "name.log", {"state": str(folder / "name"), "mode": "monitor=slow start=190"}
    name = ResourceSpec(
        name="name", agent="hamail:dns", parameters=given, critical=False, monitor_interval_ms=3_600_000
    )
    async with world(folder) as w:
        await w.clean(group := w.group(w.resource("imap"), name))
        assert w.start(group) == ""
        await w.wait_for(GroupUp)
        async with asyncio.timeout(60):
            while "monitor" not in log.read_text():
                await asyncio.sleep(0.01)
        assert w.ask(StopGroup, group="mail", epoch=1, why="test") == ""
        await w.wait_for(GroupDown)
        assert [line.split()[0] for line in log.read_text().splitlines()][-2:] == ["start", "monitor"]
