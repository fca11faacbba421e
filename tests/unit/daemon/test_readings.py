"""From an agent's measurement to every node's status."""

import asyncio
import io
import os
import socket
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from hamail.core.model.thresholds import LOSSY, LOST, NEVER_ANSWERED, REACHED, GatewaySpec, Reading
from hamail.core.node.gateway_reachability import GatewayMonitor
from hamail.core.quorum.cluster_clock import DELAY_MS_MAX, ClusterClock
from hamail.core.state.apply import empty_state
from hamail.daemon.watch.measurement_collector import LocalMeasurementReader, ReadingsCollector
from hamail.daemon.watch.network import GatewayWatch
from hamail.monitoring.probe import ping
from hamail.ocf import measurements, saved_state, unit_inhibit
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.trouble import Trouble
from hamail.pki.authority import create_authority
from hamail.services.postfix import diagnose
from hamail.services.shared_settings import certificates
from simulator.spec import cluster


@pytest.fixture
def call(tmp_path, monkeypatch) -> Call:
    monkeypatch.setattr(unit_inhibit, "FOLDER", tmp_path)
    monkeypatch.setattr(saved_state, "RUN", tmp_path / "notes")
    meta = {"hamail_group": "mail", "hamail_epoch": "7", "interval": "10000"}
    environ = {f"OCF_RESKEY_CRM_meta_{name}": value for name, value in meta.items()}
    return Call("monitor", environ | {"OCF_RESOURCE_INSTANCE": "postfix"}, {}, 600_000)


def left(folder: Path, epoch: int = 7) -> dict[str, float]:
    return {r.measure: r.value for r in LocalMeasurementReader(folder, folder / "no proc").read({"mail": epoch})}


def test_an_expensive_check_runs_once_and_counts_only_under_its_grant(call, tmp_path):
    for length in (5, 6):
        measurements.measure_if_due(call, "queue", lambda n=length: [{"measure": "queue_length", "value": n}], 60, 60)
    assert left(tmp_path) == {"queue_length": 5} and left(tmp_path, epoch=8) == {}


@pytest.mark.parametrize("measure", [lambda: time.sleep(600), lambda: 1 / 0])
def test_a_check_that_hangs_or_fails_does_not_fail_the_monitor(call, tmp_path, measure):
    measurements.measure_if_due(call, "queue", measure, 60, 0.05)
    assert left(tmp_path) == {}
    measurements.write_readings(call, "queue", [{"measure": "queue_length", "value": 5}])
    measurements.measure_if_due(call, "queue", measure, 60, 0.05)
    assert left(tmp_path) == {"queue_length": 5}, "a slow moment ends no alert"


def test_a_failure_is_reported_without_waiting_for_measurements():
    measured = []
    for error in (Trouble("busy", "x"), Failure(Code.GENERIC, "x")):
        with pytest.raises(Failure), measurements.measuring_afterwards(lambda e=error: measured.append(type(e))):
            raise error
    assert measured == [Trouble]


def test_the_disk_under_a_database_is_measured_on_a_copy_too(call, tmp_path, monkeypatch):
    monkeypatch.setattr(measurements, "DATABASE_LIMIT_S", 60)
    measurements.measure_database_disk(call, lambda: (tmp_path, tmp_path / "missing"))
    found = {r.measure: r for r in LocalMeasurementReader(tmp_path).read({})}["database_free"]
    assert found.total == os.statvfs(tmp_path).f_blocks * os.statvfs(tmp_path).f_frsize and found.where == str(tmp_path)


def test_the_age_of_a_message_is_that_of_its_arrival(tmp_path, monkeypatch):
    monkeypatch.setattr(diagnose, "OPENING_S", 60)
    now = int(time.time())
    for name, age_s in (("deferred/A/A1", 7200), ("active/B2", 60), ("hold/C3", 99_999)):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_bytes(b"C_" + b"%15d " % 400 * 5 + b"%15dT\x11%d 123456Acreate" % (1, now - age_s))
    (tmp_path / "active/half-written").touch()
    length, deferred, age = (value["value"] for value in diagnose.measure_queue(str(tmp_path)))
    assert (length, deferred) == (3, 1) and 7200 <= age < 99_999
    monkeypatch.setattr(diagnose, "OPENING_S", -1)
    assert diagnose.measure_queue(str(tmp_path))[2]["at_least"]


@pytest.mark.parametrize("days", [30, 20_000])  # after 2049 the time has another form
def test_the_end_of_a_certificate(tmp_path, days):
    create_authority(tmp_path / "ca", "lab", days=days)
    der = next(
        filter(
            None,
            (certificates.read_first_certificate([file]).der for file in (tmp_path / "ca").iterdir() if file.is_file()),
        )
    )
    assert round((certificates.expiry_time(der) - time.time()) / 86_400) == days
    assert certificates.expiry_time(der[:40]) is None and certificates.expiry_time(b"") is None


def test_network_errors_are_a_rate_on_the_worst_interface(tmp_path):
    (tmp_path / "net").mkdir()
    gauges, found = LocalMeasurementReader(tmp_path, tmp_path), []
    for at_s, errors in ((0, 900), (30, 910), (60, 930), (120, 930), (180, 0)):
        (tmp_path / "net/dev").write_text(f"\n\n lo: 1 1 0 5 0 0 0 0 1 1 0 0\neth0:1 1 {errors} 7 0 0 0 0 1 1 4 0\n")
        found += [(r.value, r.where) for r in gauges.network_errors(at_s)]
    assert found == [(10, "eth0"), (30, "eth0"), (0, ""), (0, "")]


def node(name: str, nodes: dict[str, ReadingsCollector], folder: Path) -> ReadingsCollector:
    engine = SimpleNamespace(
        me=name,
        at_ms=0,
        caught_up=True,
        spec=cluster(("n1", "n2"), ("n3",)),
        state=empty_state(),
        local=SimpleNamespace(held={}, gateway=SimpleNamespace(reach="")),
        members=SimpleNamespace(peers=dict.fromkeys({"n1", "n3"} - {name})),
        clocks=SimpleNamespace(is_own_offset_certain=True, ahead_ms=lambda _: 0),
    )
    room = SimpleNamespace(last_statvfs=None, path=folder)
    nodes[name] = ReadingsCollector(engine, lambda to, message: nodes[to].on_peer_message(name, message), room, folder)
    return nodes[name]


def clock_level(one: ReadingsCollector) -> list[str]:
    return [r.level for r in one.current() if (r.measure, r.node) == ("clock_offset", "n1")]


def test_the_witness_knows_the_levels_and_a_restart_ends_no_alert(tmp_path):
    async def story() -> None:
        nodes: dict[str, ReadingsCollector] = {}
        n1, witness = node("n1", nodes, tmp_path), node("n3", nodes, tmp_path)
        n1._engine.clocks.ahead_ms = lambda _: 2100
        await n1.measure()
        assert clock_level(witness) == ["warning"]
        n1 = node("n1", nodes, tmp_path)
        n1._engine.clocks.ahead_ms = lambda _: 1900  # within the margin
        await n1._ask_peers()
        await n1.measure()
        assert clock_level(n1) == clock_level(witness) == ["warning"]

    asyncio.run(story())


def clock_levels(folder: Path, seconds: int, *, ahead_ms: int = 0, delays_ms: dict[int, int]) -> list[str]:
    """Return the level of the clock of n1 in each second. `delays_ms` has the seconds in which heartbeats are late."""
    nodes: dict[str, ReadingsCollector] = {}
    n1 = node("n1", nodes, folder)
    node("n3", nodes, folder)
    clocks = n1._engine.clocks = ClusterClock("n1", 3)

    async def measure(second: int) -> str:
        true_ms = 1_800_000_000_000 + second * 1000
        for peer in ("n2", "n3"):
            clocks.record_peer_clock(peer, true_ms - delays_ms.get(second, 0), second * 10**9)
        clocks.update(true_ms + ahead_ms, second * 10**9)
        await n1.measure()
        return "".join(clock_level(n1))

    return [asyncio.run(measure(second)) for second in range(seconds)]


def test_delayed_heartbeats_are_no_wrong_clock(tmp_path):
    late = {second: 4000 for second in range(70) if second % 20}
    assert set(clock_levels(tmp_path, 70, delays_ms=late)) == {""}


def test_a_clock_that_stays_ahead_is_wrong_and_one_that_is_behind_is_wrong_at_once(tmp_path):
    assert clock_levels(tmp_path, DELAY_MS_MAX // 1000 + 1, ahead_ms=4000, delays_ms={})[-1] == "warning"
    assert clock_levels(tmp_path, 1, ahead_ms=-4000, delays_ms={}) == ["warning"]


def test_making_room_on_a_full_storage_raises_no_alert_from_an_old_reading(tmp_path):
    n1, found = node("n1", {}, tmp_path), []
    for free, cause in ((1, "storage-full"), (1, ""), (2, "")):
        troubles = {"mail": {"postfix": SimpleNamespace(cause=cause)}}
        n1._engine.local.troubles = SimpleNamespace(by_group=troubles.copy)
        found.append(n1._with_alert_level(Reading(measure="storage_free", value=free, total=100, group="mail")).level)
    assert found == ["", "", "critical"]


@pytest.mark.parametrize(
    ("mark", "answers", "value", "reach"),
    [
        ("", "0" * 20, NEVER_ANSWERED, ""),
        ("198.51.100.1", "0" * 20, NEVER_ANSWERED, ""),
        ("192.0.2.1", "0" * 10, LOST, "lost"),  # it answered before this hamaild started
        ("", "1" + "0" * 10, LOST, "lost"),
        ("", "1111101111" * 3, REACHED, "reached"),
        ("", "100" * 40, LOSSY, "doubtful"),
    ],
)
def test_a_node_can_only_lose_a_gateway_that_has_answered(tmp_path, monkeypatch, mark, answers, value, reach):
    engine = SimpleNamespace(me="n1", spec=SimpleNamespace(gateway=GatewaySpec()), request_tick=lambda: None)
    engine.local = SimpleNamespace(gateway=GatewayMonitor(engine), witness=False)
    (tmp_path / "gateway").write_text(mark)
    watch = GatewayWatch(engine, tmp_path, tmp_path, lambda: None)

    async def connect(_path):
        reader = asyncio.StreamReader()
        reader.feed_data("".join(f"{one} 192.0.2.1\n" for one in answers).encode())
        reader.feed_eof()
        return reader, io.BytesIO()

    monkeypatch.setattr(asyncio, "open_unix_connection", connect)
    with pytest.raises(ValueError, match="unpack"):  # the end of the answers
        asyncio.run(watch._read_ping_results(GatewaySpec()))
    assert (watch.reading().value, engine.local.gateway.reach) == (value, reach)


def test_default_gateways_are_read_from_the_routing_tables(tmp_path):
    rows = ["head", "eth0 00000000 010200C0 0003 0 0 0 00000000", "eth0 000200C0 00000000 0001 0 0 0 00FFFFFF"]
    (tmp_path / "4").write_text("\n".join([*rows, "mgmt 00000000 016433C6 0003 0 0 900 00000000"]))
    zero = "0" * 32
    (tmp_path / "6").write_text(
        f"{zero} 00 {zero} 00 fe80{1:028} 400 1 0 450003 eth0\n{zero} 00 {zero} 00 {zero} ffffffff 1 0 200200 lo"
    )
    assert ping.default_ipv4_gateways(str(tmp_path / "4")) == ["192.0.2.1"]
    assert ping.default_ipv6_gateways(str(tmp_path / "6")) == ["fe80::1%eth0"]


@pytest.mark.root
def test_only_the_reply_to_this_ping_counts():
    with closing(ping.Pinger()) as pinger:
        pinger.send(["127.0.0.1"])
        assert any(pinger.replies(60))
    own = ping.echo_request(socket.AF_INET6, b"t" * 12)
    assert not ping.is_reply(socket.AF_INET6, own, b"t" * 12)
    assert [ping.is_reply(socket.AF_INET6, b"\x81" + own[1:], token * 12) for token in (b"t", b"x")] == [True, False]
