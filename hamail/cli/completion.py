"""Complete the names of groups, nodes and resources in the shell, for every command.

A parameter's metavar (GROUP, NODE, RESOURCE, "GROUP|ID") decides which kind of name is offered. If the parameter has no
metavar, the parameter's own name decides.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

import click
from click.shell_completion import BashComplete, CompletionItem, add_completion_class

from hamail.api.address import DEFAULT_SOCKET

if TYPE_CHECKING:
    from hamail.cli.cluster_names import ClusterNames

TIMEOUT_MS = 1000  # How long to wait for hamaild during tab completion. Short, because the shell hangs meanwhile.
NAME_KINDS = ("group", "node", "resource")


class ClusterNameType(click.types.StringParamType):
    """A text parameter that the shell completes with names from the running cluster."""

    def __init__(self, kind: str) -> None:
        self._kind = kind

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        from hamail.cli.cluster_names import fetch_names  # Most completions need no answer from hamaild.

        status = fetch_names(ctx.find_root().params.get("socket") or DEFAULT_SOCKET, TIMEOUT_MS)
        if status is None:
            return []
        has_group_argument = _has_argument(ctx.command, "group")
        names = dict.fromkeys(_name_candidates(self._kind, status, ctx.params.get("group"), has_group_argument))
        is_optional_group = self._kind == "group" and not param.required
        if is_optional_group and _has_argument(ctx.command, "resource") and len(status.groups) == 1:
            # Offer resource names too, because the user may omit the group argument if the cluster has only one group.
            names |= dict.fromkeys(status.groups[0].resources)
        return [CompletionItem(name) for name in names if name.startswith(incomplete)]


def _has_argument(command: click.Command, name: str) -> bool:
    return any(isinstance(parameter, click.Argument) and parameter.name == name for parameter in command.params)


def add_name_completion(command: click.Command, parent: str = "") -> None:
    """Add name completion to the parameters of this command and of all its subcommands."""
    for param in command.params:
        kind = _name_kind(param, parent) if param.type is click.STRING else ""
        if kind:
            param.type = ClusterNameType(kind)
    if not isinstance(command, click.Group):
        return
    for subcommand in command.commands.values():
        add_name_completion(subcommand, command.name or "")
        arguments = [parameter for parameter in subcommand.params if isinstance(parameter, click.Argument)]
        # A hidden subcommand is the default one, as `node` is in `hamailctl fence NODE`.
        if subcommand.hidden and arguments:
            _complete_default_argument(command, arguments[0])


def _complete_default_argument(command: click.Command, param: click.Parameter) -> None:
    """Make shell completion offer both a command's subcommands and the values for its default subcommand.

    For example, `hamailctl fence` can be followed by a subcommand or directly by a node name.
    """

    def complete_both(ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        return type(command).shell_complete(command, ctx, incomplete) + param.shell_complete(ctx, incomplete)

    command.shell_complete = complete_both  # type: ignore[method-assign]


def _name_kind(param: click.Parameter, parent: str) -> str:
    """Return the kind of name that completes this parameter, or "" if it takes no name from the cluster."""
    if "--if" in param.opts:
        return "supposition"
    word = param.metavar if param.metavar not in (None, "NAME") else param.name
    words = re.split(r"[][|.]", (word or "").lower())  # For example, "[GROUP|ID]" contains "group" and "id".
    # For an argument called NAME, the parent command decides what to offer. For example, `hamailctl node remove NAME`
    # offers node names.
    if isinstance(param, click.Argument) and words == ["name"]:
        words = [parent]
    return next((kind for kind in NAME_KINDS if kind in words or f"{kind}s" in words), "")


def _name_candidates(kind: str, status: ClusterNames, group: object, has_group_argument: bool) -> Iterator[str]:
    """Yield the names of the given kind. `group` is the group that the user has already typed, if any."""
    groups = [view for view in status.groups if view.name == group] or status.groups
    if kind == "group":
        yield from (view.name for view in status.groups)
    elif kind == "resource":
        yield from (resource for view in groups for resource in view.resources)
    elif kind == "supposition":
        yield from _plan_hypotheses(status)
    # The remaining kind is "node". A command that takes a group is offered only the nodes of that group.
    elif has_group_argument:
        yield from (node for view in groups for node in view.nodes)
    else:
        yield from (node.name for node in status.nodes)


def _plan_hypotheses(status: ClusterNames) -> Iterator[str]:
    """Yield the values that `plan --if` accepts."""
    for number, node in enumerate(status.nodes):
        yield from (f"node-down={node.name}", f"node-cut-off={node.name}")
        yield from (f"link-down={node.name}-{other.name}" for other in status.nodes[number + 1 :])
        yield from (f"fence-fails={device}" for device in node.fence_devices)
        if not node.witness:
            yield f"standby={node.name}"
    for group in status.groups:
        yield f"stop-fails={group.name}"
        yield from (f"resource-failed={group.name}/{resource}" for resource in group.resources)
        yield from (f"switchover={group.name}@{node}" for node in group.nodes if node != group.owner)


class KeyValueBashComplete(BashComplete):
    """Bash completion for words like `node-down=n1`, where Bash replaces only the part after the `=`."""

    # The part of the current word up to its last `=`. Bash keeps this part, so completions must omit it.
    _kept_prefix = ""

    def get_completion_args(self) -> tuple[list[str], str]:
        args, incomplete = super().get_completion_args()
        words: list[str] = []
        for word in (*args, incomplete):
            # Bash splits "node-down=n1" into three words, which are joined again here.
            follows_equals_sign = word and words and words[-1].endswith("=")
            if follows_equals_sign or (words and word == "="):
                words[-1] += word
            else:
                words.append(word)
        if words[-1] != incomplete:
            self._kept_prefix = words[-1][: words[-1].rindex("=") + 1]
            # Drop an option prefix such as `--to=`, because click already leaves it out of the completions.
            if self._kept_prefix.startswith("-"):
                self._kept_prefix = self._kept_prefix.partition("=")[2]
        return words[:-1], words[-1]

    def format_completion(self, item: CompletionItem) -> str:
        return super().format_completion(CompletionItem(str(item.value).removeprefix(self._kept_prefix), item.type))


def register_bash_completion() -> None:
    add_completion_class(KeyValueBashComplete)
