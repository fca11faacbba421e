"""When a start lets clients in, and when it gives up, on a clock that only the start's pauses advance."""

import pytest

from hamail.ocf import saved_state
from hamail.ocf.agent import Call
from hamail.ocf.codes import Failure
from hamail.services.containers import mail_queue, memory, monitor, readiness
from hamail.services.docker import engine

FILTER = "port 10024"


class Start:
    """Both ports greet at once. The filter listens from `filter_s` on."""

    def __init__(self, call: Call, containers: list[engine.Container]) -> None:
        self.call = call
        self.containers = containers
        self.now_s = 0.0
        self.filter_s = 5.0
        self.opened_s: dict[int, float] = {}
        self.flushed_s: list[float] = []

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds

    def hold(self, _call: Call, ports: list[int]) -> None:
        for port in {25, 143}.difference(ports):
            self.opened_s.setdefault(port, self.now_s)


@pytest.fixture
def start(machine, tmp_path, monkeypatch) -> Start:
    machine.add_container("smtp", ports=["25:25"])
    machine.add_container("imap", ports=["143:143"])
    environ = {"OCF_RESKEY_CRM_meta_hamail_mounts": str(tmp_path)}
    call = Call("start", environ, {"ports": "25 143", "start_s": 360, "probe_user": ""}, 180_000)
    start = Start(call, engine.read_containers(machine))
    memory.change(call, back_ends=[FILTER], start_s=5.0)
    monkeypatch.setattr(saved_state, "RUN", tmp_path / "notes")
    monkeypatch.setattr(engine, "read_containers", lambda _: start.containers)
    monkeypatch.setattr(
        readiness.running, "process_of_each_container", lambda: {one.id: 1 for one in start.containers if not one.error}
    )
    monkeypatch.setattr(readiness, "boottime_s", lambda: start.now_s)
    monkeypatch.setattr(readiness, "time", start)
    monkeypatch.setattr(readiness, "hold", start.hold)
    monkeypatch.setattr(readiness.greetings, "check", lambda *_: None)
    monkeypatch.setattr(monitor, "full_storage", lambda _: "")
    monkeypatch.setattr(mail_queue, "listeners", lambda _: {FILTER} if start.now_s >= start.filter_s else set())
    monkeypatch.setattr(mail_queue, "flush", lambda: start.flushed_s.append(start.now_s))
    return start


def test_only_senders_wait_for_the_filter_and_the_flush(start: Start):
    readiness.wait(start.call)
    assert start.opened_s[143] == 0
    assert 5 <= start.flushed_s[0] <= start.opened_s[25] < 5.5
    assert saved_state.read_note(monitor.SERVED)


def test_a_filter_that_never_listens_does_not_keep_senders_out(start: Start):
    start.filter_s = 10_000
    readiness.wait(start.call)
    assert start.opened_s[25] < 60


def test_a_docker_without_containers_has_started_at_once(start: Start):
    start.containers = []
    readiness.wait(start.call)
    assert start.now_s == 0
    assert saved_state.read_note(monitor.SERVED)


def test_a_start_fails_with_dockers_error_only_if_no_port_works(start: Start):
    imap, smtp = start.containers
    start.containers = [imap, smtp._replace(error="address in use")]
    readiness.wait(start.call)
    assert list(start.opened_s) == [143]
    assert not saved_state.read_note(monitor.SERVED)
    start.containers[0] = imap._replace(error="address in use")
    with pytest.raises(Failure, match="address in use"):
        readiness.wait(start.call)
