"""Where an outage begins, for the history: the last moment at which mail was served, also when nobody could note it."""

import pytest

from hamail.cli.views import moves
from hamail.core.model import executor_messages as a
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.model.peer_messages import Heartbeat
from hamail.core.model.resource_reports import Trouble
from hamail.daemon import state_files
from simulator.scenario.script import Script
from tests.unit.core.bench import Bench

START = "cluster nodes=n1,n2 witness=n3\nstart\nrun until mail active on n1\nwait 3s\n"
BEAT_MS = 400  # a heartbeat may be on its way, and stamps are rounded


def lasted(world, since_ns):
    """How long the outage was that began then, by the history and in truth."""
    assert world.run_until(lambda: world.active_on("mail") is not None, 60_000), world.recent()
    true_ms = (world.now_ns - since_ns) // 1_000_000
    world.run_ms(300)
    return moves.outage_ms(world.state.moves[-1]), true_ms


def begun():
    script = Script()
    script.run(START)
    return script, script.world


def test_both_mail_servers_were_off():
    _, world = begun()
    cut_ns = world.now_ns
    for node in ("n1", "n2"):
        world.power_off(node)
    world.run_ms(40_000)
    world.machines["n2"].power_on()
    world.run_ms(300)
    world.machines["n1"].power_on()
    told_ms, true_ms = lasted(world, cut_ns)
    assert true_ms > 40_000 and abs(told_ms - true_ms) < BEAT_MS


def test_the_active_server_restarts_before_it_is_missed_and_nobody_else_can_take_over():
    script, world = begun()
    script.run("standby n2\nwait 1s\n")
    cut_ns = world.now_ns
    world.power_off("n1")
    world.run_ms(700)
    world.machines["n1"].power_on()
    told_ms, true_ms = lasted(world, cut_ns)
    assert abs(told_ms - true_ms) < BEAT_MS


def test_the_majority_was_lost():
    """n1 serves until its lease ends, and stops then. What it knows of that goes into the log when there is one."""
    _, world = begun()
    for node in ("n2", "n3"):
        world.power_off(node)
    assert world.run_until(lambda: world.active_on("mail") is None, 20_000)
    stopped_ns = world.now_ns
    world.run_ms(30_000)
    for node in ("n2", "n3"):
        world.machines[node].power_on()
    told_ms, true_ms = lasted(world, stopped_ns)
    assert true_ms > 30_000 and abs(told_ms - true_ms) < 3 * BEAT_MS


def test_the_active_server_is_lost_while_systemd_restarts_a_service():
    script, world = begun()
    world.machines["n1"].executor.restart_externally("mail", "dovecot", 5000)
    away_ns = world.now_ns
    script.run("wait 2s\ncut n1\n")
    told_ms, true_ms = lasted(world, away_ns)
    assert abs(told_ms - true_ms) < BEAT_MS


def test_the_executor_is_restarted_and_stops_the_group_slowly():
    _, world = begun()
    world.machines["n1"].stop_ms = 1000
    world.machines["n1"].restart_executor(50)
    assert world.run_until(lambda: world.active_on("mail") is None, 1000)
    told_ms, true_ms = lasted(world, world.now_ns)
    assert true_ms > 1000 and abs(told_ms - true_ms) < BEAT_MS


def test_hamaild_hangs_while_the_deadline_passes():
    """What it knew when it stood still is no news when it goes on."""
    script, world = begun()
    script.run("standby n2\nwait 1s\nhamaild on n1 hangs for 9s\n")
    assert world.run_until(lambda: world.active_on("mail") is None, 9_000)
    told_ms, true_ms = lasted(world, world.now_ns)
    assert true_ms > 1000
    assert told_ms > true_ms - BEAT_MS


@pytest.mark.slow
def test_a_group_that_nobody_may_have_is_stopped_until_somebody_may():
    script, world = begun()
    script.run("standby n2\nstandby n1\nwait 20s\n")
    move = world.state.moves[-1]
    assert (move.result, moves.outage_ms(move)) == ("stopped", None)
    stopped_ms = move.stamps["stopped"]
    script.run("unstandby n2\nwait 2s\n")
    again = world.state.moves[-1]
    assert (again.id, again.result) == (move.id, "done")
    assert abs(moves.outage_ms(again) - (again.stamps["done"] - stopped_ms)) < BEAT_MS


def test_what_was_saved_goes_into_the_next_grant(tmp_path):
    """Every node was off: only the disk knows."""
    state_files.save_last_served(tmp_path / "served", {"mail": 1000, "gone": 7})
    bench = Bench()
    bench.e.served.at_ms = state_files.load_last_served(tmp_path / "served")
    grant = c.Grant(at_ms=60_000, group="mail", node="n1", expected_epoch=0, evidence=Evidence.NEVER_OWNED)
    assert bench.e.served.add_served_time(grant).served_ms == 1000


def test_a_file_that_cannot_be_read_is_no_harm(tmp_path):
    path = tmp_path / "served"
    assert state_files.load_last_served(path) == {}
    for damage in (b"", b"{", b'{"mail": "x"}', b"\xff" * 99):
        path.write_bytes(damage)
        assert state_files.load_last_served(path) == {}
    state_files.save_last_served(tmp_path / "no" / "folder", {"mail": 1})


def test_nobody_is_believed_about_the_future_or_about_groups_that_are_not_there():
    bench = Bench()
    bench.joined()
    told = {"mail": 2**60, "web": 1}
    bench.hear("n2", Heartbeat(sequence=2, incarnation=None, silent_ms={}, applied=0, ready=True, served_ms=told))
    assert bench.e.served.at_ms == {"mail": bench.e.at_ms}


def ails(world, resource, cause):
    """What the monitor on n1 finds; None: it is well again."""
    trouble = cause and Trouble(text="no answer", cause=cause)
    epoch = world.state.group("mail").epoch
    world.machines["n1"].executor.notify(
        a.ResourceDegraded(group="mail", epoch=epoch, resource=resource, trouble=trouble)
    )


def unnoticed_s(script, resource):
    """It fails for good now. For how long mail had been down by then, says the history."""
    failed_ms = script.world.wall_ms
    script.run(f"{resource} cannot start on n1\n{resource} of mail dies on n1\n")
    script.run("expect mail active on n2 within 120s\n")
    return round((failed_ms - script.world.state.moves[-1].served_ms) / 1000)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("resource", "causes", "seconds"),  # 10 s for each cause; the monitor before the first one was 10 s earlier
    [
        ("postfix", ["slow"], 20),
        ("postfix", ["slow", "unwatched"], 30),
        ("postfix", ["slow", None], 0),
        ("postfix", ["slow", "busy"], 0),
        ("postfix", ["storage-nearly-full"], 0),
        ("postfix", [], 0),
        ("store", ["storage-slow"], 20),
        ("store", [], 10),
    ],
)
def test_an_outage_begins_when_what_has_failed_last_answered(resource, causes, seconds):
    script, world = begun()
    world.run_ms(10_000)
    for cause in causes:
        ails(world, resource, cause)
        world.run_ms(10_000)
    assert unnoticed_s(script, resource) == seconds


def test_a_hanging_disk_that_ends_in_a_fence_counts_too_but_not_from_before_its_start():
    script, world = begun()
    ails(world, "store", "storage-slow")
    script.run("wait 10s\nstops fail on n1\n")
    assert unnoticed_s(script, "store") == 13
    assert world.state.moves[-1].evidence is Evidence.FENCED


def test_a_silence_that_a_restart_has_ended_is_no_part_of_the_next_outage():
    script, world = begun()
    ails(world, "postfix", "slow")
    ails(world, "dovecot", "slow")
    script.run("wait 5s\npostfix of mail dies on n1\nwait 5s\n")
    assert unnoticed_s(script, "postfix") == 0


def test_what_is_only_slow_counts_as_served():
    """Else an owner with a busy disk would be fenced, see `log_lag`."""
    _, world = begun()
    ails(world, "store", "storage-slow")
    world.run_ms(5000)
    assert world.wall_ms - world.machines["n3"].daemon.engine.served.at_ms["mail"] < BEAT_MS


def test_what_was_slow_for_hours_has_not_been_silent_all_that_time():
    b = Bench().joined().granted().leased().up()
    about = {"group": "mail", "epoch": b.epoch, "resource": "postfix"}
    b.notice(a.ResourceDegraded(**about, trouble=Trouble(text="late", cause="slow")))
    b.e.at_ms += 7_200_000
    b.e.served.at_ms["mail"] = b.e.at_ms
    b.e.served.on_notice(a.ResourceFailed(**about, detail="it crashed"))
    assert b.e.at_ms - b.e.served.until_ms("mail", b.epoch) == 300_000


def test_an_owner_that_hears_nobody_does_not_go_by_its_fast_steady_clock():
    script = Script()
    script.run("cluster nodes=n1,n2 witness=n3 detection=30s\nstart\nrun until mail active on n1 within 120s\n")
    world = script.world
    world.machines["n1"].set_rate(49_000)
    script.run("cut n2\ncut n3\nexpect mail nowhere within 150s\n")
    assert abs(world.machines["n1"].daemon.engine.served.at_ms["mail"] - world.wall_ms) < BEAT_MS
