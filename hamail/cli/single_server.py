"""Refuses the commands that make no sense on a single server."""

import click

from hamail.admin.drills.kinds import DRILL_NAMES
from hamail.cli.app import App, ExitCode
from hamail.core.model.group_parts import GroupParts

# Each entry also stands for its subcommands.
PAIR_COMMANDS = frozenset(
    {
        *("switchover", "failover", "scheduled", "cancel", "standby", "unstandby", "ban", "unban"),
        *("fence", "takeover", "quarantine", "token", "database", "system-mail", "test spare", "pki revoke"),
        *("plan", "timing"),  # They describe failovers.
        *("node add", "node remove", "node replace", "storage adopt", "storage grow"),
        *("copies suspend", "copies resume", "copies seed", "copies use", "copies verify"),
        *("sync enable", "sync machine"),
        *(f"drill {name}" for name in DRILL_NAMES),
    }
)
FAR_COPY_COMMAND = "sync"  # It also copies to a far server, so it makes sense if there is one.


def refuse_pair_command(app: App, context: click.Context) -> None:
    """Exit if the command needs a second server, and hamaild reports that there is only one."""
    words = context.command_path.split()[1:]
    if words == ["drill"]:
        words.append(context.params["name"] or "")
    command = " ".join(words[:2])
    needs_pair = not PAIR_COMMANDS.isdisjoint((*words[:1], command))
    if not needs_pair and command != FAR_COPY_COMMAND:
        return
    state = app.fetch_state()
    if state is None or not state.config.revision or not state.spec.is_single:
        return
    if needs_pair or not any(GroupParts(group).far_copy for group in state.spec.groups.values()):
        shown = command if command in PAIR_COMMANDS else words[0]
        app.abort(ExitCode.REFUSED, f"{shown} is not for a single server; to grow into a pair, run hamailctl init")
