"""A pair in two sites. Run it with -s to see the figures.

HAMAIL_SECONDS sets how long the bad line is watched.
"""

import os
import time
from pathlib import Path

from tests.cluster.two_sites import MxSenders, TwoSites, two_sites
from tests.cluster.world import BUILD
from tests.lab import drbd
from tests.lab.cluster import MAIL_NODES, NODES, WITNESS
from tests.lab.instruments import other

SECONDS = float(os.environ.get("HAMAIL_SECONDS", "30"))
LINK_CUT_S = min(SECONDS, 90)
LOOK_S = 1.0


def save_logs(pair: TwoSites, name: str) -> None:
    file = BUILD / "cluster-logs" / f"{name}.txt"
    pair.save_logs(file, mail=False)
    with file.open("a") as log:
        log.writelines(drbd.story(pair.nodes[node]) for node in MAIL_NODES)


def watch(pair: TwoSites, seconds: float) -> set[str]:
    """Ask the nodes in turn, and return those that a majority has missed. Print every change, with the host's load."""
    suspected, said, turns, silent_ms, end_s = set(), {}, 0, 0, time.monotonic() + seconds
    while time.monotonic() < end_s:
        time.sleep(LOOK_S)
        turns += 1
        if not (status := pair.status(name := NODES[turns % len(NODES)])):
            continue
        missed = [view["name"] for view in status["nodes"] if view["suspected"]]
        suspected.update(missed)
        silent_ms = max(silent_ms, *(view["silent_ms"] for view in status["nodes"]))
        now = (status["quorum"], status["coordinator"], missed, [alert["name"] for alert in status["alerts"]])
        if now != said.get(name):
            said[name] = now
            print(time.strftime("%T"), name, *now, "load", Path("/proc/loadavg").read_text().split()[0], flush=True)
    print(f"the longest silence in {turns} looks was {silent_ms} ms", flush=True)
    return suspected


def test_nothing_moves_on_a_bad_line_nor_when_only_the_link_between_the_sites_is_cut() -> None:
    with two_sites(round_trip_ms=80, loss_percent=1) as pair:
        pair.begin()
        active, epoch = pair.active, pair.epoch()
        senders = MxSenders(pair, "line@example.test", interval_s=5, wait_s=30)
        try:
            with senders.sending():
                suspected = watch(pair, SECONDS)
                print(f"{len(pair.writes)} mails acknowledged on the bad line", flush=True)
                pair.lab.partition(*MAIL_NODES)
                cut_ns = time.monotonic_ns()
                suspected |= watch(pair, LINK_CUT_S)
                pair.until_served(active)
                print(f"mail went on {(min(pair.acknowledged(active, cut_ns)) - cut_ns) / 1e9:.1f} s after the cut")
                copies = {copy["node"]: copy["current"] for copy in pair.group(WITNESS)["copies"]}
                pair.lab.heal()
                healed_s = time.monotonic()
                pair.until_whole()
                print(f"the copy was current {time.monotonic() - healed_s:.1f} s after the link had returned")
        finally:
            print(pair.story())
            save_logs(pair, "bad-line")
        assert not suspected and not pair.moves() and not pair.recorded("event.owner_alone") and not pair.failures()
        assert (pair.active, pair.epoch()) == (active, epoch)
        assert copies == {active: True, other(active): False}
        # Only a move shows that the copy really has the mail that it missed.
        pair.ctl(WITNESS, "switchover mail --yes --force", timeout_s=180)
        pair.patiently(lambda: not pair.lacks(other(active), [senders.mailbox]), "the copy has every mail")
        print(f"{len(pair.writes)} mails acknowledged, none lost")
