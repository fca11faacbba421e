"""The one way in which a procedure changes the cluster's configuration: edit it, check it, send it and wait.

For a single resource, call `set_resource` or `remove_resource`. For several edits, or to check them before anything
else is changed, take a `draft`, edit it, and pass it to `check` and `apply`. All of this is safe to repeat.

Each applied configuration has a revision number. A change that would restart resources stays pending until it is
"activated". An `order` is a command to the cluster.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

from hamail.admin.orders import wait_for_cluster
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.admin.procedure.model import Console
from hamail.api.client import ControlClient
from hamail.api.messages import ConfigCheck, OrderResult
from hamail.config import edits
from hamail.config.toml_editor import TomlEditError, TomlEditor
from hamail.core.explain.group_status import pending_changes
from hamail.core.model.api_requests import ActivateConfigRequest, ApplyConfigRequest
from hamail.core.model.cluster_spec import channel_kind
from hamail.core.model.reason import Reason
from hamail.core.model.state import ClusterState, Event
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.core.wording import render_reason
from hamail.system.errors import SetupError

CHANGE_LIMIT_S = 180.0  # How long to wait for a change to take effect.
# Reason codes with which the cluster describes what a new configuration would do to a group.
INTERRUPTING_EFFECTS = ("effect.needs_restart", "effect.needs_stop")
CHANGING_EFFECTS = ("effect.started", "effect.retuned", *INTERRUPTING_EFFECTS)
CANNOT_CHANGE = "the configuration cannot be changed"


def groups_affected_by(effects: Sequence[Reason], *codes: str) -> list[str]:
    return sorted({str(effect.values["group"]) for effect in effects if effect.code in codes})


class Draft:
    """An edited copy of the applied configuration. The cluster rejects it if someone else has made a change since.

    The edits raise SetupError if the file's layout does not allow them.
    """

    def __init__(self, state: ClusterState) -> None:
        self.source = state.config.source
        self.revision = state.config.revision
        self._groups = state.spec.groups
        self._channels = state.spec.notify.channels if state.spec.notify else {}

    def set_channel(self, kind: str, name: str, keys: Mapping[str, object]) -> None:
        """Add a channel for notifications, in place of any other of this name."""
        with _explaining_layout():
            if name in self._channels:
                editor = TomlEditor(self.source)
                editor.delete(("notify", channel_kind(self._channels[name]), name))
                self.source = editor.text()
            editor = TomlEditor(self.source)
            for key, value in keys.items():
                editor.put(("notify", kind, name, key), value)
            self.source = editor.text()

    def set_resource(self, group: str, name: str, keys: Mapping[str, object], parameters: Mapping[str, object]) -> None:
        """Set these keys and parameters of a resource, which may be new."""
        with _explaining_layout():
            self.source = edits.with_resource(self.source, group, name, keys, parameters)

    def add_database(self, group: str, name: str, agent: str, parameters: Mapping[str, str]) -> None:
        """Add a resource that has to run before the group's mail services."""
        with _explaining_layout():
            self.source = edits.with_database(self.source, self._groups[group], name, agent, parameters)

    def remove_resource(self, group: str, name: str) -> None:
        """Remove a resource if it exists, and its name from every `after` list."""
        spec = self._groups[group]
        if any(resource.name == name for resource in spec.resources):
            with _explaining_layout():
                self.source = edits.without_database(self.source, spec, name)


@contextmanager
def _explaining_layout() -> Iterator[None]:
    """Turn a TomlEditError into a SetupError that tells the administrator how to change the file's layout."""
    try:
        yield
    except TomlEditError:
        hint = "Give each resource and channel a table of its own: hamailctl config edit"
        raise SetupError("the layout of the configuration cannot be changed automatically", hint) from None


class Configuration:
    """The configuration of the running cluster. `reason` is what `hamailctl config history` shows for a change."""

    def __init__(self, cluster: ControlClient, console: Console) -> None:
        self._cluster = cluster
        self._console = console

    def set_resource(
        self, group: str, name: str, keys: Mapping[str, object], parameters: Mapping[str, object], *, reason: str
    ) -> None:
        draft = self.draft()
        draft.set_resource(group, name, keys, parameters)
        self.apply(draft, reason=reason)

    def remove_resource(self, group: str, name: str, *, reason: str) -> None:
        draft = self.draft()
        draft.remove_resource(group, name)
        self.apply(draft, reason=reason)

    def draft(self) -> Draft:
        return Draft(self._cluster.state())

    def check(
        self, draft: Draft, *, hint: str = "", expected_problems: int = 0, expected_refusals: Collection[str] = ()
    ) -> ConfigCheck:
        """Raise SetupError unless all nodes could use the draft now. This changes nothing.

        A caller that will remove obstacles before it applies the draft gives the number of such problems, and the
        codes of such refusals.
        """
        outcome = self._cluster.check_config(draft.source)
        tolerated_refusals = [
            render_reason(cause) for cause in outcome.refusal_causes if cause.code in expected_refusals
        ]
        refusals = [refusal for refusal in outcome.refusals if refusal not in tolerated_refusals]
        if len(outcome.problems) > expected_problems or refusals:
            raise SetupError(CANNOT_CHANGE, hint, (*outcome.problems, *refusals))
        return outcome

    def apply(self, draft: Draft, *, reason: str) -> OrderResult | None:
        """Check the draft, make it the configuration, and wait until it is in effect. Warn of what has to wait.

        The resources that the draft changes or removes are restarted or stopped. Return None if it changes nothing.
        """
        state_before = self._cluster.state()
        outcome = self.check(draft)
        if not outcome.changes:
            return None
        order = self._cluster.send_order(
            ApplyConfigRequest(source=draft.source, expected_revision=draft.revision, reason=reason)
        )
        changed_groups = groups_affected_by(outcome.effect_causes, *CHANGING_EFFECTS)
        interrupted_groups = groups_affected_by(outcome.effect_causes, *INTERRUPTING_EFFECTS)
        groups_to_restart = [group for group in interrupted_groups if _may_activate(state_before, group)]
        for pending in self.activate_and_wait(order, changed_groups, groups_to_restart, reason):
            self._console.warn(pending)
        return order

    def activate_and_wait(
        self, order: OrderResult, groups: Sequence[str], restart: Sequence[str], reason: str
    ) -> list[str]:
        """Wait until a new revision is in effect in the groups, and return the changes that are still pending.

        The groups in `restart` may have their resources restarted for this.
        """
        for group in restart:
            self._cluster.send_order(
                ActivateConfigRequest(group=group, expected_revision=order.revision, reason=reason)
            )
        return self.wait_for_changes(
            order, groups, f"revision {order.revision} is applied, but not all of it is running"
        )

    def wait_for_changes(self, order: OrderResult, groups: Sequence[str], error: str) -> list[str]:
        """Return the changes that are still pending. If a change has failed, raise CommandFailed with `error`."""
        if not groups:
            return []

        def have_ended(state: ClusterState) -> bool:
            return not any(_is_changing(state, group) for group in groups)

        what = f"the change to {' and '.join(groups)}"
        state = wait_for_cluster(self._cluster, self._console, order, have_ended, what=what, limit_s=CHANGE_LIMIT_S)
        events = self._cluster.events(order.index).events
        failures = [event for event in events if _is_failure(event, groups)]
        if failures:
            raise _change_failed(error, failures)
        pending = [pending_changes(state, group) for group in groups if group in state.spec.groups]
        return [render_reason(why) for why in pending if why is not None]


def _may_activate(before: ClusterState, group: str) -> bool:
    """True if the group is not in maintenance, and has no earlier changes pending.

    An activation would also carry out the changes that were postponed earlier, and those may interrupt mail.
    """
    return before.group(group).changes is None and not maintenance_reason(before, group)


def _is_changing(state: ClusterState, group: str) -> bool:
    changes = state.group(group).changes
    if changes is None or maintenance_reason(state, group):
        return False
    return bool(changes.order)


def _is_failure(event: Event, groups: Sequence[str]) -> bool:
    return event.kind == "change failed" and event.group in groups


def _change_failed(error: str, failures: Sequence[Event]) -> CommandFailed:
    group = failures[0].group
    hint = f"Fix the cause, then: hamailctl config activate {group}\nOr go back: hamailctl config rollback"
    reasons = tuple(render_reason(event.sentence) for event in failures)
    causes = tuple(event.cause for event in failures if event.cause is not None)
    return CommandFailed(ExitCode.FAILED, error, hint, reasons, causes)
