"""The status page in the lab: its screenshots for `make pictures`, and what it costs a node.

`python -m tests.lab.status_page [--minutes N]` measures size and CPU time with a full history and a real browser.
"""

import argparse
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import mean

from hamail.api.client import ControlClient
from hamail.core.model.api_requests import SwitchoverRequest
from hamail.core.model.state import MOVES_KEPT
from tests import browser
from tests.cluster.ask import SOCKET
from tests.lab import footprint, moves
from tests.lab.bench_groups import TRIVIAL_AGENT, TRIVIAL_GROUP
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.lab import Lab
from tests.steady import wait_until

PASSWORD = "only-for-the-lab"
PAGE, HAMAILD = ("hamail-page.service",), ("hamaild.service",)
RESTING_S = 40  # until the page has stopped asking hamaild


def enable(lab: Lab, node: str, address: str = "") -> str:
    """Returns the URL for a browser on the client."""
    address = address or lab.addresses.v4(node)
    lab.nodes[node].run(f"hamailctl page enable --listen {address} --password-file /dev/stdin", input=PASSWORD)
    return f"http://admin:{PASSWORD}@{address}:7463/"


def pictures(lab: Lab, folder: Path, say: Callable[[str], None]) -> None:
    """Of a healthy lab in which a failover has happened: on a desktop, and on a phone while the spare is off."""
    active = lab.wait_healthy()
    with browser.started(partial(lab.enter, "client")) as tab:
        tab.open(enable(lab, WITNESS))
        tab.until_shown("#headline", "could take over")
        tab.until_shown("#readings", "Free mail storage")
        tab.run("[...document.querySelectorAll('summary')].find(each => /node lost/.test(each.innerText)).click()")
        (folder / "page-desktop.png").write_bytes(tab.screenshot())
        lab.cut(other(active))
        tab.screen(browser.PHONE, dark=True)
        tab.until_shown("#alerts", "Next:")
        (folder / "page-phone.png").write_bytes(tab.screenshot(whole=False))
    lab.on(other(active))
    lab.wait_healthy()
    say("pictures: docs/pictures/page-desktop.png, page-phone.png")


def fill_history(lab: Lab) -> None:
    """With quick moves of a second group; the newest ones, which the page shows, are of mail."""
    active = lab.wait_healthy()
    agent = "/usr/lib/ocf/resource.d/lab/trivial"
    for node in MAIL_NODES:
        lab.nodes[node].run(f"mkdir -p $(dirname {agent}); cat >{agent}; chmod 755 {agent}", input=TRIVIAL_AGENT)
    source = lab.cluster_toml() + TRIVIAL_GROUP.format(name="extra", first=active, second=other(active))
    lab.nodes[active].run("cat >/run/more.toml; hamailctl config apply /run/more.toml --yes", input=source)
    client = ControlClient(f"/proc/{lab.nodes[active].init()}/root/{SOCKET}")
    for _ in range(MOVES_KEPT):
        wait_until(lambda: [group.phase for group in client.status().groups] == ["active"] * 2)
        client.send_order(SwitchoverRequest(group="extra", force=True))
    for _ in range(15):
        moves.switchover(lab, active, other(active))
        active = other(active)


def measure(lab: Lab, minutes: int) -> None:
    """Minutes with and without a watcher take turns, so that a change in the machine's load hits both."""
    node, url = lab.nodes[WITNESS], enable(lab, WITNESS)
    print("saved file, bytes:", lab.run(WITNESS, "hamailctl status --html - | wc -c").stdout.strip())
    page, watched, alone = [], [], []
    with browser.started(partial(lab.enter, "client")) as tab:
        for _ in range(minutes):
            tab.open(url)
            size = tab.run("performance.getEntriesByType('navigation')[0].decodedBodySize")
            time.sleep(5)
            before = footprint.usage(node, PAGE), footprint.usage(node, HAMAILD)
            time.sleep(60)
            page.append(footprint.cpu_s_per_min(before[0], footprint.usage(node, PAGE)))
            watched.append(footprint.cpu_s_per_min(before[1], footprint.usage(node, HAMAILD)))
            assert tab.run("document.body.className") == "live"
            print(f"page: {size} bytes, {before[0].cpu_s:.2f} CPU s to start, {footprint.pss_mb(node, PAGE):.0f} MB")
            tab.call("Page.navigate", url="about:blank")
            time.sleep(RESTING_S)
            resting = footprint.usage(node, HAMAILD)
            time.sleep(60)
            alone.append(footprint.cpu_s_per_min(resting, footprint.usage(node, HAMAILD)))
            assert lab.run(WITNESS, "systemctl show -P ActiveState hamail-page").stdout == "inactive\n"
    for name, values in (("the page", page), ("hamaild, watched", watched), ("hamaild, alone", alone)):
        print(f"CPU s a minute, {name}: {mean(values):.3f} ({', '.join(f'{value:.3f}' for value in values)})")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.status_page", description=__doc__)
    parser.add_argument("--minutes", type=int, default=3, help="with a watcher (default: %(default)s)")
    minutes, lab = parser.parse_args().minutes, Lab(os.environ.get("HAMAIL_LAB", "page"), print)
    try:
        lab.up(detection="3s")
        fill_history(lab)
        measure(lab, minutes)
    finally:
        lab.down()


if __name__ == "__main__":
    main()
