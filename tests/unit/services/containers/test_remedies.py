"""The first remedies for a stack: the flush of the queue, and the recreation of a container at any interruption."""

from pathlib import Path

import pytest

from hamail.ocf import saved_state
from hamail.ocf.agent import Call
from hamail.services.containers import agent, mail_queue, memory, monitor, recreation
from hamail.services.docker import api, blueprint, engine, running
from hamail.services.postfix.settings import PostfixInstance
from tests.unit.services.containers.kit import DockerMachine

PLAN = blueprint.Blueprint(
    containers=[blueprint.SavedContainer(name="smtp", image=blueprint.Image(name="post", id="1"), request={})]
)


class Killed(BaseException):
    pass


class Docker:
    """It has one container, and kills its caller at the request with the number `killed_at`."""

    def __init__(self, identity: str) -> None:
        self.identity: str | None = identity
        self.runs = True
        self.changes: list[dict[str, object]] = []
        self.killed_at = 0
        self.requests = 0

    def ask(self, method: str, path: str, body: object = None, limit_s: float = 0) -> object:
        self.requests += 1
        if self.requests == self.killed_at:
            raise Killed
        if path.startswith(("/containers/json", "/commit")):
            return []
        if path.startswith("/containers/create"):
            self.identity = self.identity or "new"
            return None
        _, _, name, *action = path.split("/")
        if self.identity is None or name not in (self.identity, "smtp"):
            raise api.NotFound(name)
        if method == "DELETE":
            assert not self.runs
            self.identity = None
        elif method == "POST":
            self.runs = action == ["start"]
        return self.changes if action == ["changes"] else {"Id": self.identity}


@pytest.fixture
def call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Call:
    monkeypatch.setattr(saved_state, "RUN", tmp_path / "notes")
    environ = {"OCF_RESKEY_CRM_meta_hamail_mounts": str(tmp_path)}
    return Call("monitor", environ, {"watchdog_s": 120, "stop_s": 20}, 120_000)


@pytest.fixture
def container(machine: DockerMachine) -> engine.Container:
    machine.add_container("smtp", ports=["25:25"], labels={"com.docker.compose.project": "post"})
    return engine.read_containers(machine)[0]


@pytest.fixture
def docker(container: engine.Container, monkeypatch: pytest.MonkeyPatch) -> Docker:
    docker = Docker(container.id)
    monkeypatch.setattr(api, "ask", docker.ask)
    monkeypatch.setattr(running, "process_of_each_container", dict)
    monkeypatch.setattr(blueprint, "describe", lambda _: PLAN)
    monkeypatch.setattr(blueprint, "create_missing", lambda _: docker.ask("POST", "/containers/create"))
    return docker


@pytest.mark.parametrize("killed_at", range(1, 8))
def test_the_next_action_completes_an_interrupted_recreation(call, container, docker, killed_at):
    assert recreation.begin(call, [container])
    docker.killed_at = docker.requests + killed_at
    with pytest.raises(Killed):
        recreation.finish(call)
    assert not recreation.finish(call)
    assert (docker.identity, docker.runs, memory.load(call).unfinished) == ("new", True, None)
    assert not recreation.begin(call, [container._replace(id="new")]), "each remedy is tried once"


@pytest.mark.parametrize("comes_late", [False, True])
def test_a_container_with_mail_in_its_layer_is_kept(call, container, docker, comes_late):
    if comes_late:
        assert recreation.begin(call, [container])
    docker.changes = [{"Kind": 1, "Path": "/var/spool/postfix/pid/master.pid"}]
    assert not recreation.begin(call, [container])
    assert not recreation.finish(call)
    assert (docker.identity, docker.runs) == (container.id, True)


@pytest.mark.parametrize("fields", [{"project": ""}, {"is_stopped_by_hand": True}], ids=str)
def test_a_container_that_was_made_or_stopped_by_hand_is_kept(call, container, docker, fields):
    assert not recreation.begin(call, [container._replace(**fields)])


def test_nothing_is_recreated_unless_the_plan_is_on_the_storage(call, container, docker):
    memory.folder(call).touch()
    assert not recreation.begin(call, [container])


def test_a_restless_watchdog_puts_the_restart_off_for_a_limited_time(call, monkeypatch):
    clock, put_off = [1000.0], []
    for module in (saved_state, monitor):
        monkeypatch.setattr(module, "boottime_s", lambda: clock[0])
    monkeypatch.setattr(monitor.disturbances, "record_restart", lambda *_: put_off.append(clock[0] - 1000))
    saved_state.write_note(monitor.SERVED)
    for pid in range(100):
        monitor._leave_time_to_suite(call, {"smtp": monitor.Process(pid, pid)}, has_outage=True)
        clock[0] += 15
    assert 120 < max(put_off) <= 240


@pytest.mark.parametrize(("own_s", "least_s", "most_s"), [(10, 20, 20), (60, 65, 75), (600, 90, 100), (-1, 90, 100)])
def test_a_stop_grants_the_containers_own_time_within_its_limit(call, container, own_s, least_s, most_s):
    monitor.note_stop_time([container, container._replace(stop_s=own_s)])
    assert least_s <= agent.stop_patience(call) <= most_s


def test_the_back_ends_are_named_without_their_hosts():
    settings = {
        "content_filter": "amavis:[127.0.0.1]:10024",
        "smtpd_milters": "{ inet:rspamd:9900, default_action=accept }",
        "virtual_transport": "lmtp:inet:dovecot:24",
    }
    found = set(mail_queue.back_ends_of(PostfixInstance("/etc/postfix", settings)))
    assert found == {"port 10024", "port 9900", "port 24"}


@pytest.mark.parametrize(("paused", "flushes"), [("", 4), ("defer_transports = smtp", 0)])
def test_the_queue_is_flushed_once_for_each_occasion_but_never_in_a_pause(call, monkeypatch, paused, flushes):
    postfix = mail_queue.Postfix("1", 0, "/queue", ["port 24", "port 10024"], paused, "no")
    asked = []
    monkeypatch.setattr(mail_queue, "find_postfix", lambda **_: postfix)
    monkeypatch.setattr(mail_queue, "ask", lambda *words: asked.append(words))
    monkeypatch.setattr(mail_queue, "listeners", set)
    both = postfix.back_ends
    for listening, is_late in ((["port 24"], False), (both, False), (both, True), (both, False)):
        for _ in range(3):
            mail_queue.tend(call, postfix, listening, is_well=True, is_late=is_late)
    assert len(asked) == flushes
    assert set(memory.load(call).back_ends) == set(both)
