"""The parts of the bench with as many groups as are allowed: mail, and others with one trivial resource each.

The added groups stay in the lab, so each run needs a new one.
"""

import math
import time
from functools import partial

from hamail.core.model.cluster_spec import GROUPS_MAX
from tests.lab import cluster, instruments
from tests.lab.bench_clients import PATIENCE_S, Figures, until
from tests.lab.bench_costs import SETTLE_S, STATUS, Meter
from tests.lab.lab import Lab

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


def idle(meter: Meter) -> Figures:
    active = add_groups(meter.lab)
    with meter.without_moves():
        yield from _labelled(meter.idle(active))


def times(meter: Meter) -> Figures:
    """Measure `status` and one power cut."""
    active = add_groups(meter.lab)
    time.sleep(SETTLE_S)
    yield from _labelled(meter.status(active, STATUS))
    yield from _labelled(_power_cut(meter, active))


def _labelled(figures: Figures) -> Figures:
    for name, value in figures:
        yield f"{GROUPS_MAX} groups: {name}", value


def add_groups(lab: Lab) -> str:
    """Return the node on which all groups run."""
    active = lab.wait_healthy(PATIENCE_S)
    spare = instruments.other(active)
    agent = "/usr/lib/ocf/resource.d/lab/trivial"
    for node in cluster.MAIL_NODES:
        lab.nodes[node].run(f"mkdir -p $(dirname {agent}); cat >{agent}; chmod 755 {agent}", input=TRIVIAL_AGENT)
    more = (TRIVIAL_GROUP.format(name=f"extra{n:02}", first=active, second=spare) for n in range(1, GROUPS_MAX))
    source = lab.cluster_toml() + "".join(more)
    lab.nodes[active].run("cat >/run/bench.toml; hamailctl config apply /run/bench.toml --yes", input=source)
    until(partial(are_all_on, lab, active), f"all groups run on {active}")
    return active


def are_all_on(lab: Lab, node: str) -> bool:
    found = (lab.status(node) or {}).get("groups", [])
    return sum(g["phase"] == "active" and g["owner"] == node for g in found) == GROUPS_MAX


def _power_cut(meter: Meter, active: str) -> Figures:
    lab = meter.lab
    spare = instruments.other(active)
    cut_ms = math.nan

    def cut() -> None:
        nonlocal cut_ms
        cut_ms = time.time() * 1000
        lab.cut(active)

    with meter.watched(1):
        yield "power cut, SMTP outage, ms", meter.outage(cut)[0]
    until(partial(are_all_on, lab, spare), f"all groups run on {spare}")
    yield "power cut, all groups back, ms", max(g["since_ms"] for g in lab.status(spare)["groups"]) - cut_ms


PARTS = {"groups-idle": idle, "groups-times": times}
