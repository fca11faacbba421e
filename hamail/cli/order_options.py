"""The values of the options and arguments that the commands which change the cluster share.

An "order" is such a command. Its "preflight" is hamaild's check of whether it would work.
"""

from msgspec import Struct

from hamail.cli.app import App
from hamail.cli.option_values import MOVE_TIMEOUT_MS


class OrderOptions(Struct, frozen=True, kw_only=True):
    """The values of the options common to all commands that change the cluster. A command may offer only some."""

    reason: str = ""
    request: str = ""  # For a retry, the request id of the earlier attempt.
    yes: bool = False
    force: bool = False
    dry_run: bool = False
    no_wait: bool = False
    timeout_ms: int = MOVE_TIMEOUT_MS

    @property
    def needs_preflight(self) -> bool:
        """True if the preflight checks must run, which is the case for a dry run or a first attempt.

        A retry skips the checks, because the first attempt may already have been carried out.
        """
        return self.dry_run or not self.request


def resolve_group_or_resource(app: App, word: str) -> tuple[str, str]:
    """Return (group, resource) for a single argument that can name either, as in `restart postfix`.

    The argument names a resource only if the cluster has just one group, and that group has a different name.
    """
    groups = app.client.status().groups
    if len(groups) == 1 and word != groups[0].name and word in groups[0].resources:
        return groups[0].name, word
    return word, ""
