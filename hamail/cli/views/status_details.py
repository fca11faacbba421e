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
    risks: tuple[FailureRisk, ...]  # Every single failure that was simulated, the worst first.
    scheduled: tuple[ScheduledMove, ...]
    limits: tuple[Limit, ...]


class StatusDocument(Status, frozen=True, kw_only=True):
    """With --json, `status` prints this document, and `status --watch` prints one such document per line."""

    risks: tuple[FailureRisk, ...] | UnsetType = UNSET
    limits: tuple[Limit, ...] | UnsetType = UNSET


class StatusDetails:
    """Fetches the cluster's state and simulates failures. The result is cached until the inputs change."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._cache_key: tuple[object, ...] = ()
        self._cached: StatusExtras | None = None

    def document(self, status: Status) -> StatusDocument:
        extras = self._fetch_extras()
        return StatusDocument(**asdict(status) | (asdict(extras) if extras else {}))

    def blocks(self, status: Status) -> list[Block]:
        extras = self._fetch_extras() if status.quorum else None
        return list(render_risks_and_restrictions(extras, status)) if extras else []

    def _fetch_extras(self) -> StatusExtras | None:
        """Return the simulated risks and the restrictions, or None if hamaild is too old or cannot provide the data."""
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
    facts = tuple((n, h.alive, h.suspected, h.ready, h.fence_ready, h.spare) for n, h in heard)
    return situation.state.applied, facts


def compute_risks_and_restrictions(situation: Situation) -> StatusExtras:
    state = situation.state
    return StatusExtras(
        risks=assess_risks(situation) if state.config.revision else (),
        scheduled=state.scheduled,
        limits=tuple(_restrictions(situation)),
    )


def _restrictions(situation: Situation) -> Iterator[Limit]:
    state = situation.state
    for name, g in sorted(state.groups.items()):
        for node, term in sorted(g.bans.items()):
            yield _restriction_from_term("ban", term, group=name, node=node)
        if g.maintenance is not None:
            yield _restriction_from_term("maintenance", g.maintenance, group=name)
    for name, n in sorted(state.nodes.items()):
        for what, held in (("quarantine", n.quarantine), ("maintenance", n.maintenance), ("standby", n.standby_term)):
            if held is not None:
                yield _restriction_from_term(what, held, node=name)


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
    if any(group.phase is Phase.ACTIVE for group in status.groups):  # Risks matter only while some group is running.
        yield from _render_risks(extras.risks)
    yield Text(describe_last_drill(status.last_drill, status.at_ms), style=DIM)


def _render_risks(found: Sequence[FailureRisk]) -> Iterator[Block]:
    if bad := outage_risks(found):
        yield Text("one more failure would cause an outage:", style=WARNING_STYLE)
        table = Table(wrapped=(1,), gap=1, indent=1)
        for failure in _describe_failures(bad):
            table.add_row(Text("-"), Text(failure))
        yield table.add_row(Text(), Text(f"step by step: hamailctl plan --if {bad[0].supposed[0]}", DIM))
    elif found:
        longest = max(found, key=lambda r: r.outage_ms or 0)
        lasts = "not known yet" if longest.assumed else f"about {format_elapsed(longest.outage_ms or 0)}"
        tried = f"{pluralize(len(found), 'failure')} tried; longest time without service: {lasts}"
        yield Text(f"no single failure causes an outage ({tried})", style=GOOD_STYLE)
    for risk in (r for r in found if r.kind == "fence-fails" and r.causes):
        device = risk.supposed[0].partition("=")[2]
        whys = [c.values["why"] for c in risk.causes]
        then = " and ".join(render_reason(why) for why in whys if isinstance(why, Reason))
        yield Text(f"if {device} ever fails, {then}: a second fence device would help", style=DIM)


def _describe_failures(bad: Sequence[FailureRisk]) -> list[str]:
    """Return one line for each simulated failure. The failures of a group's resources share a single line."""
    resources: dict[str, list[str]] = {}
    for risk in (r for r in bad if r.kind == "resource-failed"):
        group, _, resource = risk.supposed[0].partition("=")[2].partition("/")
        resources.setdefault(group, []).append(resource)
    others = [risk.failure for risk in bad if risk.kind != "resource-failed"]
    return others + [f"{' or '.join(names)} of {group} fails permanently" for group, names in resources.items()]


def outage_risks(found: Sequence[FailureRisk]) -> list[FailureRisk]:
    """Return the simulated failures that cause an outage.

    If a node's crash is already in the result, omit the case in which the same node is cut off from the network.
    """
    bad = [r for r in found if not r.continues or (r.outage_ms or 0) >= OUTAGE_THRESHOLD_MS]
    lost = {r.node for r in bad if r.kind == "node-down"}
    return [r for r in bad if not (r.kind == "node-cut-off" and r.node in lost)]


def describe_last_drill(drill: DrillRecord | None, at_ms: int) -> str:
    if drill is None:
        return "last drill: none yet"
    rto = f", service back after {format_elapsed(drill.rto_ms)}" if drill.rto_ms is not None else ""
    return (
        f"last drill: {drill.name} of {drill.group} {format_two_units(max(0, at_ms - drill.at_ms))} ago, "
        f"{drill.verdict}{rto}"
    )
