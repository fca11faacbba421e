"""The names that scripts, configuration files and third-party agents rely on, by area.

At a release: python -m tests.released.surface > tests/released/VERSION-surface.json
"""

import inspect
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import click

from hamail.cli.main import cli
from hamail.ocf import agent, codes, parameters

ROOT = Path(__file__).parents[2]


def command_line(command: click.Command = cli, typed: str = "hamailctl") -> Iterator[str]:
    yield typed
    for parameter in command.params:
        form = "{} <{}>" if isinstance(parameter, click.Argument) else "{} {}"
        yield from (form.format(typed, name) for name in parameter.opts + parameter.secondary_opts)
    if isinstance(command, click.Group):
        with click.Context(command) as context:
            below = {name: command.get_command(context, name) for name in command.list_commands(context)}
        for name, subcommand in below.items():
            yield from command_line(subcommand, f"{typed} {name}")


def json_fields() -> Iterator[str]:
    """From the published schemas. Other tests keep those, and the reference pages, equal to the code."""
    for file in (ROOT / "docs/schemas").glob("*.json"):
        schema = json.loads(file.read_bytes())
        objects: dict[str, Any] = {"": schema} | {f"#{name}": part for name, part in schema.get("$defs", {}).items()}
        for suffix, part in objects.items():
            yield from (f"{file.stem}{suffix}.{field}" for field in part.get("properties", ()))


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


AREAS: dict[str, Callable[[], Iterator[str]]] = {
    "commands": command_line,
    "json": json_fields,
    "keys": configuration_keys,
    "agents": agent_parameters,
    "told": alerts_and_metrics,
    "kit": agent_sdk,
}

if __name__ == "__main__":
    print(json.dumps({area: sorted(set(names())) for area, names in AREAS.items()}, indent=1))
