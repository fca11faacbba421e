"""doctor's checks of the Docker and the network around a stack."""

from collections.abc import Iterator

from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.group_parts import is_stack
from hamail.core.model.node_report import RelayTest, client_addresses
from hamail.core.wording.render import format_rough_duration
from hamail.services.base.checks import CheckResult, CheckResults, Findings, check, fail, ok, unknown
from hamail.services.containers import facts
from hamail.services.docker import engine, mail_ports

PACKAGES = {engine.PROGRAM: "docker.io", "ip": "iproute2", "nft": "nftables"}
OUTSIDE_TEST = "test it from a machine outside your network"


def stacks_in(findings: Findings) -> Iterator[tuple[GroupSpec, ResourceSpec]]:
    return ((findings.spec.groups[name], stack) for name, stack in findings.resources_where(is_stack))


@check(
    "containers-docker",
    "whether each server of a stack has Docker, nft and ip, and whether Docker's settings allow a move",
    "the stack does not start on the spare, or hamail cannot prove that it has stopped",
)
def check_docker(findings: Findings) -> CheckResults:
    for group, _ in stacks_in(findings):
        for node in group.nodes:
            yield from _check_docker_on(findings, node)


def _check_docker_on(findings: Findings, node: NodeName) -> CheckResults:
    docker = findings.program_facts(node, facts.FACTS)
    if docker is None:
        why = "it has reported nothing about Docker" if findings.machine(node) else findings.why_no_machine_facts(node)
        yield unknown(node, why)
        return
    if docker.problem:
        yield fail(node, docker.problem, f"correct that on {node}")
        return
    missing = docker.settings.get(facts.MISSING_PROGRAMS, "").splitlines()
    problems = docker.settings.get(facts.WRONG_SETTINGS, "").splitlines()
    for program in missing:
        yield fail(node, f"{program} is not installed", f"on {node}: apt install {PACKAGES.get(program, program)}")
    for problem in problems:
        yield fail(node, problem, f"correct that on {node}; Docker reads its settings at its next start")
    if not missing and not problems:
        yield ok(node, "Docker is installed, and its settings allow a move")


@check(
    "containers-relay",
    "whether port 25 of a stack accepts a foreign recipient from a node that is not active; no mail is sent",
    "anybody can send spam through the server, which is then put on block lists",
)
def check_open_relay(findings: Findings) -> CheckResults:
    owners = {view.name: view.owner or "" for view in findings.status.groups} if findings.status else {}
    for group, stack in stacks_in(findings):
        if str(mail_ports.SMTP) not in stack.parameters.get("ports", "").split():
            continue
        for address in client_addresses(findings.spec, group, owners.get(group.name, "")):
            tests = {
                node: test
                for node, report in sorted(findings.reports.items())
                for test in report.relay_tests or ()
                if (test.group, test.address) == (group.name, address)
            }
            yield _judge_relay_tests(address, tests)


def _judge_relay_tests(address: str, tests: dict[NodeName, RelayTest]) -> CheckResult:
    if accepted := [node for node, test in tests.items() if 200 <= test.code < 300]:
        remedy = (
            "if the stack trusts the nodes' network on purpose, this may be harmless, so "
            f"{OUTSIDE_TEST}. Otherwise, trust fewer networks in the suite's settings, and check that its log shows "
            "the senders' own addresses and not that of Docker's bridge"
        )
        return fail(address, f"port 25 would relay mail for {' and '.join(accepted)} without a login", remedy)
    for node, test in tests.items():
        if test.refuses_relaying:
            when = f" {format_rough_duration(test.age_s * 1000)} ago" if test.age_s else ""
            return ok(address, f"port 25 refused to relay mail for {node}{when}")
    why = "; ".join(f"from {node}: {test.text}" for node, test in tests.items()) or "no other node has asked it"
    return unknown(address, f"it is not known whether port 25 is an open relay ({why})", OUTSIDE_TEST)


CHECKS = (check_docker, check_open_relay)
