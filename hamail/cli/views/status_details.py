"""Compute the extras of `status -v` and `--json`: the simulated effect of each single failure, and the restrictions."""

from collections.abc import Iterator, Sequence

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import asdict

from hamail.api.client import ControlError
from hamail.cli.app import App
from hamail.cli.views.layout import Block, Table, Text
from hamail.cli.views.text_formatting import pluralize
from hamail.core.forecast.plan import assess_risks
from hamail.core.model.base import GroupName, NodeName
from hamail.core.model.drills import DrillRecord
from hamail.core.model.plan import FailureRisk, Situation
from hamail.core.model.reason import Reason
from hamail.core.model.state import Phase, ScheduledMove, TimedSetting
from hamail.core.model.status import Status
from hamail.core.wording import render_reason
from hamail.core.wording.render import format_elapsed, format_two_units

GOOD_STYLE = "green"
WARNING_STYLE = "yellow"
DIM = "dim"
# A simulated interruption of at least this length counts as an outage, even if hamail would restore service eventually.
OUTAGE_THRESHOLD_MS = 300_000


class Limit(Struct, frozen=True, kw_only=True):
    """A restriction on a node or a group, such as a ban. It lasts for a set time, or until somebody ends it."""

    what: str  # The kind of restriction: "ban", "quarantine", "standby" or "maintenance".
    group: GroupName = ""
    node: NodeName = ""
    since_ms: int
    until_ms: int = 0  # When the restriction expires, or 0 if it lasts until somebody ends it.
    actor: str = ""
    reason: str = ""
    # The reason as a machine-readable code, or None if the reason is free text from an administrator.
    reason_cause: Reason | None = None


class StatusExtras(Struct, frozen=True, kw_only=True):
    """What `status -v` and `--json` show in addition to the status that hamaild reports."""

    risks: tuple[FailureRisk, ...]  # Every single failure that was simulated, the worst first.
    scheduled: tuple[ScheduledMove, ...]
    limits: tuple[Limit, ...]


class StatusDocument(Status, frozen=True, kw_only=True):
    """The JSON document of `status --json`. With --watch, one such document is printed per line."""

    risks: tuple[FailureRisk, ...] | UnsetType = UNSET
    limits: tuple[Limit, ...] | UnsetType = UNSET


class StatusDetails:
    """Fetches the cluster's state and simulates failures. The result is cached until the inputs change."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._cache_key: tuple[object, ...] = ()
        self._cached: StatusExtras | None = None

    def document(self, status: Status) -> StatusDocument:
        """Return the status with its extras, for --json."""
        extras = self._fetch_extras()
        return StatusDocument(**asdict(status) | (asdict(extras) if extras else {}))

    def blocks(self, status: Status) -> list[Block]:
        """Render the extras for `status -v`. Without a quorum, there are none."""
        extras = self._fetch_extras() if status.quorum else None
        return list(render_risks_and_restrictions(extras, status)) if extras else []

    def _fetch_extras(self) -> StatusExtras | None:
        """Return the simulated risks and the restrictions, or None if hamaild cannot provide the data."""
        try:
            situation = self._app.client.situation()
        except ControlError:
            return None
        if self._cached is None or self._cache_key != _risk_cache_key(situation):
            self._app.time_converter.exempt_user_texts(situation.state)
            self._cached = compute_risks_and_restrictions(situation)
            self._cache_key = _risk_cache_key(situation)
        return self._cached


def _risk_cache_key(situation: Situation) -> tuple[object, ...]:
    """Return a cache key from the failure simulation's inputs, without values that change with every heartbeat."""
    heard = situation.heard.items()
    facts = tuple(
        (node, report.alive, report.suspected, report.ready, report.fence_ready, report.spare) for node, report in heard
    )
    return situation.state.applied, facts, tuple(situation.unserved)


def compute_risks_and_restrictions(situation: Situation) -> StatusExtras:
    state = situation.state
    can_fail_over = bool(state.config.revision) and not state.spec.is_single
    has_more_to_lose = any(name not in situation.unserved for name in state.spec.groups)
    return StatusExtras(
        risks=assess_risks(situation) if can_fail_over and has_more_to_lose else (),
        scheduled=state.scheduled,
        limits=tuple(_restrictions(situation)),
    )


def _restrictions(situation: Situation) -> Iterator[Limit]:
    state = situation.state
    for name, group_state in sorted(state.groups.items()):
        for node, term in sorted(group_state.bans.items()):
            yield _restriction_from_term("ban", term, group=name, node=node)
        if group_state.maintenance is not None:
            yield _restriction_from_term("maintenance", group_state.maintenance, group=name)
    for name, node_state in sorted(state.nodes.items()):
        for what, setting in (
            ("quarantine", node_state.quarantine),
            ("maintenance", node_state.maintenance),
            ("standby", node_state.standby_term),
        ):
            if setting is not None:
                yield _restriction_from_term(what, setting, node=name)


def _restriction_from_term(what: str, term: TimedSetting, *, group: GroupName = "", node: NodeName = "") -> Limit:
    return Limit(
        what=what,
        group=group,
        node=node,
        since_ms=term.since_ms,
        until_ms=term.until_ms,
        actor=term.actor,
        reason=render_reason(term.reason),
        reason_cause=term.reason_cause,
    )


def render_risks_and_restrictions(extras: StatusExtras, status: Status) -> Iterator[Block]:
    if status.is_single:
        yield Text(f"the ports are checked only from {status.node} itself, so a firewall's block is not seen", DIM)
        return
    if any(group.phase is Phase.ACTIVE for group in status.groups):  # Risks matter only while some group is running.
        yield from _render_risks(extras.risks)
    yield Text(describe_last_drill(status.last_drill, status.at_ms), style=DIM)


def _render_risks(risks: Sequence[FailureRisk]) -> Iterator[Block]:
    if outages := outage_risks(risks):
        yield Text("one more failure would cause an outage:", style=WARNING_STYLE)
        table = Table(wrapped=(1,), gap=1, indent=1)
        for failure in _describe_failures(outages):
            table.add_row(Text("-"), Text(failure))
        yield table.add_row(Text(), Text(f"step by step: hamailctl plan --if {outages[0].supposed[0]}", DIM))
    elif risks:
        longest = max(risks, key=lambda risk: risk.outage_ms or 0)
        lasts = "not known yet" if longest.assumed else f"about {format_elapsed(longest.outage_ms or 0)}"
        tried = f"{pluralize(len(risks), 'failure')} tried; longest time without service: {lasts}"
        yield Text(f"no single failure causes an outage ({tried})", style=GOOD_STYLE)
    for risk in risks:
        if risk.kind != "fence-fails" or not risk.causes:
            continue
        _, _, device = risk.supposed[0].partition("=")  # The text has the form "fence-fails=DEVICE".
        reasons = [cause.values["why"] for cause in risk.causes]
        then = " and ".join(render_reason(why) for why in reasons if isinstance(why, Reason))
        yield Text(f"if {device} ever fails, {then}: a second fence device would help", style=DIM)


def _describe_failures(outages: Sequence[FailureRisk]) -> list[str]:
    """Return one line for each simulated failure. The failures of a group's resources share a single line."""
    resources: dict[str, list[str]] = {}
    for risk in (risk for risk in outages if risk.kind == "resource-failed"):
        group, _, resource = risk.supposed[0].partition("=")[2].partition("/")
        resources.setdefault(group, []).append(resource)
    others = [risk.failure for risk in outages if risk.kind != "resource-failed"]
    return others + [f"{' or '.join(names)} of {group} fails permanently" for group, names in resources.items()]


def outage_risks(risks: Sequence[FailureRisk]) -> list[FailureRisk]:
    """Return the simulated failures that cause an outage.

    If a node's crash is already in the result, omit the case in which the same node is cut off from the network.
    """
    outages = [risk for risk in risks if not risk.continues or (risk.outage_ms or 0) >= OUTAGE_THRESHOLD_MS]
    crashed_nodes = {risk.node for risk in outages if risk.kind == "node-down"}
    return [risk for risk in outages if not (risk.kind == "node-cut-off" and risk.node in crashed_nodes)]


def describe_last_drill(drill: DrillRecord | None, at_ms: int) -> str:
    if drill is None:
        return "last drill: none yet"
    rto = f", service back after {format_elapsed(drill.rto_ms)}" if drill.rto_ms is not None else ""
    return (
        f"last drill: {drill.name} of {drill.group} {format_two_units(max(0, at_ms - drill.at_ms))} ago, "
        f"{drill.verdict}{rto}"
    )
