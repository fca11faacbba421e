"""The parts of the bench that measure costs: idle nodes, hamailctl, restarts of the daemons, and forecasts."""

import json
import time
import timeit
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median

import msgspec

from hamail.core.forecast import hypotheses, plan
from hamail.core.model.base import Milestone
from hamail.core.model.cluster_spec import GROUPS_MAX
from hamail.core.model.plan import Situation
from hamail.core.model.state import Trigger
from tests.lab import bench_clients, bench_start, footprint, instruments, moves, probe
from tests.lab.bench_clients import PATIENCE_S, Figures, Seen, require_up, steady, until
from tests.lab.bench_results import CUT, SWITCHOVER
from tests.lab.evidence import Evidence, by_component
from tests.lab.lab import Lab, LabError
from tests.many_groups import multiplied
from tests.soak import checker
from tests.soak.history import History

SETTLE_S = 5.0
WARM_UP_S = 20.0  # The first checks after a boot are not part of the idle cost.
MEMORY_SAMPLES = 7  # a monitor may be running during one of them
COMMAND_RUNS = 11
START_RUNS = 3
GROUP_COUNTS = (1, 8, 16, 32, GROUPS_MAX)
STATUS = "hamailctl status"
# These have the most options or subcommands, or their Tab asks hamaild for names.
SLOWEST_TO_START = ("init", "backup run", "notify add", "switchover", "fence")


@dataclass(frozen=True)
class Meter:
    """Measures any cluster manager in the same way."""

    lab: Lab
    build: Path
    runs: int
    idle_s: float
    detection: str = ""  # of the setting that is measured, if there is one

    def on(self, lab: Lab) -> "Meter":
        return replace(self, lab=lab)

    @contextmanager
    def watched(self, moves_needed: int) -> Iterator[None]:
        """Record what the nodes hold meanwhile, and judge it with `require_safe`."""
        with instruments.recorder(self.lab, self.build / "evidence.jsonl") as recorder:
            yield
            require_safe(recorder.stop(), moves_needed)

    @contextmanager
    def without_moves(self) -> Iterator[None]:
        """Raises LabError if hamail's history gets a move meanwhile. Unlike the recorder, this costs nothing."""
        before = moves.latest(self.lab)
        yield
        if made := moves.since(self.lab, before):
            raise LabError(f"needless moves: {', '.join(move.trigger for move in made)}")

    def idle(self, active: str, units: Sequence[str] = footprint.UNITS) -> Figures:
        nodes = {"active": self.lab.nodes[active], "spare": self.lab.nodes[instruments.other(active)]}
        self.lab.say(f"the nodes idle for {WARM_UP_S + self.idle_s:.0f} s")
        time.sleep(WARM_UP_S)
        before = {role: footprint.usage(node, units) for role, node in nodes.items()}
        memory = []
        for _ in range(MEMORY_SAMPLES):
            time.sleep(self.idle_s / MEMORY_SAMPLES)
            memory.append({role: footprint.pss_mb(node, units) for role, node in nodes.items()})
        for role, node in nodes.items():
            after = footprint.usage(node, units)
            yield f"idle {role} node, CPU s/min", footprint.cpu_s_per_min(before[role], after)
            yield f"idle {role} node, PSS MB", median(sample[role] for sample in memory)
            yield f"idle {role} node, wake-ups/s", footprint.wakeups_per_s(before[role], after)

    def status(self, node: str, command: str) -> Figures:
        """Timed inside the node. The CPU time depends less on what else the machine does."""
        script = f"TIMEFORMAT='%R %U %S'; for _ in $(seq {COMMAND_RUNS}); do time {command} &>/dev/null || exit; done"
        lines = self.lab.run(node, ["bash", "-c", script], timeout_s=PATIENCE_S).stderr.splitlines()
        times = [[1000 * float(word) for word in line.split()] for line in lines]
        yield "status command, ms", median(real for real, _, _ in times)
        yield "status command, CPU ms", median(user + system for _, user, system in times)

    def outage(self, fault: Callable[[], object], probe_ms: float = probe.INTERVAL_MS) -> tuple[float, float]:
        """Return the milliseconds without SMTP and without IMAP. The fault need not cause a move."""
        with instruments.probe(self.lab, self.build / "probe-costs.txt", probe_ms) as watch:
            require_up(watch)
            start = time.monotonic_ns()
            fault()
            returned = time.monotonic_ns()
            until(lambda: steady(watch, returned), "the services are back")
            attempts = watch.stop()
        smtp, imap = (probe.outage(attempts, service, start) for service in instruments.SERVICES)
        return smtp.ms, imap.ms

    def move(self, active: str, fault: Callable[[str], object], probe_ms: float = probe.INTERVAL_MS) -> Seen:
        return bench_clients.move(self.lab, self.build, active, fault, probe_ms)

    def moves(self, what: str, settled: Callable[[], str], fault: Callable[[str], object]) -> Figures:
        """Repeat a fault of the active node. `settled` returns that node once the other one could take over."""
        for _ in range(self.runs):
            self.lab.restore()
            yield from self.move(settled(), fault).figures(what)


def require_safe(evidence: Evidence, moves_needed: int) -> None:
    """Raises LabError if two nodes were active, if the disk moved too often, or if the record cannot show that."""
    if double_ms := evidence.double_active_ms():
        raise LabError(f"two nodes were active for {double_ms:.0f} ms: {by_component(evidence)}")
    mounts = checker.takes(History(evidence=evidence))
    if not mounts or not evidence.conclusive():
        raise LabError("the recorder has not seen everything")
    if len(mounts) - 1 > moves_needed:
        raise LabError(f"there were {len(mounts) - 1} moves, but only {moves_needed} were needed")


def switch(lab: Lab, active: str) -> None:
    moves.switchover(lab, active, instruments.other(active))


def idle(meter: Meter) -> Figures:
    with meter.without_moves():
        yield from meter.idle(meter.lab.wait_healthy(PATIENCE_S))


def cuts(meter: Meter) -> Figures:
    with meter.watched(meter.runs):
        yield from meter.moves(CUT, partial(meter.lab.wait_healthy, PATIENCE_S), meter.lab.cut)
        meter.lab.restore()  # The recorder must also see the last node's return.
        meter.lab.wait_healthy(PATIENCE_S)


def switchovers(meter: Meter) -> Figures:
    lab = meter.lab
    with meter.watched(meter.runs):
        for _ in range(meter.runs):
            seen = meter.move(lab.wait_healthy(PATIENCE_S), partial(switch, lab))
            yield from seen.figures(SWITCHOVER)
            back_ns = max(gap.end for gap in seen.outages().values())
            yield "switchover command ends after service is back, ms", (seen.returned_ns - back_ns) / 1e6
            points = dict(moves.history(lab)[-1].points)
            yield "start of the group, ms", points[Milestone.DONE] - points[Milestone.GRANTED]
            yield "start of Postfix and Dovecot, ms", points[Milestone.SERVICES] - points[Milestone.STORAGE]


def commands(meter: Meter) -> Figures:
    active = meter.lab.wait_healthy(PATIENCE_S)
    yield from meter.status(active, STATUS)

    def bash(script: str) -> str:
        return meter.lab.run(active, ["bash", "-c", script], timeout_s=PATIENCE_S).stderr

    measured = [bench_start.ratios(command, START_RUNS, bash) for command in SLOWEST_TO_START]
    yield "slowest help or Tab / --version", max(max(ratios.values()) for ratios in measured)


def restarts(meter: Meter) -> Figures:
    lab = meter.lab
    active = lab.wait_healthy(PATIENCE_S)
    events = map(json.loads, lab.run(active, "hamailctl events --json").stdout.splitlines())
    old = {event["sentence"] for event in events if event["kind"] == "group"}

    def logged(match: str = "") -> int:
        lines = lab.run(active, f"journalctl -o cat _SYSTEMD_UNIT=hamaild.service {match}").stdout.splitlines()
        return sum(any(sentence in line for sentence in old) for line in lines)

    if not logged():
        raise LabError("no event is found in hamaild's journal, so a repeated one would not be found either")

    def restart(unit: str) -> None:
        lab.run(active, ["systemctl", "restart", unit])
        time.sleep(SETTLE_S)  # a lease that is not renewed any more ends only now

    with meter.watched(0), meter.without_moves():
        yield "restart of hamaild, longest gap, ms", max(meter.outage(partial(restart, "hamaild")))
    this_run = "_SYSTEMD_INVOCATION_ID=$(systemctl show -P InvocationID hamaild)"
    yield "restart of hamaild, old events logged", logged(this_run)
    active, before = lab.active(), moves.latest(lab)
    with meter.watched(1):
        yield "restart of the executor, longest gap, ms", max(meter.outage(partial(restart, "hamail-executor")))
    lab.restore()
    lab.wait_healthy(PATIENCE_S)
    lost = [move for move in moves.since(lab, before) if move.trigger == Trigger.LEASE_LOST]
    yield "restart of the executor, shown as a lost lease", len(lost)


def plans(meter: Meter) -> Figures:
    """The loss of the active node, with copies of the real mail group."""
    active = meter.lab.wait_healthy(PATIENCE_S)
    saved = meter.lab.run(active, "hamailctl status --save /run/bench.json >/dev/null; cat /run/bench.json").stdout
    situation = msgspec.json.decode(saved, type=Situation)
    loss = [hypotheses.parse(f"node-down={active}", situation.state.spec)]
    each_ms = {}
    for count in GROUP_COUNTS:
        work = partial(plan.make_plan, multiplied(situation, count), loss)
        took_ms = 1000 * min(timeit.repeat(work, timer=time.process_time, number=1))
        each_ms[count] = took_ms / count
        yield f"plan with {count} of {GROUPS_MAX} groups, CPU ms", took_ms
    yield "plan, time per group with 64 groups / with 8", each_ms[GROUPS_MAX] / each_ms[8]


PARTS = {
    "idle": idle,
    "cuts": cuts,
    "switchovers": switchovers,
    "commands": commands,
    "restarts": restarts,
    "plan": plans,
}
