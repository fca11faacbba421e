"""The parts of the bench that cut the power in the usual set-ups, with the times that `init` chooses.

Each boots a lab of its own. `make bench PARTS=setups` runs all of them.
"""

import re
import time
import tomllib
from collections.abc import Callable
from functools import partial

from hamail.admin.setup.config_template import SITE_DETECTION
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.timing import guest_detection_ms, guest_watchdog_s
from simulator import waits
from tests.cluster.two_sites import TwoSites
from tests.cluster.unfenced import Unfenced
from tests.lab import cluster, instruments, probe, senders
from tests.lab.bench_clients import PATIENCE_S, REST_S, Figures, until
from tests.lab.bench_costs import SETTLE_S, Meter
from tests.lab.bench_results import CUT, GRANT, outage
from tests.lab.lab import Lab, LabError
from tests.lab.node import Node

PHYSICAL: dict[str, str] = {}
PHYSICAL_IN_SITES = tomllib.loads(SITE_DETECTION)
VIRTUAL = {"detection": f"{guest_detection_ms()}ms", "watchdog_timeout": f"{guest_watchdog_s(guest_detection_ms())}s"}
LONG_OUTAGE_PROBE_MS = 20  # The clients of a whole outage return within one second, and must not swamp the spare.


class TimedLab(Lab):
    """The cluster has these time settings in place of the lab's, and hamail's defaults for the others."""

    def __init__(self, lab: Lab, times: dict[str, str]) -> None:
        super().__init__(lab.name, lab.say)
        self.times = times

    def cluster_toml(self) -> str:
        source = re.sub(r"(?m)^(detection|watchdog_timeout) = .*\n", "", super().cluster_toml())
        settings = "".join(f'{key} = "{value}"\n' for key, value in self.times.items())
        return source.replace("[cluster]\n", f"[cluster]\n{settings}")

    def _furnish(self, node: Node, hamail: bool, furnish: Callable[[Node], None] | None) -> None:
        def with_watchdog(node: Node) -> None:
            if furnish:
                furnish(node)
            if timeout := self.times.get("watchdog_timeout"):
                file = node.root / "etc/hamail/node.toml"
                file.write_text(f'watchdog_timeout = "{timeout}"\n{file.read_text()}')

        super()._furnish(node, hamail, with_watchdog)


def shared_disk(times: dict[str, str], meter: Meter, reports_off: bool = False) -> Figures:
    """`reports_off`: the fence device reports a dead node as off, as a hypervisor does if a guest's process ends."""
    lab = TimedLab(meter.lab, times)
    lab.has_early_address = True
    lab.up()
    lab.pdu_sees_machines = reports_off
    _test_the_fence(lab)
    probe_ms = LONG_OUTAGE_PROBE_MS if times == VIRTUAL else probe.INTERVAL_MS
    yield from _cuts(meter.on(lab), lambda _node: lab.addresses.vip, partial(_cut_at_one_address, probe_ms))


def _test_the_fence(lab: Lab) -> None:
    """hamail asks a device early only about a server with which it has passed the fence test."""
    for _ in cluster.MAIL_NODES:
        active = lab.wait_healthy(PATIENCE_S)
        spare = instruments.other(active)
        lab.run(spare, f"hamailctl fence off {active} --reason test --yes")
        until(partial(_has_replaced, lab, spare, active), f"{spare} replaces {active}")
        lab.run(spare, f"hamailctl fence on {active}")


def _has_replaced(lab: Lab, node: str, former: str) -> bool:
    views = (lab.status(node) or {}).get("nodes", ())
    return lab.active() == node and any(view["name"] == former and not view["alive"] for view in views)


def rented(meter: Meter) -> Figures:
    lab = TimedLab(meter.lab, VIRTUAL)
    lab.has_early_address = True
    Unfenced(lab, None).boot()
    yield from _cuts(meter.on(lab), lambda _node: lab.addresses.vip, partial(_cut_at_one_address, LONG_OUTAGE_PROBE_MS))


def rented_simulated(_meter: Meter) -> Figures:
    """This needs no lab."""
    for _lost_ms, grant_ms, _lease_ms in waits.all_waits_ms(guest_detection_ms(), RequiredProof.COPIES):
        yield GRANT, grant_ms


def sites(times: dict[str, str], meter: Meter) -> Figures:
    lab = TimedLab(meter.lab, times)
    TwoSites(lab).start()
    yield from _cuts(meter.on(lab), lab.addresses.v4, _cut_between_sites)


def _cuts(meter: Meter, address_of: Callable[[str], str], cut: Callable[[Meter, str], Figures]) -> Figures:
    """`address_of` returns the address of a node while it is active. The spare must have a mail from before the cut."""
    lab = meter.lab
    lab.wait_healthy(PATIENCE_S)
    with meter.watched(meter.runs):
        for _ in range(meter.runs):
            lab.restore()
            active = lab.wait_healthy(PATIENCE_S)
            sent = senders.send(lab, (address_of(active), 25), think_s=0)
            if sent.error:
                raise LabError(f"{active} accepts no mail before the power cut: {sent.error}")
            time.sleep(SETTLE_S - REST_S)
            yield from cut(meter, active)
            _require_mail(lab, instruments.other(active), sent)


def _require_mail(lab: Lab, node: str, sent: senders.Attempt) -> None:
    until(lambda: not senders.undelivered(lab, node, [sent]), f"{node} has the acknowledged mail")


def _cut_at_one_address(probe_ms: float, meter: Meter, active: str) -> Figures:
    return meter.move(active, meter.lab.cut, probe_ms).figures(CUT)


def _cut_between_sites(meter: Meter, active: str) -> Figures:
    """Measure from the cut to the first greetings at the spare's own address."""
    lab = meter.lab
    spare = instruments.other(active)
    time.sleep(REST_S)
    targets = {"smtp": (lab.addresses.v4(spare), 25), "imap": (lab.addresses.v4(spare), 143)}
    path = meter.build / "probe-setups.txt"
    with probe.Probe(instruments.netns(lab, "client"), targets, path, instruments.PROBE_EVERY_MS) as watch:
        cut_ns = time.monotonic_ns()
        lab.cut(active)
        off_ns = time.monotonic_ns()

        def greetings(service: str) -> list[int]:
            return [one.done for one in watch.attempts() if one.service == service and one.ok and one.started > off_ns]

        for service in targets:
            until(partial(greetings, service), f"{spare} serves {service.upper()}")
            yield outage(CUT, service), (min(greetings(service)) - cut_ns) / 1e6


PARTS = {
    "rented": rented,
    "rented-simulated": rented_simulated,
    "shared-physical": partial(shared_disk, PHYSICAL),
    "shared-virtual": partial(shared_disk, VIRTUAL),
    "shared-virtual-off": partial(shared_disk, VIRTUAL, reports_off=True),
    "sites-physical": partial(sites, PHYSICAL_IN_SITES),
    "sites-virtual": partial(sites, VIRTUAL),
}
