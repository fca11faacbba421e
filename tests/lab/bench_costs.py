"""The parts of the bench that measure costs: idle nodes, hamailctl, restarts of the daemons, many groups."""

import json
import math
import time
import timeit
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

import msgspec

from hamail.core.forecast import hypotheses, plan
from hamail.core.model.base import Milestone
from hamail.core.model.cluster_spec import GROUPS_MAX
from hamail.core.model.plan import Situation
from hamail.core.model.state import Trigger
from tests.lab import cluster, footprint, instruments, moves, probe
from tests.lab.lab import Lab, LabError
from tests.many_groups import multiplied

PATIENCE_S = 120.0
STEADY_NS = 1_000_000_000  # so long without a failed connection counts as back
SETTLE_S = 5.0
REST_S = 2.0  # The nodes share two cores, so the end of one node's boot would slow the next move.
MEMORY_SAMPLES = 7  # a monitor may be running during one of them
COMMAND_RUNS = 11
GROUP_COUNTS = (1, 8, 16, 32, GROUPS_MAX)
STATUS = "hamailctl status"

TRIVIAL_AGENT = """#!/bin/sh
mark=/run/hamail-agents/trivial-$OCF_RESOURCE_INSTANCE
case $1 in
start) : >"$mark" ;;
stop) rm -f "$mark" ;;
monitor) [ -e "$mark" ] || exit 7 ;;
meta-data) echo '<resource-agent name="trivial"><version>1.0</version><parameters/><actions>
<action name="start" timeout="20s"/><action name="stop" timeout="20s"/>
<action name="monitor" timeout="20s" interval="10s"/></actions></resource-agent>' ;;
esac
"""
TRIVIAL_GROUP = """
[groups.{name}]
failovers = "off"
nodes = ["{first}", "{second}"]
[groups.{name}.resources.{name}]
agent = "lab:trivial"
"""

Figures = Iterator[tuple[str, float]]  # name with unit, value


@dataclass(frozen=True)
class Meter:
    """Measures any cluster manager in the same way."""

    lab: Lab
    build: Path
    runs: int
    idle_s: float

    def idle(self, active: str, units: Sequence[str] = footprint.UNITS) -> Figures:
        nodes = {"active": self.lab.nodes[active], "spare": self.lab.nodes[instruments.other(active)]}
        time.sleep(SETTLE_S)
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

    def outage(self, fault: Callable[[], object]) -> tuple[float, float, float]:
        """Milliseconds without SMTP, without IMAP, and from the return of both until `fault` returned."""
        with instruments.probe(self.lab, self.build / "probe-costs.txt", probe.INTERVAL_MS) as watch:
            if not watch.wait_until_up(instruments.SERVICES, PATIENCE_S):
                raise LabError("the services do not answer before the fault")
            start = time.monotonic_ns()
            fault()
            returned = time.monotonic_ns()
            until(lambda: steady(watch, returned), "the services are back")
            attempts = watch.stop()
        smtp, imap = (probe.outage(attempts, service, start) for service in instruments.SERVICES)
        return smtp.ms, imap.ms, (returned - max(smtp.end, imap.end)) / 1e6

    def moves(self, settled: Callable[[], str], switch: Callable[[str], object]) -> Figures:
        """Power cuts and switchovers. `settled` returns the active node once the other one could take over."""
        for what, fault in (("power cut", self.lab.cut), ("switchover", switch)):
            outages = []
            for _ in range(self.runs):
                self.lab.restore()
                active = settled()
                time.sleep(REST_S)
                outages.append(self.outage(partial(fault, active)))
            yield f"{what}, SMTP outage, ms", median(smtp for smtp, _, _ in outages)
            yield f"{what}, IMAP outage, ms", median(imap for _, imap, _ in outages)


def steady(watch: probe.Probe, since: int) -> bool:
    """Have both services answered every connection for a while, after `since`?"""
    begin = time.monotonic_ns() - STEADY_NS
    latest = [a for a in watch.attempts() if a.done > begin]
    return begin > since and {a.service for a in latest} == set(instruments.SERVICES) and all(a.ok for a in latest)


def until(condition: Callable[[], object], what: str) -> None:
    end_s = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > end_s:
            raise LabError(f"waited {PATIENCE_S:.0f} s in vain until {what}")
        time.sleep(0.3)


def idle(meter: Meter) -> Figures:
    yield from meter.idle(meter.lab.wait_healthy(PATIENCE_S))


def outages(meter: Meter) -> Figures:
    lab = meter.lab
    yield from meter.moves(
        partial(lab.wait_healthy, PATIENCE_S), lambda active: moves.switchover(lab, active, instruments.other(active))
    )


def commands(meter: Meter) -> Figures:
    lab = meter.lab
    yield from meter.status(lab.wait_healthy(PATIENCE_S), STATUS)
    before, lags = moves.latest(lab), []
    for _ in range(meter.runs):
        active = lab.wait_healthy(PATIENCE_S)
        lags.append(meter.outage(partial(moves.switchover, lab, active, instruments.other(active)))[2])
    yield "switchover command ends after service is back, ms", median(lags)
    points = [dict(move.points) for move in moves.since(lab, before)]
    yield "start of the group, ms", median(p[Milestone.DONE] - p[Milestone.GRANTED] for p in points)
    yield "start of Postfix and Dovecot, ms", median(p[Milestone.SERVICES] - p[Milestone.STORAGE] for p in points)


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
    before = moves.latest(lab)

    def restart(unit: str) -> None:
        lab.run(active, ["systemctl", "restart", unit])
        time.sleep(SETTLE_S)  # a lease that is not renewed any more ends only now

    yield "restart of hamaild, longest gap, ms", max(meter.outage(partial(restart, "hamaild"))[:2])
    lab.restore()  # it may have been fenced
    lab.wait_healthy(PATIENCE_S)
    yield "restart of hamaild, moves", len(moves.since(lab, before))
    this_run = "_SYSTEMD_INVOCATION_ID=$(systemctl show -P InvocationID hamaild)"
    yield "restart of hamaild, old events logged", logged(this_run)
    active, before = lab.active(), moves.latest(lab)
    yield "restart of the executor, longest gap, ms", max(meter.outage(partial(restart, "hamail-executor"))[:2])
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


def groups(meter: Meter) -> Figures:
    """As many groups as are allowed: mail, and others with one trivial resource each. They stay, so this comes last."""
    for name, value in _with_all_groups(meter):
        yield f"{GROUPS_MAX} groups: {name}", value


def _with_all_groups(meter: Meter) -> Figures:
    lab = meter.lab
    active = lab.wait_healthy(PATIENCE_S)
    spare = instruments.other(active)
    agent = "/usr/lib/ocf/resource.d/lab/trivial"
    for node in cluster.MAIL_NODES:
        lab.nodes[node].run(f"mkdir -p $(dirname {agent}); cat >{agent}; chmod 755 {agent}", input=TRIVIAL_AGENT)
    more = (TRIVIAL_GROUP.format(name=f"extra{n:02}", first=active, second=spare) for n in range(1, GROUPS_MAX))
    source = cluster.cluster_toml(lab.addresses, lab.detection) + "".join(more)
    lab.nodes[active].run("cat >/run/bench.toml; hamailctl config apply /run/bench.toml --yes", input=source)

    def all_on(node: str) -> bool:
        found = (lab.status(node) or {}).get("groups", [])
        return sum(g["phase"] == "active" and g["owner"] == node for g in found) == GROUPS_MAX

    until(partial(all_on, active), f"all groups run on {active}")
    yield from meter.idle(active)
    yield from meter.status(active, STATUS)
    cut_ms = math.nan

    def cut() -> None:
        nonlocal cut_ms
        cut_ms = time.time() * 1000
        lab.cut(active)

    yield "power cut, SMTP outage, ms", meter.outage(cut)[0]
    until(partial(all_on, spare), f"all groups run on {spare}")
    yield "power cut, all groups back, ms", max(g["since_ms"] for g in lab.status(spare)["groups"]) - cut_ms


PARTS = {
    "idle": idle,
    "outages": outages,
    "commands": commands,
    "restarts": restarts,
    "plan": plans,
    "groups": groups,
}
