"""doctor's checks of the Docker and the network around a stack."""

from collections.abc import Iterator

from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.group_parts import is_stack
from hamail.services.base.checks import CheckResults, Findings, Scope, advise, check, fail, ok, unknown
from hamail.services.containers import facts
from hamail.services.docker import engine

PACKAGES = {engine.PROGRAM: "docker.io", "ip": "iproute2", "nft": "nftables"}
OUTSIDE_TEST = "test it from a machine outside your network"


def stacks_in(findings: Findings) -> Iterator[tuple[GroupSpec, ResourceSpec]]:
    return ((findings.spec.groups[name], stack) for name, stack in findings.resources_where(is_stack))


@check(
    "containers-docker",
    "whether each server of a stack has Docker, nft and ip, and whether Docker's settings allow a move",
    "the stack does not start on the spare, or hamail cannot prove that it has stopped",
    scope=Scope.PAIR,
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
    if docker.settings.get(facts.PROXY):
        text = "Docker still runs with its proxy, so a flush of the firewall in maintenance could open a relay"
        yield advise(node, text, "Docker's next start ends that, as in: hamailctl switchover")
    if not missing and not problems:
        yield ok(node, "Docker is installed, and its settings allow a move")


@check(
    "containers-relay",
    "whether port 25 of a stack has accepted a stranger's mail for another domain in the last test; no mail is sent",
    "anybody can send spam through the server, which is then put on block lists",
    scope=Scope.PAIR,
)
def check_open_relay(findings: Findings) -> CheckResults:
    owners = {view.name: view.owner or "" for view in findings.status.groups} if findings.status else {}
    for group, _ in stacks_in(findings):
        docker = findings.program_facts(owners.get(group.name, ""), facts.FACTS)
        verdict, _, reply = (docker.settings.get(facts.RELAY, "") if docker else "").partition(" ")
        if verdict == facts.OPEN:
            remedy = "trust fewer networks in the suite's settings, such as Postfix's mynetworks; see hamailctl status"
            yield fail(group.name, "port 25 would relay mail for a stranger without a login", remedy)
        elif verdict == facts.REFUSED:
            yield ok(group.name, "port 25 refuses to relay mail for a stranger")
        else:
            why = reply or "the active node has not tested it in the last minutes"
            yield unknown(group.name, f"it is not known whether port 25 is an open relay ({why})", OUTSIDE_TEST)


CHECKS = (check_docker, check_open_relay)
