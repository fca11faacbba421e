"""The parts of the bench that measure the waits of a switchover: the administrator's, and those of busy senders."""

import select
import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

from tests.lab import instruments, kernel, moves
from tests.lab.bench_clients import PATIENCE_S, Figures, until
from tests.lab.bench_costs import SETTLE_S, Meter, switch
from tests.lab.bench_results import BEGIN, HELD
from tests.lab.lab import Lab, LabError
from tests.soak import checker, history, outfit
from tests.soak.load import RATE, Ending, Load
from tests.soak.one import FLUSH_S, PROBE_MS

NETLINK_NETFILTER = 12
NFTABLES_EVENTS = 1 << 6  # This is the mask of the group NFNLGRP_NFTABLES.


def begin(meter: Meter) -> Figures:
    """Measure the time from the command to the move. No client is connected, not even the probe."""
    lab = meter.lab
    with meter.watched(meter.runs):
        for _ in range(meter.runs):
            active = lab.wait_healthy(PATIENCE_S)
            time.sleep(SETTLE_S)
            typed_s, begun_s = _timed_switchover(lab, active)
            yield BEGIN, 1000 * (begun_s - typed_s)
            _, recorded_ms = moves.history(lab)[-1].points[0]
            yield "switchover, until it begins by hamail's history, ms", recorded_ms - 1000 * typed_s


def _timed_switchover(lab: Lab, active: str) -> tuple[float, float]:
    """Return when the command started, and when the node's kernel first reported a changed firewall or address."""
    netns = instruments.netns(lab, active)
    script = f"date +%s.%N; exec hamailctl switchover {moves.GROUP} --yes"
    with kernel.in_netns(netns):
        firewall = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
    with firewall, closing(kernel.AddressWatch(netns, ())) as addresses, ThreadPoolExecutor(1) as pool:
        firewall.bind((0, NFTABLES_EVENTS))
        command = pool.submit(lab.run, active, script, timeout_s=moves.MOVE_TIMEOUT_S)
        changed, _, _ = select.select([firewall, addresses.events], [], [], moves.MOVE_TIMEOUT_S)
        begun_s = time.time()
        typed_s = float(command.result().stdout.split()[0])
    if not changed:
        raise LabError(f"the switchover has changed nothing on {active}")
    return typed_s, begun_s


def senders(meter: Meter) -> Figures:
    """Switch over in a new lab, which has the nodes, the mail load and the probe of the soak."""
    lab = meter.lab
    lab.up(meter.detection, furnish=partial(outfit.furnish, lab))
    lab.wait_healthy(PATIENCE_S)
    path = meter.build / "mail-senders.jsonl"
    with meter.watched(meter.runs), Load(instruments.netns(lab, "client"), lab.addresses.vip, path, RATE) as load:
        for _ in range(meter.runs):
            active = lab.wait_healthy(PATIENCE_S)
            _let_mail_flow(load)
            yield HELD, meter.outage(partial(switch, lab, active), PROBE_MS)[0]
        load.begin_stop()
        while load.running:
            lab.run(lab.wait_healthy(PATIENCE_S), "postqueue -f")
            time.sleep(FLUSH_S)
        load.require_sound()
    yield from outcomes(history.History.load(path))


def _let_mail_flow(load: Load) -> None:
    enough = load.counts()["ok"] + RATE * SETTLE_S
    until(lambda: load.counts()["ok"] >= enough, "mail flows")


def outcomes(past: history.History) -> Figures:
    """Count what the senders have seen. Raises LabError if a mail is lost or damaged."""
    ended = Counter((record["data"]["via"], record["data"]["how"]) for record in past.mail if record["kind"] == "ended")
    for via in ("smtp", "lmtp"):
        for how in (Ending.CUT_OFF, Ending.REFUSED, Ending.DISMISSED, Ending.CLOSED):
            yield f"all busy switchovers, {via.upper()} senders, {how}", ended[via, how]
    verdict = checker.mail(past)
    yield "all busy switchovers, acknowledged mails", verdict.acknowledged
    if not verdict.passed:
        raise LabError(f"lost mail: {verdict.lost}; damaged mail: {verdict.corrupt}; never sent: {verdict.phantom}")


PARTS = {"begin": begin, "senders": senders}
