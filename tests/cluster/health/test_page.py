"""The status page on real nodes, in a real browser on the lab's client."""

import json
from collections.abc import Iterator
from functools import partial

import pytest

from hamail.cli.page import status_html
from hamail.cli.views import moves
from hamail.core.model.base import Milestone
from hamail.core.model.state import Trigger
from tests import browser
from tests.cluster.world import PATIENT_DETECTION, World, spares
from tests.lab import status_page
from tests.lab.cluster import MAIL_NODES, NODES, WITNESS
from tests.lab.instruments import other

DETECTION = PATIENT_DETECTION
TYPED = "<img src=x onerror=alert(1)> & more"


@pytest.fixture
def tab(world: World) -> Iterator[browser.Browser]:
    with browser.started(partial(world.lab.enter, "client")) as tab:
        yield tab
    world.lab.restore()
    for name in NODES:
        world.ctl(name, "page disable")


def listening(world: World, node: str) -> list[str]:
    return [line.split()[3] for line in world.nodes[node].run("ss -Hltn sport = :7463").stdout.splitlines()]


def headline(world: World, node: str, active: str) -> str:
    """The first line of this node's status, once it shows the group on `active`."""
    world.until(lambda: (g := world.group(node)) and (g["phase"], g["owner"]) == ("active", active), 45, "it is active")
    return world.summary(node).headlines[0].text


def until_headline(world: World, tab: browser.Browser, node: str, active: str) -> None:
    world.until(lambda: headline(world, node, active) in tab.text("#headline"), 45, "the page shows the headline")


def check_sandbox(world: World, node: str) -> None:
    """By the kernel's word on the running process."""
    run, pid = world.nodes[node].run, world.main_pid(node, "hamail-page")
    assert run(f"ps -o user:20= -p {pid}").stdout.strip() == "hamail-page"
    assert "CapEff:\t0000000000000000" in run(f"cat /proc/{pid}/status").stdout
    assert run(f"ls /proc/{pid}/root/etc/hamail").stdout.split() == ["page.json"]
    assert run(f"readlink /proc/{pid}/ns/net").stdout != run("readlink /proc/1/ns/net").stdout
    as_page = "setpriv --reuid hamail-page --regid hamail-page --groups hamail hamailctl"
    for words in ("clear mail", "config show"):
        refused = run(f"{as_page} {words}", check=False)
        assert refused.returncode == 3 and "hamail-page" in refused.stderr


def test_a_failover_is_seen_live_from_the_witness(world: World, tab: browser.Browser) -> None:
    active, witness = world.active, world.nodes[WITNESS]
    assert not listening(world, WITNESS), "off until it is enabled"
    world.ctl(WITNESS, "page enable")
    assert listening(world, WITNESS) == ["127.0.0.1:7463"] and not world.main_pid(WITNESS, "hamail-page")
    tab.open(status_page.enable(world.lab, WITNESS))
    assert spares(world.group(WITNESS)) == [other(active)]
    until_headline(world, tab, WITNESS, active)
    assert world.lab.addresses.vip in tab.text("#groups")
    tab.until_shown("#readings", status_html.READING_TITLES["storage_free"])
    check_sandbox(world, WITNESS)
    assert witness.run("runuser -u nobody -- hamailctl status --nagios", check=False).returncode == 3
    tab.screen(browser.PHONE)
    tab.run("window.mark = document.querySelector('#moves details'); mark.firstChild.click(); mark.scrollIntoView()")
    place = tab.run("mark.getBoundingClientRect().top")

    world.lab.cut(active)
    until_headline(world, tab, WITNESS, other(active))
    assert world.holds(other(active))
    tab.until("!!document.querySelector('#headline .hero.warn') && !!document.querySelector('#readings .stale')")
    assert witness.run("hamailctl status --nagios", check=False).returncode == 1
    tab.until("document.querySelectorAll('#availability i.warn[title]').length > 0")
    assert tab.run("mark.isConnected && mark.open")
    assert tab.run("mark.getBoundingClientRect().top") == pytest.approx(place, abs=2)
    tab.run("document.querySelector('#moves summary').click()")
    fenced = moves.STAMP_DESCRIPTIONS[Milestone.FENCED].format(source=active)
    for words in (f"{active} → {other(active)}", Trigger.NODE_LOST, fenced):
        assert words in tab.text("#moves details")

    world.lab.on(active)
    world.wait_healthy(45)
    witness.run("systemctl stop hamaild")
    try:
        tab.until_shown("#failure", WITNESS)
        assert witness.run("hamailctl status --nagios", check=False).returncode == 3
    finally:
        witness.run("systemctl start hamaild")
    tab.until("document.body.className == 'live'")
    world.ctl(WITNESS, "page disable")
    tab.until("document.body.className == 'old' && !document.querySelector('#link').hidden")
    assert not listening(world, WITNESS) and not tab.complaints


@pytest.mark.debian(13)
@pytest.mark.xdist_group("status page on Debian 13")
def test_on_the_floating_address_it_follows_the_group_and_hinders_no_move(world: World, tab: browser.Browser) -> None:
    active, vip = world.active, world.lab.addresses.vip
    urls = {status_page.enable(world.lab, node, vip) for node in MAIL_NODES}
    tab.open(urls.pop())
    assert active in tab.text("#top small.end")
    pid = world.main_pid(active, "hamail-page")
    world.ctl(active, f"switchover mail --yes --force --reason {json.dumps(TYPED)}")
    assert world.nodes[active].run(f"grep -c /srv/mail /proc/{pid}/mountinfo", check=False).stdout == "0\n"
    tab.until_shown("#top small.end", other(active))
    tab.until_shown("#groups", TYPED)
    world.ctl(active, "status --html /run/status.html")
    assert headline(world, active, other(active)) in world.nodes[active].run("cat /run/status.html").stdout
