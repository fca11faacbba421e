"""Only hamail/core/model/group_parts.py knows which agent provides what. All other code asks that module."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import hamail

PACKAGE = Path(hamail.__file__).parent
# These files and folders may examine the name of an agent.
ALLOWED = {
    # The view itself, and the classification below it.
    "core/model/group_parts.py",
    "core/model/resource_kinds.py",
    # What a log entry does must never change, so it must not depend on a view that may learn new agents.
    "core/state/",
    "core/model/machine_facts.py",
    # The core's decisions about hamail's own drain and time limits, which the simulator has proved in this form.
    "core/node/group_runner.py",
    "core/node/expected_groups.py",
    "core/executor/group.py",
    "core/decide/phase_durations.py",
    # The reader of the configuration has no resource yet, and what it has once accepted must stay valid.
    "config/cluster.py",
    "config/group_settings.py",
    "config/rules/cluster.py",
    # The importer translates Pacemaker's names, and builds drafts instead of resources.
    "admin/pacemaker/",
    # These look up an agent's file, and check the name against the node's list of allowed agents.
    "executor/allowlist.py::refuse_agent",
    "daemon/config_checks.py::_read_metadata",
    "admin/runbook.py::_agent_command",
    "config/lint.py::check_own_agents",
    # The executor chooses how it drives and monitors hamail's own agents.
    "executor/resources/group_driver.py::_make_resource",
    "executor/resources/group_driver.py::monitor_now",
    # A backup's manifest records the name of a database's agent, and has no resource.
    "disaster_recovery/backup/manifest.py::kind",
    # These keep something for each agent, whatever its name is.
    "daemon/config_checks.py::agent_problems",
    "executor/resources/monitoring.py::is_being_started",
    # An agent gets only the names of its group's other agents, and no resources.
    "services/dns/far_copy.py::state_of",
    # The agent server knows only the files of agents, and chooses which ones it imports ahead.
    "executor/agent_server.py::load_agents",
    # This is about a fence agent.
    "executor/allowlist.py::refuse_fence",
    # This checks the form of the name.
    "config/rules/groups.py::check_resources",
}
# The variables with these names hold a fence device, whose agent is no resource agent.
FENCE_DEVICE = re.compile(r"(.*\.)?(device|d|way|part|first|source)|.*fencing\[.*\]")
FENCING = re.compile(r"fenc")
TEXT_METHODS = re.compile(
    r"(starts|ends)with|r?(partition|split|find|index)|remove(prefix|suffix)|lower|casefold|replace"
)
MATCHING = re.compile(r"search|(full)?match|fnmatch(case)?")
AGENT_NAME = re.compile(r"(ocf:)?(hamail|heartbeat):[A-Za-z][\w-]*|:(vip|IPaddr2?|[fF]ilesystem|postfix|dovecot|drbd)")
AGENT_CONSTANT = re.compile(r"(.*\.)?(\w+_AGENTS?|AGENT_NAME)")


def is_agent_of_resource(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(attr="agent", value=owner):
            return not FENCE_DEVICE.fullmatch(ast.unparse(owner))
    return False


def is_constant(node: ast.AST) -> bool:
    return isinstance(node, ast.Dict) or ast.unparse(node).rpartition(".")[2].isupper()


def names_an_agent(node: ast.AST) -> bool:
    match node:
        case ast.Constant(value=str(text)):
            return bool(AGENT_NAME.fullmatch(text))
        case ast.Name() | ast.Attribute():
            return bool(AGENT_CONSTANT.fullmatch(ast.unparse(node)))
        case ast.Tuple(elts=parts) | ast.List(elts=parts) | ast.Set(elts=parts):
            return any(map(names_an_agent, parts))
        case ast.Starred(value=inner):
            return names_an_agent(inner)
    return False


def examines_agent(node: ast.AST) -> bool:
    match node:
        case ast.Compare(left=left, ops=[operator], comparators=[right]):
            if names_an_agent(left) or names_an_agent(right):
                return True
            if isinstance(operator, ast.Is | ast.IsNot):
                return False
            # It is fine to ask whether two resources have the same agent.
            return is_agent_of_resource(left) != is_agent_of_resource(right)
        case ast.Match(subject=subject):
            return is_agent_of_resource(subject)
        case ast.Subscript(value=table, slice=key):
            return is_agent_of_resource(key) and is_constant(table)
        case ast.Call(func=ast.Attribute(value=owner, attr=method), args=arguments):
            if TEXT_METHODS.fullmatch(method):
                is_agent = is_agent_of_resource(owner) or ast.unparse(owner) == "agent"
                return is_agent or any(map(names_an_agent, arguments))
            if method == "get":
                return is_constant(owner) and any(map(is_agent_of_resource, arguments[:1]))
            if MATCHING.fullmatch(method):
                return any(map(is_agent_of_resource, arguments))
    return False


def comparisons(node: ast.AST, function: str = "") -> Iterator[tuple[str, ast.AST]]:
    """Yield each place that examines an agent's name, with the name of the outermost function around it."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = function or node.name
    if examines_agent(node):
        yield function, node
    for child in ast.iter_child_nodes(node):
        yield from comparisons(child, function)


@pytest.mark.slow
def test_no_code_outside_the_view_examines_the_name_of_an_agent():
    found = []
    unused = set(ALLOWED)
    for path in sorted(PACKAGE.rglob("*.py")):
        file = str(path.relative_to(PACKAGE))
        source = path.read_text()
        if FENCING.search(path.name) or "/fencing/" in file or not re.search(r"(?i)agent|hamail:|heartbeat:", source):
            continue
        for function, node in comparisons(ast.parse(source)):
            reasons = {place for place in ALLOWED if place == f"{file}::{function}" or file.startswith(place)}
            unused -= reasons
            if not reasons:
                found.append(f"{file}:{node.lineno} in {function}: {ast.unparse(node)[:100]}")
    assert not found, "\n".join(["Use GroupParts or the functions beside it:", *found])
    assert not unused, "These places no longer need to be allowed."


@pytest.mark.parametrize(
    "code",
    [
        "resource.agent == 'hamail:vip'",
        "resource.agent != VIP",
        "resource.agent in registry.MAIL_AGENTS",
        "'postfix' in resource.agent",
        "resource.agent.endswith(':postfix')",
        "resource.agent.lower()",
        "agent.removeprefix('ocf:')",
        "UNITS.get(resource.agent)",
        "UNITS[resource.agent]",
        "name == 'heartbeat:IPaddr2'",
        "match resource.agent:\n case 'x': pass",
    ],
)
def test_the_search_finds(code):
    assert list(comparisons(ast.parse(code)))


@pytest.mark.parametrize("code", ["old.agent == new.agent", "device.agent == 'fence_x'", "print(resource.agent)"])
def test_the_search_passes_over(code):
    assert not list(comparisons(ast.parse(code)))
