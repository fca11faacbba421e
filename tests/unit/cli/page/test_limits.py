"""What hamaild allows the page's user, should that process be taken over."""

import asyncio
import pwd
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from hamail.api import http_server
from hamail.api.client import ControlClient, RequestRefused, SurelyNotDone
from hamail.api.server import access_control
from hamail.core.model.api_requests import ClearRequest
from hamail.core.model.status import StatusChange
from tests.steady import PATIENCE_S, SteadyClock, wait_until
from tests.unit.api.fake import serving


@pytest.fixture
def as_page(backend, path, monkeypatch):
    """As in a cluster in which the page's user is created only after hamaild has started."""
    monkeypatch.setattr(access_control, "PAGE_USER", "no-such-user")
    monkeypatch.setattr(
        access_control, "peer_credentials", lambda _: SimpleNamespace(uid=pwd.getpwnam("nobody").pw_uid)
    )
    with serving(backend, path):
        assert ControlClient(path).config()
        monkeypatch.setattr(access_control, "PAGE_USER", "nobody")
        yield ControlClient(path)


def test_it_can_read_the_status_and_nothing_else(as_page, backend, screen):
    assert as_page.status().cluster == as_page.recent_history().state.spec.name and as_page.history().moves
    others = (as_page.reports, as_page.config, lambda: as_page.check_config(""))
    for call in (*others, lambda: as_page.send_order(ClearRequest(group="mail"))):
        with pytest.raises(RequestRefused) as refused:
            call()
        screen(refused.value)
    assert not backend.submitted


def test_it_cannot_take_all_connections(as_page, path):
    with ExitStack() as stack:
        held = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(access_control.CONNECTIONS_MAX + 1)]
        for each in held:
            each.settimeout(PATIENCE_S)
            each.connect(str(path))
        assert held[-1].recv(1) == b""
        held[0].sendall(b"GET /v1/status HTTP/1.0\r\n\r\n")
        assert held[0].recv(12) == b"HTTP/1.1 200"


def test_who_waits_for_a_change_does_not_delay_a_restart(hamaild, path, screen):
    client = ControlClient(path)
    mark = client.get("changes?wait_ms=30000", StatusChange).mark
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(client.get, f"changes?seen={mark}&wait_ms=30000", StatusChange)
        wait_until(lambda: hamaild.changes._waiting)
        hamaild.look()  # nothing has changed
        hamaild.close()
        with pytest.raises(SurelyNotDone) as refused:
            waiting.result()
        screen(refused.value)


async def test_large_answers_come_no_faster_than_its_allowance(monkeypatch):
    monkeypatch.setattr(access_control, "BURST_S", 0.05)
    clock, limits = SteadyClock(monkeypatch), access_control.StatusPageLimits()
    request = type("Request", (), {"method": "GET", "path": "/v1/history"})
    size, times = 10_000, []

    async def handler(_):
        times.append(clock.monotonic())
        return http_server.Response(body=bytes(size))

    await asyncio.gather(*(limits.answer(request, handler) for _ in range(4)))
    each_s = (size + access_control.REQUEST_BYTES) / access_control.BYTES_PER_S
    assert times[-1] - times[0] == pytest.approx(3 * each_s - 0.05, abs=0.01)
