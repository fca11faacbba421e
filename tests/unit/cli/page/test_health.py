"""The health check for load balancers, with the real servers of the page and of hamaild."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec.structs import replace

from hamail.cli.page import health
from tests.steady import PATIENCE_S, wait_until
from tests.unit.cli.page.site import LOCKED, OPEN, PASSWORD, basic

WITH_PAGE = replace(LOCKED, health=True)
ALONE = replace(OPEN, health=True, page=False)


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(health, "QUERY_INTERVAL_MIN_S", 0)
    monkeypatch.setattr(health, "ANSWER_TIMEOUT_MS", PATIENCE_S * 1000)


def check(page, method="GET", path="/active/mail"):
    """Ask as HAProxy does, with HTTP/1.0 and no header. The answer must have no body."""
    with socket.create_connection(("127.0.0.1", page.port), PATIENCE_S) as link, link.makefile("rb") as answer:
        link.sendall(f"{method} {path} HTTP/1.0\r\n\r\n".encode())
        head, _, body = answer.read().partition(b"\r\n\r\n")
    assert not body
    return int(head.split()[1])


@pytest.mark.parametrize("settings", [WITH_PAGE, ALONE])
@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS"])
def test_only_the_node_that_serves_says_200(site, hamaild, backend, settings, method):
    page = site(settings)
    assert check(page, method) == 200
    assert {check(page, method, path) for path in ("/active/nope", "/active/", "/active/mail/../../status")} == {503}
    backend.node = "n2"
    assert check(page, method) == 503
    backend.node = "n1"
    assert check(page, method) == 200
    hamaild.close()
    assert check(page, method) == 503


def test_a_silent_hamaild_is_503(site, path, monkeypatch):
    monkeypatch.setattr(health, "ANSWER_TIMEOUT_MS", 50)
    with socket.create_server(str(path), family=socket.AF_UNIX):
        assert check(site(ALONE)) == 503


def test_nothing_else_is_opened(site, hamaild):
    assert site(LOCKED).get("/active/mail").status == 401
    page = site(WITH_PAGE)
    assert page.get("/active/mail", Host="balancer.example").status == 200
    assert "Set-Cookie" not in page.get("/active/mail").headers and check(page, "POST") == 405
    assert {page.get(path).status for path in ("/", "/?after=0", "/active", "/v1/active/mail")} == {401}
    assert page.get(Authorization=basic(PASSWORD)).status == 200
    alone = site(ALONE)
    assert {check(alone, path=path) for path in ("/", "/?after=0", "/v1/status")} == {404}
    assert site(replace(ALONE, health=False)).get().status == 503


def test_checks_share_a_query_but_never_one_that_began_before_them(site, hamaild, backend):
    page, real, calls, go_on = site(ALONE), backend.status, [], threading.Event()
    status_code, arrived = page.site._health.status_code, []
    page.site._health.status_code = lambda request: arrived.append(1) or status_code(request)

    def status():
        calls.append(found := real())
        go_on.wait(PATIENCE_S)
        return found

    backend.status = status
    with ThreadPoolExecutor(21) as pool:
        early = pool.submit(check, page)
        wait_until(lambda: calls)
        backend.node = "n2"
        late = [pool.submit(check, page) for _ in range(20)]
        wait_until(lambda: len(arrived) == 21)
        go_on.set()
        assert early.result() == 200 and {one.result() for one in late} == {503}
    assert len(calls) == 2
