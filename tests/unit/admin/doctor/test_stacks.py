"""doctor and `config check` for a mail server in containers."""

import json
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamail.admin import runbook
from hamail.admin.doctor.checklist import run_checks
from hamail.config.lint import warnings
from hamail.config.problem import KeyLineIndex, ProblemCollector
from hamail.config.rules.stacks import check_one_stack_per_node
from hamail.core.model.resource_reports import Trouble
from hamail.daemon.mail_checks import probe_targets
from hamail.ocf import saved_state
from hamail.services.base.checks import Verdict
from hamail.services.containers import facts, open_relay
from hamail.system.host import Host
from hamail.system.processes import boottime_s
from tests.unit.admin.doctor.support import SPEC, VIP, findings, machine, opinions, report, resource

ACCOUNT = {"probe_user": "probe", "probe_password_file": "/etc/probe", "probe_address": "probe@example.org"}
GOOD_SETTINGS = '{"cgroup-parent": "mailstack.slice", "storage-driver": "overlay2"}'


def cluster(account=ACCOUNT, stack_after=("vip",), drain_after=("containers",)):
    resources = (
        SPEC.groups["mail"].resources[0],
        replace(resource("vip", address=f"{VIP}/24"), after=("filesystem",)),
        replace(resource("containers", ports="587 25 993", **account), after=stack_after),
        replace(resource("drain"), after=drain_after, critical=False),
    )
    return replace(SPEC, groups={"mail": replace(SPEC.groups["mail"], resources=resources)})


def with_stack(spec=None, docker=None):
    programs = {facts.FACTS: docker} if docker else {}
    bare = {"postfix": None, "dovecot": None, "certificates": {}, "files": {}, "units": {}, "programs": programs}
    reports = {node: report(node, machine(node, **bare)) for node in ("n1", "n2", "n3")}
    return findings(spec=spec or cluster(), reports=reports)


def verdicts(name, found):
    return {result.verdict for result in opinions(name, found)}


def test_doctor_says_nothing_about_postfix_or_dovecot():
    lines = run_checks(with_stack())
    assert not [line for line in lines if any(name in repr(line).lower() for name in ("postfix", "dovecot"))]
    assert not [line for line in lines if line.area == "same"]
    assert [line for line in lines if line.check == "containers-limits" and line.is_advice]


@pytest.mark.parametrize(
    ("settings", "missing", "verdict"),
    [
        (GOOD_SETTINGS, "", Verdict.OK),
        (GOOD_SETTINGS, "nft", Verdict.FAIL),
        (GOOD_SETTINGS, "dockerd", Verdict.FAIL),
        (GOOD_SETTINGS.replace("{", '{"live-restore": true, '), "", Verdict.FAIL),
        ("{}", "", Verdict.FAIL),
        ("{", "", Verdict.FAIL),
    ],
)
def test_docker_must_be_fit_on_each_server(tmp_path, monkeypatch, settings, missing, verdict):
    monkeypatch.setattr(facts.network, "has_proxy", lambda: False)
    monkeypatch.setattr(facts, "is_installed", lambda program: program != missing)
    (tmp_path / "etc/docker").mkdir(parents=True)
    (tmp_path / "etc/docker/daemon.json").write_text(settings)
    assert verdicts("containers-docker", with_stack(docker=facts.collect_facts(Host(tmp_path)))) == {verdict}


def test_a_server_that_reports_nothing_about_docker_is_unknown():
    assert verdicts("containers-docker", with_stack()) == {Verdict.UNKNOWN}


@pytest.mark.parametrize(
    ("code", "text", "age_s", "verdict"),
    [
        (0, "cannot connect to the relay", 0, Verdict.UNKNOWN),
        (550, "550 Sender address rejected", 0, Verdict.UNKNOWN),
        (454, "454 Relay access denied", 0, Verdict.OK),
        (454, "454 Relay access denied", 3600, Verdict.UNKNOWN),
        (250, "250 Ok", 0, Verdict.FAIL),
    ],
)
def test_only_a_fresh_refusal_to_relay_passes(tmp_path, monkeypatch, code, text, age_s, verdict):
    answer = json.dumps(open_relay.Answer(code, text, VIP, boottime_s() - age_s))
    monkeypatch.setattr(saved_state, "read_note", lambda _: answer)
    found = with_stack(docker=facts.collect_facts(Host(tmp_path)))
    found = replace(found, status=SimpleNamespace(groups=[SimpleNamespace(name="mail", owner="n1")]))
    assert verdicts("containers-relay", found) == {verdict}


def test_a_missing_test_account_is_a_warning():
    assert verdicts("containers-test-account", with_stack()) == {Verdict.OK}
    assert verdicts("containers-test-account", with_stack(cluster(account={}))) == {Verdict.WARN}


def test_the_drain_must_start_after_the_stack():
    assert verdicts("containers-drain", with_stack()) == {Verdict.OK}
    assert verdicts("containers-drain", with_stack(cluster(drain_after=("vip",)))) == {Verdict.WARN}


def test_a_stack_that_may_start_before_its_storage_is_a_warning():
    assert len(warnings(cluster(stack_after=()))) == len(warnings(cluster())) + 1


@pytest.mark.parametrize(("nodes", "count"), [(("n2", "n4"), 1), (("n4", "n5"), 0)])
def test_a_node_can_have_only_one_stack(nodes, count):
    mail = cluster().groups["mail"]
    problems = ProblemCollector("cluster.toml", KeyLineIndex(""))
    check_one_stack_per_node(replace(SPEC, groups={"mail": mail, "b": replace(mail, name="b", nodes=nodes)}), problems)
    assert len(problems.in_line_order()) == count


def test_the_first_answer_is_timed_at_the_ports_of_the_stack():
    targets = probe_targets(cluster().groups["mail"], None)
    assert [(target.name, target.host, target.port) for target in targets] == [("smtp", VIP, 25), ("imaps", VIP, 993)]


@pytest.mark.parametrize(("cause", "verdict"), [("mail-outside", Verdict.FAIL), ("stack-set-up", Verdict.WARN)])
def test_doctor_shows_what_the_monitor_has_found(cause, verdict):
    troubled = report("n1", troubles={"mail": {"containers": Trouble(text="a fault", cause=cause)}})
    assert verdicts("containers-running", findings(spec=cluster(), reports={"n1": troubled})) == {verdict}


def test_the_runbook_starts_and_stops_docker_without_the_agent():
    text = repr(list(runbook._manual_failover_section(cluster(), cluster().groups["mail"])))
    assert "systemctl start docker" in text and "systemctl stop docker.socket" in text and "OCF_ROOT" not in text
