"""The control API over a real unix socket, with the kernel's word on who connects."""

import contextlib
import http.client
import json
import os
import socket
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

from hamail.api import client as api_client
from hamail.api.messages import BODY_BYTES_MAX, WAIT_MS_MAX, MoveCheck, MoveCheckRequest
from hamail.api.server import server as server_server
from hamail.api.server.backend_interface import NotProposed
from hamail.api.server.command_handlers import OrderSubmitter
from hamail.core.model import log_commands as c
from hamail.core.model.api_requests import (
    ApplyConfigRequest,
    ClearRequest,
    FenceConfirmRequest,
    FenceRequest,
    StandbyRequest,
    SwitchoverRequest,
)
from hamail.core.model.state import Event, Phase
from hamail.monitoring import metrics
from tests.screens import mentions
from tests.steady import PATIENCE_S, wait_until
from tests.unit.api.fake import ONE_MOVE, serving
from tests.unit.api.server_kit import backend, client, path

__all__ = ["backend", "client", "path"]  # The tests use these fixtures.

HAMAIL_GID = 64_123  # stands for the group hamail
NOBODY = 65_534


def raw(path: Path, method: str, url: str, body: bytes | None = None, headers=None):
    connection = http.client.HTTPConnection("localhost", timeout=PATIENCE_S)
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect(str(path))
    connection.request(method, url, body=body, headers=headers or {})
    response = connection.getresponse()
    answer = response.read()
    connection.close()
    return response.status, answer


# --- looking ----------------------------------------------------------------------------------------------------------


def test_status_and_state_arrive_typed(client, backend):
    assert client.status() == backend.status()
    assert client.state() == backend.state()
    assert client.timings().timings == backend.timings()
    assert client.config().config.revision == 3
    assert client.why("mail").causes == backend.why("mail")


def test_history_lists_moves_and_finds_one(client):
    assert client.history().moves == (ONE_MOVE,)
    assert client.move(17).move == ONE_MOVE
    with pytest.raises(api_client.RequestRefused, match=r"\b99\b"):
        client.move(99)


def test_events_after_an_index(client):
    page = client.events(after=16)
    assert [event.index for event in page.events] == [18, 20]
    assert (page.next, page.complete) == (20, True)


def test_events_say_when_older_ones_are_gone(client, backend):
    many = tuple(Event(index=i, at_ms=0, kind="x", sentence="s") for i in range(500, 1500))
    backend.st = msgspec.structs.replace(backend.st, events=many, applied=1499)
    assert not client.events(after=10).complete
    assert client.events(after=500).complete


def test_long_poll_returns_with_the_event_and_not_before(client, backend):
    waits, wait_applied = [], backend.wait_applied
    backend.wait_applied = lambda after, timeout_ms: waits.append(after) or wait_applied(after, timeout_ms)
    with ThreadPoolExecutor() as threads:
        page = threads.submit(client.events, after=20, wait_ms=WAIT_MS_MAX)
        wait_until(lambda: waits)
        assert not page.done()
        client.send_order(ClearRequest(group="mail", reason="tested"))
    assert [event.sentence for event in page.result().events] == ["failures forgotten"]
    assert waits == [20], "it waited on after the event"


def test_long_poll_without_event_ends_in_time(client, backend):
    waits, wait_applied = [], backend.wait_applied
    backend.wait_applied = lambda after, timeout_ms: waits.append(timeout_ms) or wait_applied(after, timeout_ms)
    begun = time.monotonic()
    assert client.events(after=20, wait_ms=150).events == ()
    assert time.monotonic() - begun > 0.14 and sum(waits) <= 150


def test_backend_that_ends_does_not_make_the_server_spin(client, backend):
    calls = []

    async def at_once(after, timeout_ms):
        calls.append(after)
        return backend.st.applied

    backend.wait_applied = at_once
    waiter = threading.Thread(target=lambda: client.events(after=20, wait_ms=400))
    waiter.start()
    time.sleep(0.1)
    assert client.status().node == "n1"
    waiter.join(PATIENCE_S)
    assert len(calls) < 15


def test_too_many_long_polls_are_turned_away(backend, path, monkeypatch):
    monkeypatch.setattr("hamail.api.server.query_handlers.WAITERS_MAX", 1)
    with serving(backend, path):
        client = api_client.ControlClient(path)
        first = threading.Thread(target=lambda: client.events(after=20, wait_ms=WAIT_MS_MAX))
        first.start()
        wait_until(lambda: backend.changed)
        with pytest.raises(api_client.SurelyNotDone, match=r"^1 "):
            client.events(after=20, wait_ms=1000)
        client.send_order(ClearRequest(group="mail"))
        first.join(PATIENCE_S)


def test_active_is_for_load_balancers(client, backend, path):
    assert raw(path, "GET", "/v1/active/mail")[0] == 200
    backend.node = "n2"
    status, body = raw(path, "GET", "/v1/active/mail")
    assert status == 503 and json.loads(body)["owner"] == "n1"
    backend.node = "n1"
    backend.group_changes = {"phase": Phase.STARTING}
    assert raw(path, "GET", "/v1/active/mail")[0] == 503
    for changes in ({"lease_ms": 0}, {"denied": True}, {"resources": {"postfix": "failed", "vip": "up"}}):
        backend.group_changes = changes
        assert raw(path, "GET", "/v1/active/mail")[0] == 503
    backend.group_changes = {"resources": {"postfix": "degraded", "webmail": "failed"}, "optional": ("webmail",)}
    assert raw(path, "GET", "/v1/active/mail")[0] == 200


def test_metrics_are_prometheus_text(client, backend):
    text = client.metrics()
    assert text.splitlines()[2] == "hamail_up 1"
    assert 'hamail_group_owner{cluster="mail-pair",group="mail",node="n1"} 1' in text
    assert 'hamail_group_owner{cluster="mail-pair",group="mail",node="n2"} 0' in text
    assert 'hamail_nodes{cluster="mail-pair",node="n3",status="alive",type="witness"} 1' in text
    assert 'hamail_fence_device_ready{cluster="mail-pair",node="n2",device="ipmi"} 1' in text
    names = [line.split()[2] for line in text.splitlines() if line.startswith("# TYPE")]
    assert len(names) == len(set(names)) and all(name.startswith("hamail_") for name in names)
    for line in text.splitlines():
        assert line.startswith("#") or float(line.rsplit(" ", 1)[1]) >= 0


def test_metrics_escape_labels(backend):
    backend.status_changes = {"version": 'a"b\\c\nd'}
    assert r'version="a\"b\\c\nd"' in metrics.render(backend.status())


# --- acting -----------------------------------------------------------------------------------------------------------


def test_move_is_proposed_with_actor_reason_epoch_and_chosen_target(client, backend):
    done = client.send_order(SwitchoverRequest(group="mail", reason="kernel update", request="req-0001"))
    command = backend.submitted[0]
    assert (command.group, command.target, command.expected_epoch) == ("mail", "n2", 18)
    assert (command.request, command.reason) == ("req-0001", "kernel update")
    assert command.actor == "root"
    assert done.request == "req-0001" and done.move == done.index == 21 and not done.repeated


def test_same_request_again_is_answered_and_not_repeated(client, backend):
    first = client.send_order(SwitchoverRequest(group="mail", request="req-0001"))
    backend.refusals = {"n2": ("must not be asked again",)}
    again = client.send_order(SwitchoverRequest(group="mail", request="req-0001"))
    assert (again.index, again.move, again.repeated) == (first.index, first.move, True)
    assert len(backend.submitted) == 1


def test_refusal_of_apply_is_the_same_for_a_retry(client, backend):
    backend.fate = [c.Outcome(index=21, accepted=False, reasons=("the group has moved on",))]
    for _ in range(2):
        with pytest.raises(api_client.RequestRefused) as caught:
            client.send_order(SwitchoverRequest(group="mail", request="req-0001"))
        assert caught.value.reasons == ("the group has moved on",)
    assert len(backend.submitted) == 1


def test_unknown_outcome_carries_the_id_and_the_retry_proposes_the_very_same_command(client, backend):
    backend.fate = [c.UnknownOutcome(why="no coordinator answered within 5 s")]
    with pytest.raises(api_client.OutcomeUnknown) as caught:
        client.send_order(SwitchoverRequest(group="mail", request="req-0001"))
    assert caught.value.request == "req-0001"
    backend.refusals = {"n2": ("a preflight now would refuse",)}
    backend.now += 77
    assert client.send_order(SwitchoverRequest(group="mail", request="req-0001")).index == 21
    assert backend.submitted[0] == backend.submitted[1]


def test_order_that_took_effect_unseen_is_answered_on_retry(client, backend):
    backend.fate = [c.UnknownOutcome(why="applied: but the answer was lost")]
    with pytest.raises(api_client.OutcomeUnknown):
        client.send_order(ClearRequest(group="mail", request="req-0001"))
    done = client.send_order(ClearRequest(group="mail", request="req-0001"))
    assert (done.index, done.repeated) == (21, True)


def test_not_proposed_is_surely_not_done_only_the_first_time(client, backend):
    backend.fate = [NotProposed("no coordinator"), c.UnknownOutcome(why="lost"), NotProposed("no coordinator")]
    with pytest.raises(api_client.SurelyNotDone):
        client.send_order(ClearRequest(group="mail", request="req-0001"))
    for _ in range(2):
        with pytest.raises(api_client.OutcomeUnknown):
            client.send_order(ClearRequest(group="mail", request="req-0002"))


def test_crash_in_submit_is_an_unknown_outcome(client, backend):
    backend.fate = [RuntimeError("boom")]
    with pytest.raises(api_client.OutcomeUnknown, match="RuntimeError: boom"):
        client.send_order(ClearRequest(group="mail", request="req-0001"))


def test_concurrent_retry_joins_the_running_order(client, backend, monkeypatch):
    arrived, carry_out = [], OrderSubmitter.carry_out
    monkeypatch.setattr(OrderSubmitter, "carry_out", lambda *given: arrived.append(given) or carry_out(*given))
    backend.hold_orders = True
    answers = []
    threads = [
        threading.Thread(
            target=lambda: answers.append(client.send_order(ClearRequest(group="mail", request="req-0001")))
        )
        for _ in range(3)
    ]
    for thread in threads:
        thread.start()
    wait_until(lambda: len(arrived) == 3)
    backend.hold_orders = False
    for thread in threads:
        thread.join(PATIENCE_S)
    assert [answer.index for answer in answers] == [21, 21, 21] and len(backend.submitted) == 1


def test_order_outlives_an_impatient_client(client, backend, path, monkeypatch):
    backend.hold_orders = True
    read = http.client.HTTPConnection.getresponse
    monkeypatch.setattr(
        http.client.HTTPConnection, "getresponse", lambda self: wait_until(lambda: backend.submitted) and read(self)
    )
    with pytest.raises(api_client.OutcomeUnknown, match=r"\b0\.1 s"):
        api_client.ControlClient(path, timeout_ms=100).send_order(ClearRequest(group="mail", request="req-0001"))
    backend.hold_orders = False
    assert client.send_order(ClearRequest(group="mail", request="req-0001")).index == 21
    assert len(backend.submitted) == 1


def test_slow_order_is_unknown_and_a_retry_joins_it(backend, path, monkeypatch):
    monkeypatch.setattr(server_server, "OrderSubmitter", lambda b: OrderSubmitter(b, submit_timeout_ms=100))
    backend.hold_orders = True
    with serving(backend, path):
        client = api_client.ControlClient(path)
        for _ in range(2):
            with pytest.raises(api_client.OutcomeUnknown, match=r"\b0\.1 s"):
                client.send_order(ClearRequest(group="mail", request="req-0001"))
        backend.hold_orders = False
        wait_until(lambda: backend.st.applied == 21)
        assert client.send_order(ClearRequest(group="mail", request="req-0001")).index == 21
    assert len(backend.submitted) == 1


def test_id_used_for_something_else_is_refused(client):
    client.send_order(ClearRequest(group="mail", request="req-0001"))
    with pytest.raises(api_client.InvalidRequest, match="req-0001"):
        client.send_order(FenceRequest(node="n2", request="req-0001"))
    with pytest.raises(api_client.InvalidRequest, match="req-0001"):
        client.send_order(ClearRequest(group="mail", reason="other words", request="req-0001"))


def test_without_quorum_nothing_is_proposed(client, backend, screen):
    backend.quorum = False
    with pytest.raises(api_client.SurelyNotDone) as caught:
        client.send_order(SwitchoverRequest(group="mail"))
    assert backend.submitted == []
    screen(caught.value)


def test_preflight_reasons_are_a_refusal(client, backend):
    backend.refusals = {"n2": ("n2 is on standby", "its fence device is not ready")}
    with pytest.raises(api_client.RequestRefused) as caught:
        client.send_order(SwitchoverRequest(group="mail"))
    assert caught.value.reasons == backend.refusals["n2"]
    check = client.post("moves/check", MoveCheckRequest(group="mail", to="n2"), MoveCheck)
    assert (check.source, check.target, check.reasons) == ("n1", "n2", backend.refusals["n2"])
    assert backend.submitted == []


def test_standby_with_nowhere_to_go_needs_force(client, backend):
    backend.refusals = {"n2": ("n2 is not ready",)}
    with pytest.raises(api_client.RequestRefused) as caught:
        client.send_order(StandbyRequest(node="n1", standby=True))
    assert caught.value.reasons == ("mail: n2 is not ready",)
    client.send_order(StandbyRequest(node="n1", standby=True, force=True))
    assert backend.submitted[0].standby
    client.send_order(StandbyRequest(node="n1", standby=False))


def test_fence_confirm_needs_the_name_twice_and_a_silent_node(client, backend):
    with pytest.raises(api_client.InvalidRequest, match=r"'n1'.*'n2'"):
        client.send_order(FenceConfirmRequest(node="n2", typed="n1"))
    with pytest.raises(api_client.RequestRefused) as caught:
        client.send_order(FenceConfirmRequest(node="n2", typed="n2"))
    assert [cause.code for cause in caught.value.causes] == ["order.node_heard"] and "37 ms" in caught.value.reasons[0]
    backend.node_changes = {"n2": {"alive": False, "silent_ms": 60_000}}
    client.send_order(FenceConfirmRequest(node="n2", typed="n2", reason="power cable pulled"))
    assert isinstance(backend.submitted[0], c.FenceConfirmed)


def test_fence_needs_a_device(client):
    with pytest.raises(api_client.RequestRefused) as caught:
        client.send_order(FenceRequest(node="n3"))
    assert [cause.code for cause in caught.value.causes] == ["order.no_device"] and "n3" in caught.value.reasons[0]


def test_config_is_checked_and_applied_against_the_seen_revision(client, backend):
    assert client.check_config("x = 1\n").changes == backend.changes
    with pytest.raises(api_client.RequestRefused) as caught:
        client.send_order(ApplyConfigRequest(source="x = 1\n", expected_revision=2))
    assert [cause.code for cause in caught.value.causes] == ["order.other_revision"]
    assert client.send_order(ApplyConfigRequest(source="x = 1\n", expected_revision=3)).revision == 4
    backend.problems = ("nodes.n1.address: '1.2.3' is not an address",)
    with pytest.raises(api_client.RequestRefused) as caught:
        client.send_order(ApplyConfigRequest(source="y = 1\n"))
    assert caught.value.reasons == backend.problems


# --- bad input --------------------------------------------------------------------------------------------------------

BAD = [
    ("POST", "/v1/moves", b"{", 400, ("/v1/moves",)),
    ("POST", "/v1/moves", b"\xff\xfe", 400, ("/v1/moves",)),
    ("POST", "/v1/moves", b'{"a":' * 100_000, 400, ("/v1/moves",)),
    ("POST", "/v1/moves", b'{"group": 3}', 400, ("`str`", "`int`", "`$.group`")),
    ("POST", "/v1/moves", b'{"grup": "mail"}', 400, ("`grup`",)),
    ("POST", "/v1/moves", b"{}", 400, ("`group`",)),
    ("POST", "/v1/moves", b'{"group": "nope"}', 404, ("'nope'",)),
    ("POST", "/v1/moves", b'{"group": "mail", "to": "n9"}', 404, ("'n9'", "n1", "n2", "n3")),
    ("POST", "/v1/moves", b'{"group": "mail", "request": "short"}', 400, ("'short'",)),
    ("POST", "/v1/clear", b'{"group": "mail", "reason": "a\\nb"}', 400, ("2", "U+000A")),
    ("POST", "/v1/clear", b'{"group": "mail", "reason": "' + b"x" * 501 + b'"}', 400, ("501",)),
    ("POST", "/v1/standby", b'{"node": "n3", "standby": true}', 409, ("n3",)),
    ("POST", "/v1/maintenance", b'{"on": "yes"}', 400, ("`bool`", "`str`", "`$.on`")),
    ("POST", "/v1/status", b"", 405, ("/v1/status",)),
    ("GET", "/v2/status", None, 404, ("/v1",)),
    ("GET", "/v1/status?x=1", None, 400, ("'x'",)),
    ("GET", "/v1/events?after=-1", None, 400, ("'-1'",)),
    ("GET", "/v1/events?wait_ms=99999", None, 400, ("wait_ms", "99999", "30000")),
    ("GET", "/v1/history/abc", None, 400, ()),
    ("GET", "/v1/history/" + "9" * 5000, None, 400, ()),
    ("GET", "/v1/why/nope", None, 404, ("'nope'",)),
    ("GET", "/v1/active/nope", None, 404, ("'nope'",)),
    ("POST", "/v1/config", b"x" * (BODY_BYTES_MAX + 1), 413, ("1048576",)),
]


@pytest.mark.parametrize(
    ("method", "url", "body", "status", "named"),
    BAD,
    ids=[f"{url[:30]} {(body or b'')[:30]}" for _, url, body, _, _ in BAD],
)
def test_bad_input_names_place_and_reason(client, backend, path, method, url, body, status, named, screen):
    got, answer = raw(path, method, url, body)
    problem = json.loads(answer)
    assert (got, sorted(problem)) == (status, ["causes", "code", "error", "reasons", "request", "schema"])
    assert mentions(problem["error"], *named)
    screen(f"{problem['code']}: {problem['error']}")
    assert backend.submitted == []


def test_a_request_id_that_is_no_text_is_refused(client, path, screen):
    """Headers may be any bytes; an answer that repeats them must still be JSON."""
    status, answer = raw(path, "POST", "/v1/clear", b'{"group":"mail"}', {"X-Request-Id": b"req-\xff\xfe00"})
    assert status == 400
    screen(json.loads(answer)["error"])


def test_request_id_may_come_in_the_header_but_not_differ(client, backend, path):
    body = b'{"group": "mail"}'
    assert raw(path, "POST", "/v1/clear", body, {"X-Request-Id": "req-0009"})[0] == 200
    assert backend.submitted[0].request == "req-0009"
    body = b'{"group": "mail", "request": "req-0010"}'
    status, answer = raw(path, "POST", "/v1/clear", body, {"X-Request-Id": "req-0011"})
    assert status == 400 and "X-Request-Id" in json.loads(answer)["error"] and len(backend.submitted) == 1


def test_garbage_and_half_requests_do_not_hurt(client, path):
    for junk in (
        b"\x16\x03\x01\x02\x00" * 50,
        b"GET /v1/status HTTP/1.1\r\nContent-Length: 9\r\n\r\nx",
        b"GET " + b"a" * 99_999,
    ):
        with socket.socket(socket.AF_UNIX) as sock:
            sock.connect(str(path))
            with contextlib.suppress(ConnectionError):  # it may hang up before the end
                sock.sendall(junk)
    assert client.status().node == "n1"


def test_surplus_connections_are_told_so(backend, path, monkeypatch, screen):
    monkeypatch.setattr(server_server, "CONNECTIONS_MAX", 2)
    monkeypatch.setattr(server_server, "EXTRA_ROOT_CONNECTIONS", 0)
    monkeypatch.setattr(server_server, "BUSY_WAIT_S", PATIENCE_S)
    with serving(backend, path) as control:
        server = control["server"]
        held = [socket.socket(socket.AF_UNIX) for _ in range(2)]
        for sock in held:
            sock.connect(str(path))
        wait_until(lambda: len(server._connections) == 2)
        with pytest.raises(api_client.SurelyNotDone) as caught:
            api_client.ControlClient(path).send_order(ClearRequest(group="mail"))
        for sock in held:
            sock.close()
        wait_until(lambda: not server._connections)
        assert api_client.ControlClient(path).status().node == "n1"
    assert backend.submitted == []
    screen(caught.value)


# --- who may ----------------------------------------------------------------------------------------------------------


def as_user(uid: int, gid: int, groups: list[int], call) -> str:
    """Run `call` in a child that is somebody else; its result, or its error, as text."""
    read_end, write_end = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.setgroups(groups)
            os.setgid(gid)
            os.setuid(uid)
            text = str(call())
        except api_client.ControlError as error:
            text = f"{type(error).__name__}: {error} {' '.join(error.reasons)}"
        except BaseException:
            text = traceback.format_exc()
        os.write(write_end, text.encode())
        sys.stdout.flush()
        os._exit(0)
    os.close(write_end)
    with os.fdopen(read_end) as pipe:
        text = pipe.read()
    os.waitpid(child, 0)
    return text


@pytest.fixture
def open_socket(backend, monkeypatch):
    """A socket that everybody can connect to, so that the server itself must decide."""
    monkeypatch.setattr(server_server, "SOCKET_MODE", 0o666)
    directory = Path(f"/run/hamail-test-{os.getpid()}")
    directory.mkdir(mode=0o755)
    try:
        with serving(backend, directory / "c.sock", HAMAIL_GID):
            yield directory / "c.sock"
    finally:
        directory.rmdir()


@pytest.mark.root
def test_members_of_the_group_may_look_but_not_act(open_socket, backend, screen):
    client = api_client.ControlClient(open_socket)
    assert as_user(NOBODY, NOBODY, [HAMAIL_GID], lambda: client.status().node) == "n1"
    assert as_user(NOBODY, HAMAIL_GID, [], lambda: client.preflight("switchover", "mail", examine=False).target) == "n2"
    said = as_user(NOBODY, NOBODY, [7, HAMAIL_GID], lambda: client.send_order(SwitchoverRequest(group="mail")))
    assert said.startswith("RequestRefused: ") and "nobody" in said
    screen(said)
    assert backend.submitted == []


@pytest.mark.root
def test_others_may_not_even_look(open_socket, screen):
    client = api_client.ControlClient(open_socket)
    said = as_user(NOBODY, NOBODY, [1, 2, 3], client.status)
    assert said.startswith("RequestRefused: ") and "nobody" in said
    screen(said)


@pytest.mark.root
def test_socket_is_closed_to_others_by_its_mode(backend, path):
    with serving(backend, path, HAMAIL_GID):
        info = path.stat()
        assert (info.st_mode & 0o7777, info.st_gid) == (0o660, HAMAIL_GID)
    assert not path.exists()


def test_socket_is_closed_to_others_before_it_has_its_group(path, monkeypatch):
    modes = []
    monkeypatch.setattr(os, "chown", lambda place, *_: modes.append(Path(place).stat().st_mode & 0o077))
    server_server.listen(path, HAMAIL_GID).close()
    assert modes == [0]


@pytest.mark.root
def test_no_permission_is_a_refusal_with_advice(backend, screen):
    directory = Path(f"/run/hamail-test-{os.getpid()}")
    directory.mkdir(mode=0o755)
    try:
        with serving(backend, directory / "c.sock", HAMAIL_GID):
            client = api_client.ControlClient(directory / "c.sock")
            said = as_user(NOBODY, NOBODY, [], client.status)
        assert said.startswith("RequestRefused: ") and "hamail" in said
        screen(said, replace={r"hamail-test-\d+": "hamail-test"})
    finally:
        directory.rmdir()


def test_a_fence_that_would_end_the_majority_is_refused(client, backend):
    backend.node_changes = {"n3": {"alive": False, "suspected": True, "silent_ms": 60_000}}
    with pytest.raises(api_client.RequestRefused) as caught:
        client.send_order(FenceRequest(node="n2"))
    assert [cause.code for cause in caught.value.causes] == ["takeover.no_majority"]
    assert not backend.submitted

    backend.node_changes = {}
    client.send_order(FenceRequest(node="n2"))
    assert isinstance(backend.submitted[0], c.RequestFence)
