"""The page in Chromium. tests/cluster/health/test_page.py watches a real failover with it."""

import time

import pytest
from msgspec.structs import replace

from hamail.cli.page import frame_feed, status_html
from hamail.cli.page.frame_feed import FrameReader
from hamail.core.model.status import CopyView
from hamail.monitoring.status_summary import Level
from tests import browser
from tests.steady import reserve_port
from tests.unit.api.fake import ONE_MOVE, SCENES
from tests.unit.cli.page.site import HOSTILE, LOCKED, OPEN, PASSWORD, basic
from tests.unit.cli.status_samples import headline_of

pytestmark = [pytest.mark.slow, pytest.mark.needs("chromium")]

OPENED = "document.getElementById('move-103-mail')"
BACKGROUND = "getComputedStyle(document.body).backgroundColor"


@pytest.fixture(scope="module")
def tab():
    with browser.started() as tab:
        yield tab


def test_it_follows_the_cluster_and_says_when_it_cannot(tab, site, hamaild, backend, monkeypatch, screen):
    monkeypatch.setattr(frame_feed, "REFRESH_S", 0.3)
    backend.st = replace(backend.st, moves=tuple(replace(ONE_MOVE, id=100 + n, reason=HOSTILE * 3) for n in range(8)))
    settings, port = replace(LOCKED, urls=("https://admin.example.org/ops/hamail",)), reserve_port()
    server = site(settings, port=port)
    tab.screen(browser.PHONE)
    tab.open(f"http://me:{PASSWORD}@127.0.0.1:{port}/ops/hamail")
    assert headline_of(backend) in tab.text("#headline") and not tab.text("#link")
    tab.run(f"{OPENED}.firstChild.click(); {OPENED}.scrollIntoView({{block: 'center'}})")
    place = tab.run(f"{OPENED}.getBoundingClientRect().top")

    assert 429 in [server.get(Authorization=basic("guess")).status for _ in range(12)], "the open page must go on"
    SCENES["degraded"](backend)
    old = CopyView(resource="disk", node="n2", role="copy", current=False, since_ms=0, state="old", lag_bytes=3 << 20)
    backend.group_changes["copies"] = (old,)
    backend.advance(moves=(*backend.st.moves, replace(ONE_MOVE, id=200, reason=HOSTILE)))
    tab.until("!!document.getElementById('move-200-mail')")
    tab.until_shown("#alerts", "systemctl status hamaild")
    assert "3.0 MiB" in tab.text("#copies")
    assert tab.run(f"{OPENED}.getBoundingClientRect().top") == pytest.approx(place, abs=2)
    assert HOSTILE in tab.text("#move-103-mail") and not tab.run("window.broken || document.images.length")
    assert tab.run("document.documentElement.scrollWidth") <= browser.PHONE[0]
    assert tab.run("document.title").startswith(status_html.TITLES[Level.WARNING])
    light = tab.run(BACKGROUND)
    tab.screen(browser.PHONE, dark=True)
    assert tab.run(BACKGROUND) != light

    server.stop()
    tab.until("!document.getElementById('link').hidden && document.body.className == 'old'")
    screen(tab.text("#link"), replace={r"\d+ (s|min)\b": "AGE"})
    site(settings, port=port)
    tab.until("document.getElementById('link').hidden && document.body.className == 'live'")
    hamaild.close()
    tab.until_shown("#failure", "hamailctl status")
    assert tab.run("document.body.className") == "old" and tab.run(f"{OPENED}.open")
    assert not tab.complaints
    assert all(url.startswith("data:") or f"127.0.0.1:{port}/ops/hamail" in url for url in tab.requested)


def test_a_phone_has_one_line_for_each_node(tab, site, hamaild, backend):
    SCENES["degraded"](backend)
    tab.screen(browser.PHONE)
    tab.open(site(OPEN).url)
    heights = tab.run("[...document.querySelectorAll('#nodes .narrow p')].map(each => each.offsetHeight)")
    assert len(heights) == 3 and all(0 < height < 45 for height in heights) and not tab.text("#nodes table")
    tab.screen(browser.DESKTOP)
    assert tab.text("#nodes table") and not tab.text("#nodes .narrow")


def test_ages_go_on_between_two_updates(tab, site, hamaild, backend):
    backend.node_changes["n2"] = {"alive": False, "silent_ms": 3000}
    tab.open(site(OPEN).url)
    tab.until("/^([4-9]|\\d\\d) s$/.test(document.querySelector('#nodes [data-ms]').textContent)")


@pytest.mark.parametrize(("age_ms", "warning"), [(0, ""), (7_300_000, "2 h")])
def test_a_saved_page_says_when_it_is_old(tab, hamaild, backend, path, tmp_path, age_ms, warning):
    frame = FrameReader(path).read_frame()._replace(at_ms=round(time.time() * 1000) - age_ms)
    (tmp_path / "status.html").write_text(status_html.render_full_page(frame))
    tab.open((tmp_path / "status.html").as_uri())
    assert headline_of(backend) in tab.text("#headline")
    assert warning in tab.text("#link") and bool(tab.text("#link")) == bool(warning)
    assert not tab.complaints
