"""Three whole hamailds in one loop: real links, real log, real control sockets; only the executors are played."""

import asyncio

import msgspec
import pytest

from hamail.core.decide.placement import why_ineligible
from hamail.core.model.log_commands import Outcome, RequestSwitchover, SetStandby
from hamail.core.model.peer_messages import Heartbeat
from hamail.pki.authority import load_authority, new_key, private_pem, public_pem, sign_node_certificate, write
from hamail.pki.revocations import sign_statement
from hamail.system import tasks
from tests.unit.daemon.world import World


@pytest.mark.slow
async def test_the_preferred_node_gets_the_group_and_a_switchover_moves_it(world: World) -> None:
    await world.until_whole()
    epoch = world.daemons["n2"].engine.state.group("mail").epoch
    result: list[object] = []
    command = RequestSwitchover(at_ms=0, group="mail", target="n2", expected_epoch=epoch, actor="root", reason="test")
    world.daemons["n2"].shell.propose(command, result.append)
    await world.until(lambda: world.on("n2", "n1"))
    assert isinstance(result[0], Outcome)
    assert result[0].accepted
    move = world.daemons["n1"].engine.state.moves[-1]
    assert (move.result, move.source, move.target, move.actor) == ("done", "n1", "n2", "root")


@pytest.mark.slow
async def test_a_dead_owner_is_fenced_and_the_standby_takes_over(world: World) -> None:
    await world.until_whole()
    world.power_off("n1")
    await world.until(lambda: world.on("n2", "n3"))
    move = world.daemons["n3"].engine.state.moves[-1]
    assert {"detected", "decided", "fenced", "granted", "done"} <= set(move.stamps)


@pytest.mark.slow
async def test_an_owner_whose_certificate_is_revoked_is_fenced_and_comes_back_with_a_new_one(world: World) -> None:
    """One other node is told, by its file; the word goes round before the links end."""
    await world.until_whole()
    pki = world.root / "pki"
    authority = load_authority(world.root / "ca")
    said = sign_statement(authority, {"n1": world.daemons["n1"].certificates.own.number + 1})  # type: ignore[union-attr]
    write(pki / "n2" / "ca.pem", public_pem(authority.certificate) + said.encode(), 0o644)
    await world.until(lambda: world.on("n2", "n3"))
    assert all("n1" in world.daemons[n].revocations.revoked_below for n in ("n2", "n3"))
    assert "n1" in world.daemons["n3"].backend._revoked() or not world.daemons["n3"].transport.links()["n1"].up
    await world.daemons["n1"].stop()
    await world.boot("n1")
    await world.until(lambda: all("n1" in world.daemons[n].backend._revoked() for n in ("n2", "n3")))
    assert not any(world.daemons[n].transport.links()["n1"].up for n in ("n2", "n3")), "also after its restart"
    await world.daemons["n1"].stop()
    later = sign_node_certificate(authority, "n1", (key := new_key()).public_key(), days=9, number=1 << 33)
    write(pki / "n1" / "node.pem", private_pem(key) + public_pem(later), 0o600)
    await world.boot("n1")
    await world.until(
        lambda: not why_ineligible((d := world.daemons["n2"]).engine.state, d.engine.facts(), "mail", "n1")
    )
    await world.until(lambda: not world.daemons["n3"].backend._revoked())
    assert world.on("n2", "n3")


@pytest.mark.slow
async def test_a_new_connection_carries_a_heartbeat_at_once(world: World) -> None:
    """The heartbeats that were lost with the old connection already count toward a failover."""
    await world.until_whole()
    sender, listener = world.daemons["n1"], world.daemons["n3"]

    def heard_ns() -> int:
        return listener.engine.members.peers["n1"].spoke_ns

    for _ in range(3):
        before_ns = heard_ns()
        await world.until(lambda since_ns=before_ns: heard_ns() > since_ns)
        regular_ns = heard_ns()
        sender.transport.use_certificates(sender.transport.load_certificates())
        await asyncio.sleep(sender.engine.timings.heartbeat_ms / 4000)
        assert heard_ns() > regular_ns


@pytest.mark.slow
async def test_a_restart_of_hamaild_moves_nothing(world: World) -> None:
    await world.until_whole()
    epoch = world.daemons["n2"].engine.state.group("mail").epoch
    await world.daemons["n1"].stop()
    await asyncio.sleep(1.0)  # longer than detection, shorter than what the lease allows
    await world.boot("n1")
    await world.until(lambda: world.daemons["n1"].engine.local.leases.get("mail") is not None)
    await world.until(lambda: (world.daemons["n1"].engine.local.lease_ms("mail") or 0) > 0)
    await asyncio.sleep(0.5)
    assert world.on("n1", "n2")
    assert world.daemons["n2"].engine.state.group("mail").epoch == epoch


@pytest.mark.slow
async def test_a_stop_of_hamaild_hands_over_and_asks_systemd_for_the_time(world: World) -> None:
    await world.until_whole()
    leaving, told = world.daemons["n1"], list[str]()
    leaving.systemd.send = lambda *lines: told.extend(lines)  # type: ignore[method-assign]
    await world.until(lambda: "WATCHDOG=1" in told)
    assert not any("TIMEOUT" in line for line in told)
    await world.until(lambda: not leaving.backend.announce_shutdown("stop"))
    await world.until(lambda: "EXTEND_TIMEOUT_USEC=10000000" in told)
    await leaving.stop()
    await world.until(lambda: world.on("n2", "n3"))
    assert ["fenced" in m.stamps for m in world.daemons["n3"].engine.state.moves] == [False, False]  # the first start


@pytest.mark.slow
async def test_what_is_only_for_display_cannot_stop_the_ticks(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    await world.until_whole()
    asked: list[int] = []

    def fails() -> None:
        asked.append(1)
        raise AttributeError("a fault in the alerts")

    monkeypatch.setattr(world.daemons["n1"].backend, "status", fails)
    await world.until(lambda: len(asked) > 1)
    assert world.on("n1", "n2") and world.daemons["n2"].engine.facts().node("n1").alive


@pytest.mark.slow
async def test_a_target_that_cannot_start_gives_the_group_back(world: World) -> None:
    await world.until_whole()
    world.executors["n2"].refuse_start = "no such device"
    world.daemons["n3"].shell.propose(SetStandby(at_ms=0, node="n1", standby=True), lambda _: None)
    await world.until(lambda: world.daemons["n3"].engine.state.group("mail").owner is None)
    world.daemons["n3"].shell.propose(SetStandby(at_ms=0, node="n1", standby=False), lambda _: None)
    await world.until(lambda: world.on("n1", "n3"))


def test_the_state_survives_the_snapshot_codec() -> None:
    from hamail.core.model.state import ClusterState
    from hamail.core.state.apply import empty_state

    state = empty_state()
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(state), type=ClusterState) == state


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["stop", "vital task", "journal"])
async def test_every_stop_announces_the_restart_before_anything_can_fail(world: World, monkeypatch, cause: str) -> None:
    await world.until_whole()
    daemon, steps = world.daemons.pop("n1"), []
    send, stop_prober = daemon.transport.send, daemon.prober.stop

    def sending(peer, message):
        if isinstance(message, Heartbeat) and message.restarting_ms:
            steps.append(peer)
        return send(peer, message)

    async def broken_stop():
        steps.append("prober")
        await stop_prober()
        raise RuntimeError("a bug")

    async def fail():
        if cause == "journal":
            daemon._write_in_thread(lambda: 1 / 0, steps.append)
        else:
            tasks.Supervisor().exit_on_failure("vital", asyncio.sleep(0))

    monkeypatch.setattr(daemon.transport, "send", sending)
    monkeypatch.setattr(daemon.prober, "stop", broken_stop)
    if cause == "stop":
        await daemon.stop()
    else:
        monkeypatch.setattr(daemon, "start", fail)
        assert await asyncio.wait_for(daemon.run(), 60) == 1
    assert sorted(steps[:2]) == ["n2", "n3"] and "prober" in steps
    assert not (world.root / "n1/control.sock").exists() and not daemon.transport.links()
