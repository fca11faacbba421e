"""The status page on real nodes, in a real browser on the lab's client."""

import json
from collections.abc import Iterator
from functools import partial

import pytest

from tests import browser
from tests.cluster.world import World
from tests.lab import status_page
from tests.lab.cluster import MAIL_NODES, NODES, WITNESS
from tests.lab.instruments import other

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


def check_sandbox(world: World, node: str) -> None:
    """By the kernel's word on the running process."""
    run, pid = world.nodes[node].run, world.main_pid(node, "hamail-page")
    assert run(f"ps -o user:20= -p {pid}").stdout.strip() == "hamail-page"
    assert "CapEff:\t0000000000000000" in run(f"cat /proc/{pid}/status").stdout
    assert run(f"ls /proc/{pid}/root/etc/hamail").stdout.split() == ["page.json"]
    assert run(f"readlink /proc/{pid}/ns/net").stdout != run("readlink /proc/1/ns/net").stdout
    as_page = "setpriv --reuid hamail-page --regid hamail-page --groups hamail hamailctl"
    for words in ("clear mail", "config show"):
        assert "may only read the status" in run(f"{as_page} {words}", check=False).stderr


def test_a_failover_is_seen_live_from_the_witness(world: World, tab: browser.Browser) -> None:
    active, witness = world.active, world.nodes[WITNESS]
    assert not listening(world, WITNESS), "off until it is enabled"
    world.ctl(WITNESS, "page enable")
    assert listening(world, WITNESS) == ["127.0.0.1:7463"] and not world.main_pid(WITNESS, "hamail-page")
    tab.open(status_page.enable(world.lab, WITNESS))
    assert f"mail is active on {active}; {other(active)} could take over" in tab.text("#headline")
    assert world.lab.addresses.vip in tab.text("#groups")
    tab.until_shown("#readings", "Free mail storage")
    check_sandbox(world, WITNESS)
    tab.screen(browser.PHONE)
    tab.run("window.mark = document.querySelector('#moves details'); mark.firstChild.click(); mark.scrollIntoView()")
    place = tab.run("mark.getBoundingClientRect().top")

    world.lab.cut(active)
    tab.until_shown("#headline", f"mail is active on {other(active)}")
    assert world.holds(other(active))
    tab.until_shown("#availability", "unplanned\n")
    assert tab.run("mark.isConnected && mark.open")
    assert tab.run("mark.getBoundingClientRect().top") == pytest.approx(place, abs=2)
    tab.run("document.querySelector('#moves summary').click()")
    for words in (f"{active} → {other(active)}", "node lost", f"{active} was silent", f"{active} fenced"):
        assert words in tab.text("#moves details")

    world.lab.on(active)
    world.wait_healthy(45)
    witness.run("systemctl stop hamaild")
    try:
        tab.until_shown("#failure", f"hamaild on {WITNESS} does not answer")
    finally:
        witness.run("systemctl start hamaild")
    tab.until("document.body.className == 'live'")
    world.ctl(WITNESS, "page disable")
    tab.until_shown("#link", "Not live")
    assert not listening(world, WITNESS) and not tab.complaints


def test_on_the_floating_address_it_follows_the_group_and_hinders_no_move(world: World, tab: browser.Browser) -> None:
    active, vip = world.active, world.lab.addresses.vip
    urls = {status_page.enable(world.lab, node, vip) for node in MAIL_NODES}
    tab.open(urls.pop())
    assert f"as seen by {active}" in tab.text("#top")
    pid = world.main_pid(active, "hamail-page")
    world.ctl(active, f"switchover mail --yes --force --reason {json.dumps(TYPED)}")
    assert world.nodes[active].run(f"grep -c /srv/mail /proc/{pid}/mountinfo", check=False).stdout == "0\n"
    tab.until_shown("#top", f"as seen by {other(active)}")
    tab.until_shown("#groups", TYPED)
    world.ctl(active, "status --html /run/status.html")
    assert f"mail is active on {other(active)}" in world.nodes[active].run("cat /run/status.html").stdout
