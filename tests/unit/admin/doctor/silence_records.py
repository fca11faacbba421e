"""Findings in which each node has a record of silences."""

from msgspec.structs import replace

from hamail.core.model.base import DAY_MS
from hamail.core.model.silences import Gap, GapKind, Observation
from hamail.core.timing import timings_of
from hamail.services.base.checks import Findings
from tests.unit.admin.doctor.support import AT_MS, findings


def gap(kind: GapKind, node: str, length_ms: int, interval_ms: int = 250) -> Gap:
    return Gap(kind=kind, node=node, late_ms=length_ms - interval_ms, interval_ms=interval_ms, at_ms=AT_MS)


def recorded(detection_ms: int = 5000, days: int = 20, base: Findings | None = None, **gaps: list[Gap]) -> Findings:
    """`gaps` are those that a node has recorded besides the usual ones."""
    base = base or findings()
    reports = {}
    for node, report in base.reports.items():
        peers = [peer for peer in base.spec.nodes if peer != node]
        usual = [gap(GapKind.PAUSE, node, 270), *(gap(GapKind.SILENCE, peer, 300) for peer in peers)]
        record = Observation(heard_ms=dict.fromkeys(peers, days * DAY_MS), gaps=(*usual, *gaps.get(node, ())))
        reports[node] = replace(report, silences=record)
    spec = replace(base.spec, detection_ms=detection_ms)
    return replace(base, spec=spec, timings=timings_of(spec), reports=reports)
