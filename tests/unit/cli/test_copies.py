"""hamailctl copies, and what status and plan say of copies: the real control server over a simulated cluster."""

import json
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from hamail.api.client import ControlClient, RequestRefused
from hamail.core.model.api_requests import CopyRequest
from hamail.core.wording.render import format_bytes
from hamail.daemon.api_backend import DaemonBackend
from simulator.scenario.script import Script
from tests.screens import mentions

BEGIN = "cluster copies=database\nstart\nrun until mail active on n1\nwait 15s"
ONLY_OLD = "cut n2\nwait 3s\ncut n1\npower on n2\nwait 20s"


class Simulated(DaemonBackend):
    """hamaild on n2. After each order the cluster runs on for a while."""

    tasks = ()

    def __init__(self):
        self.script = Script()
        self.play(BEGIN)

    def play(self, story):
        for line in story.splitlines():
            self.script.perform(line)
        world = self.script.world
        engine = world.machines["n2"].daemon.engine
        health = SimpleNamespace(leader=world.log.leader, term=3)
        shell = SimpleNamespace(
            engine=engine, time_ms=lambda: engine.at_ms, health=lambda: health, propose=lambda *_: 0
        )
        super().__init__(shell, reports=None, configs=None)

    async def submit(self, command):
        outcome = self.script.world.order(command)
        self.script.world.run_ms(8000)
        return outcome

    async def wait_applied(self, after, timeout_ms):
        return self.state().applied


@pytest.fixture
def backend():
    with capture_logs():  # hamaild's would go where hamailctl prints
        yield Simulated()


def alerts(backend):
    return {f"{alert.name} {alert.subject}": alert for alert in backend.status().alerts}


@pytest.mark.slow
def test_the_table_shows_role_lag_and_state(run, backend, screen):
    backend.play("replication link of mail breaks\nwait 20s")
    code, out, _ = run("copies")
    assert code == 0
    assert [line.split()[:3] for line in out.splitlines()[2:]] == [["data", "n1", "primary"], ["data", "n2", "copy"]]
    assert "KiB, 1" in out
    screen(out)
    (primary, copy) = json.loads(run("copies", "--json")[1])["groups"]["mail"]
    assert (primary["current"], copy["current"], copy["cause"]["code"]) == (True, False, "standing.old")
    assert set(alerts(backend)) == {"no-standby mail", "copy-old mail/data@n2"}
    assert 'hamail_copy_current{cluster="simulated",group="mail",resource="data",node="n2"} 0' in run("metrics")[1]


def test_a_healthy_pair_has_no_alert_and_survives_either_node(run, backend, screen):
    assert not alerts(backend)
    assert run("plan", "--if", "node-down=n1")[0] == 0
    code, out, _ = run("plan", "--if", "node-down=n2")
    assert code == 0
    screen(out)


def test_plan_knows_that_an_old_copy_takes_nothing_over(run, backend, screen):
    backend.play("replication link of mail breaks\nwait 5s")
    code, out, _ = run("plan", "--if", "node-down=n1", columns=400)
    assert code == 6
    screen(out)


@pytest.mark.slow
def test_status_says_what_is_missing_when_only_an_old_copy_is_left(run, backend, screen):
    backend.play(ONLY_OLD)
    code, out, _ = run("status", columns=400)
    assert code == 1
    assert mentions(out.splitlines()[1], alerts(backend)["only-old-copy mail"].why, "n1", "n2")
    screen(out)
    step = alerts(backend)["only-old-copy mail"].next_step
    assert mentions(step, "n1", "hamailctl copies use mail n2")


@pytest.mark.slow
def test_use_tells_the_loss_and_asks(run, backend, screen):
    backend.play(ONLY_OLD)
    code, out, _ = run("copies", "use", "mail", "n2", typed="n\n")
    assert code == 4
    assert "2026-01-01 10:00:1" in out
    screen(out, name="the loss")
    assert backend.script.world.active_on("mail") is None
    assert run("copies", "use", "mail", "n2", "--yes")[0] == 0
    assert backend.script.world.active_on("mail") == "n2"

    backend.play("power on n1\nwait 20s")
    assert "hamailctl copies seed mail n1 data" in alerts(backend)["copy-diverged mail/data@n1"].next_step
    code, out, _ = run("copies", "seed", "mail", "n1", "--yes")
    assert code == 0
    screen(out, name="seeded")
    assert not alerts(backend)


@pytest.mark.slow
def test_use_waits_until_a_silent_owner_counts_as_lost(run, backend, path, monkeypatch, screen):
    """A node that has just started gives the others ten seconds to be heard."""
    backend.play("cut n2\nwait 3s\ncut n1\npower on n2\nwait 4s")
    with pytest.raises(RequestRefused) as refused:
        ControlClient(path).send_order(CopyRequest(what="use", group="mail", node="n2"))
    assert [cause.code for cause in refused.value.causes] == ["order.owner_not_lost_yet"]
    screen(run("status")[1].splitlines()[0], name="status")
    monkeypatch.setattr(
        "hamail.system.waiting.time", SimpleNamespace(monotonic=lambda: 0, sleep=lambda _: backend.play("wait 1s"))
    )
    code, out, _ = run("copies", "use", "mail", "n2", "--yes")
    assert code == 0
    screen(out, name="use")
    assert backend.script.world.active_on("mail") == "n2"


@pytest.mark.slow
def test_use_is_refused_while_the_current_data_is_there(run, backend, screen):
    backend.play("replication link of mail breaks\nwait 5s\nstandby n1\nwait 5s")
    code, _, err = run("copies", "use", "mail", "n2", "--yes", columns=400)
    assert code == 3
    assert "n1" in err and backend.script.world.active_on("mail") != "n2"
    screen(err)


@pytest.mark.slow
def test_the_group_goes_back_when_it_has_never_served_on_the_successor(backend):
    backend.play("store cannot start on n2\ncut n1\nwait 5s\npower on n1\nwait 20s")
    assert backend.script.world.active_on("mail") == "n1"
    assert "only-old-copy mail" not in alerts(backend)


@pytest.mark.slow
def test_the_former_primary_can_be_used_when_its_successor_has_served_and_cannot_start_again(run, backend, screen):
    backend.play("cut n1\nrun until mail active on n2\nexpect writes to mail in 5000ms\nstore cannot start on n2")
    backend.play("cut n2\nwait 3s\npower on n2\nwait 30s\npower on n1\nwait 20s")
    step = alerts(backend)["only-old-copy mail"].next_step
    assert mentions(step, "n2", "hamailctl clear mail")
    screen(step)
    assert run("copies", "use", "mail", "n1", "--yes")[0] == 0
    assert backend.script.world.active_on("mail") == "n1"


def test_a_seed_that_fails_is_told(run, backend, monkeypatch):
    monkeypatch.setattr(backend.script.world.stores["mail", "data"], "_seed", lambda *_: "no room")
    code, _, err = run("copies", "seed", "mail", "n2", "--yes")
    assert code == 1
    assert "no room" in err


@pytest.mark.slow
def test_suspend_and_resume(run, backend):
    assert run("copies", "suspend", "mail", "n2", "data")[0] == 0
    assert "copy-suspended mail/data@n2" in alerts(backend)
    assert run("copies", "resume", "mail", "n2")[0] == 0
    assert not alerts(backend)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("seed mail n1 --yes", "n1"),
        ("suspend mail n2 postfix", "postfix"),
        ("suspend mail n3", "n3"),
        ("resume mail n2", "n2"),
        ("suspend post n2", "post"),
    ],
)
def test_wrong_orders_are_refused(run, words, named, screen):
    code, _, err = run("copies", *words.split(), columns=400)
    assert code in (2, 3)
    assert named in err
    screen(err)


def test_sizes():
    assert [format_bytes(n) for n in (0, 1023, 1024, 3 << 20)] == ["0 B", "1023 B", "1 KiB", "3.0 MiB"]
