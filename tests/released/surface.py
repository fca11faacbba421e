"""The names that scripts, configuration files and third-party agents rely on, by area.

At a release: python -m tests.released.surface > tests/released/VERSION-surface.json
"""

import enum
import inspect
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock
from xml.etree import ElementTree

import click
from click.testing import CliRunner

from hamail.admin.procedure.exit_codes import ExitCode
from hamail.api.server import command_handlers
from hamail.api.server.server import ControlServer
from hamail.cli.main import cli
from hamail.core.model.admin_command_table import ORDERS
from hamail.core.model.alerts import Alert
from hamail.core.model.manual_takeover import TakeoverRequest
from hamail.core.model.notifications import MoveSummary, Notification
from hamail.core.model.state import Severity
from hamail.daemon.manual_takeover import ManualTakeover
from hamail.ocf import agent, codes, parameters, replica, trouble

ROOT = Path(__file__).parents[2]


def _commands(command: click.Command = cli, typed: str = "hamailctl") -> Iterator[tuple[str, click.Command]]:
    yield typed, command
    if isinstance(command, click.Group):
        with click.Context(command) as context:
            below = {name: command.get_command(context, name) for name in command.list_commands(context)}
        for name, subcommand in below.items():
            yield from _commands(subcommand, f"{typed} {name}")


def _parameters() -> Iterator[tuple[str, click.Parameter]]:
    for typed, command in _commands():
        for parameter in command.params:
            form = "{} <{}>" if isinstance(parameter, click.Argument) else "{} {}"
            for name in parameter.opts + parameter.secondary_opts:
                yield form.format(typed, name), parameter


def command_line() -> Iterator[str]:
    yield from (typed for typed, _ in _commands())
    yield from (typed for typed, _ in _parameters())


def fixed_choices() -> Iterator[str]:
    """The words that an option or an argument accepts, such as the names of drills."""
    for typed, parameter in _parameters():
        yield from (f"{typed} {word}" for word in getattr(parameter.type, "choices", ()))


def exit_codes() -> Iterator[str]:
    return (f"{code.value} {code.name.lower()}" for code in ExitCode)


def _schemas() -> Iterator[tuple[str, dict[str, Any]]]:
    return ((file.stem, json.loads(file.read_bytes())) for file in (ROOT / "docs/schemas").glob("*.json"))


def json_fields() -> Iterator[str]:
    """From the published schemas. Other tests keep those, and the reference pages, equal to the code."""
    for document, schema in _schemas():
        yield from _field_paths(schema, document, schema.get("$defs", {}))


def _field_paths(part: Any, path: str, definitions: dict[str, Any], outer: tuple[str, ...] = ()) -> Iterator[str]:
    """Each field under its path in the document, because no script sees the name of a class."""
    if not isinstance(part, dict):
        return
    if "$ref" in part:
        name = part["$ref"].rpartition("/")[2]
        if name not in outer:
            yield from _field_paths(definitions.get(name), path, definitions, (*outer, name))
        return
    for field, value in part.get("properties", {}).items():
        yield f"{path}.{field}"
        yield from _field_paths(value, f"{path}.{field}", definitions, outer)
    elements = (*part.get("prefixItems", ()), part.get("items"), part.get("additionalProperties"))
    for inner in (*part.get("anyOf", ()), *elements):
        yield from _field_paths(inner, path, definitions, outer)


def _table_rows(page: str) -> Iterator[tuple[str, str]]:
    """(heading, first cell) of the rows of a reference page."""
    for section in (ROOT / f"docs/reference/{page}.md").read_text().split("\n## "):
        heading, _, body = section.partition("\n")
        yield from ((heading.strip("`"), name) for name in re.findall(r"(?m)^\| `(.+?)`", body))


def configuration_keys() -> Iterator[str]:
    return (f"{page}.toml {table} {key}" for page in ("cluster", "node") for table, key in _table_rows(page))


def alerts_and_metrics() -> Iterator[str]:
    return (name for _, name in _table_rows("alerts"))


def agent_parameters() -> Iterator[str]:
    for script in filter(Path.is_file, (ROOT / "agents").iterdir()):
        described = subprocess.check_output([sys.executable, script, "meta-data"], env={"PYTHONPATH": str(ROOT)})
        yield from (f"{script.name} {p.get('name')}" for p in ElementTree.fromstring(described).iter("parameter"))


def agent_sdk() -> Iterator[str]:
    yield from (f"Code.{name}" for name in codes.Code.__members__)
    for kind in (agent.Action, agent.Agent, agent.Call, codes.Failure, parameters.Parameter):
        yield from (f"{kind.__name__}({argument})" for argument in inspect.signature(kind).parameters)
        yield from (f"{kind.__name__}.{member}" for member in dir(kind) if member[0] != "_")


def replica_sdk() -> Iterator[str]:
    """What authors of agents for replicated data import. The rest of that module serves hamail's own agents."""
    for name in ("CopyReport", "Data", "Link", "Peer", "Role", "Terms", "report", "terms"):
        offered, path = getattr(replica, name), f"hamail.ocf.replica.{name}"
        yield path
        if isinstance(offered, enum.EnumMeta):
            yield from (f"{path}.{member.name}={member.value}" for member in offered)
        else:
            yield from (f"{path}({argument})" for argument in inspect.signature(offered).parameters)


def _page(name: str, heading: str = "") -> str:
    """A page of the manual, or its section with that heading."""
    text = (ROOT / f"docs/{name}.md").read_text()
    if not heading:
        return text
    section = re.search(rf"(?ms)^#+ {re.escape(heading)}\n(.*?)(?=^#+ |\Z)", text)
    assert section, f"docs/{name}.md no longer has the heading {heading!r}: say here where its names are now"
    return section[1]


def _first_cells(text: str) -> list[str]:
    return [name for cell in re.findall(r"(?m)^\| (`.*?) \|", text) for name in re.findall(r"`([^`]+)`", cell)]


def agent_protocol() -> Iterator[str]:
    """For agents in any language: the lines that they may print, their variables and actions, and the causes."""
    plain, copies = "dev/agents", "dev/replicated-agents"
    yield from (f"line {name}" for name in re.findall(r"(?m)^(?:\| `)?(hamail-[a-z]+):", _page(plain) + _page(copies)))
    variables = _first_cells(_page(plain, "Extra variables") + _page(copies, "What the agent receives"))
    yield from (f"variable OCF_RESKEY_CRM_meta_hamail_{name}" for name in variables)
    yield from (f"action {name}" for name in _first_cells(_page(copies, "Actions")))
    yield from (f"cause {name}" for name in trouble.CAUSES)


def _choices(field: dict[str, Any], definitions: dict[str, Any]) -> Iterator[str]:
    if "$ref" in field:
        field = definitions[field["$ref"].rpartition("/")[2]]
    yield from field.get("enum", ())
    for part in (*field.get("anyOf", ()), field.get("items")):
        if isinstance(part, dict):
            yield from _choices(part, definitions)


def json_values() -> Iterator[str]:
    """The name in each document's `schema` field, and the values of the fields that have fixed choices."""
    yield from re.findall(r"(?m)^\| \[`(hamail/[a-z-]+/\d+)`\]", _page("schemas/README"))
    for document, schema in _schemas():
        definitions = schema.get("$defs", {})
        for part in (schema, *definitions.values()):
            for name, field in part.get("properties", {}).items():
                yield from (f"{document} {name}={value}" for value in _choices(field, definitions))


def reason_codes() -> Iterator[str]:
    yield from json.loads((ROOT / "docs/reference/reasons.json").read_bytes())


def doctor_checks() -> Iterator[str]:
    page = _page("reference/doctor")
    yield from _first_cells(page)
    yield from re.findall(r"`(--only [a-z-]+)`", page)


def answer_keys() -> Iterator[str]:
    """The keys that `hamailctl init --print-answers` prints, whether they are commented out or not."""
    table = ""
    for line in CliRunner().invoke(cli, ["init", "--print-answers"]).output.splitlines():
        if heading := re.fullmatch(r"(?:# )?\[([a-z]+)(\.\w+)?\]", line):
            table = f"[{heading[1]}{'.NAME' if heading[2] else ''}] "
        elif key := re.match(r"(?:# )?([a-z_]+) = ", line):
            yield table + key[1]


def notifications() -> Iterator[str]:
    """The body of a webhook, which is also the input of a program, and the environment of such a program."""
    yield from Notification.__struct_encode_fields__
    for name, kind in (("takeovers", MoveSummary), ("alerts", Alert), ("resolved", Alert)):
        yield from (f"{name}[].{field}" for field in kind.__struct_encode_fields__)
    yield from (f"severity={severity.value}" for severity in Severity)
    page = _page("reference/notifications")
    (kinds,) = re.findall(r"(?m)^\| `kind` \|(.*)", page)
    yield from (f"kind={kind}" for kind in re.findall(r"`(\w+)`", kinds))
    yield from re.findall(r"HAMAIL_[A-Z_]+", page)


def api_routes() -> Iterator[str]:
    """With the fields of their requests, because a request with an unknown field is refused."""
    for route in (
        *ControlServer(Mock(), Path("unused"))._routes,
        command_handlers.mail_test_route(Mock()),
        command_handlers.notify_test_route(Mock()),
    ):
        yield f"{route.methods[0]} {re.sub(r'{[a-z_]+}', '{}', route.path)}"
    for order in ORDERS:
        yield from (f"POST /v1/{order.path} {field}" for field in order.request.__struct_encode_fields__)


def takeover_routes() -> Iterator[str]:
    """hamaild adds these routes itself, so `api_routes` does not see them."""
    routes = ManualTakeover.routes(MagicMock())
    yield from (f"{route.methods[0]} {route.path}" for route in routes)
    yield from (f"POST {routes[0].path} {field}" for field in TakeoverRequest.__struct_encode_fields__)


def units_and_rules() -> Iterator[str]:
    """The units that the manual tells people to use, and the Prometheus rules that their alert routes may name."""
    pages = {*(ROOT / "docs").rglob("*.md")} - {*(ROOT / "docs/dev").rglob("*.md")}
    manual = "\n".join(page.read_text() for page in pages)
    typed = {word for line in re.findall(r"systemctl [^`\n]*", manual) for word in line.split()}
    for unit in (ROOT / "systemd").glob("hamail*"):
        if typed & {unit.name, unit.name.removesuffix(".service")}:
            yield f"unit {unit.name}"
    rules = (ROOT / "etc/prometheus/hamail.rules.yml").read_text()
    yield from (f"rule {name}" for name in re.findall(r"alert: (\w+)", rules))


AREAS: dict[str, Callable[[], Iterator[str]]] = {
    "commands": command_line,
    "json": json_fields,
    "keys": configuration_keys,
    "agents": agent_parameters,
    "told": alerts_and_metrics,
    "kit": agent_sdk,
    "replica kit": replica_sdk,
    "agent protocol": agent_protocol,
    "documents": json_values,
    "reasons": reason_codes,
    "doctor": doctor_checks,
    "answers": answer_keys,
    "notifications": notifications,
    "api": api_routes,
    "installed": units_and_rules,
    "choices": fixed_choices,
    "exit codes": exit_codes,
    "takeover api": takeover_routes,
}

if __name__ == "__main__":
    print(json.dumps({area: sorted(set(names())) for area, names in AREAS.items()}, indent=1))
