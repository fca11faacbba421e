"""The checks of the mail ports, against small servers on the loopback address, and what the active node concludes."""

import asyncio
import contextlib
import itertools
import math
import socket
import ssl
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.client_access import PortResult, PortState
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.executor_messages import GroupStatus
from hamail.core.model.group_parts import mail_program_of
from hamail.core.model.jobs import FarFacts, JobReport
from hamail.core.model.node_report import MailPort
from hamail.core.model.peer_messages import PortCheckRequest, PortCheckResponse
from hamail.core.model.reason import reason
from hamail.core.model.resource_reports import Trouble
from hamail.daemon.watch import clients, port_prober
from hamail.daemon.watch.public_ports import read_listeners
from hamail.monitoring.probe.connection import service_for_port
from hamail.monitoring.probe.port_check import Conversation, knock
from hamail.services.base import tcp_sockets
from hamail.system import disk
from simulator.spec import cluster, with_resource
from tests.steady import PATIENCE_S
from tests.unit.core.facts import facts
from tests.unit.core.states import active, run

HERE = "127.0.0.1"
SPEC = with_resource(cluster(), "mail", ResourceSpec(name="ip", agent="hamail:vip", parameters={"address": HERE}))
EXPIRES = datetime(2030, 1, 1, tzinfo=UTC)
BEFORE_MS, AFTER_MS = (int(EXPIRES.timestamp() * 1000) + step for step in (-1000, 1000))
SMTP = {"": "220-wait\r\n220 ready", "EHLO": "250-mail\r\n250 STARTTLS", "STARTTLS": "220 go", "QUIT": "221 bye"}
IMAP = {"": "* OK ready", "a STARTTLS": "a OK go", "a AUTHENTICATE": "a NO", "a LOGOUT": "* BYE\r\na OK"}
POP3 = {"": "+OK ready", "STLS": "+OK go", "AUTH": "-ERR", "QUIT": "+OK"}


@pytest.fixture
def tls(tmp_path):
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=mail")
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), 1, datetime(2020, 1, 1), EXPIRES.replace(tzinfo=None)
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (tmp_path / "pem").write_bytes(private + builder.sign(key, hashes.SHA256()).public_bytes(pem))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "pem")
    return context


@contextlib.asynccontextmanager
async def serving(service, replies, tls):
    """Yield the port, and a list of the commands that have arrived. `replies` may be changed meanwhile."""
    heard = []

    async def talk(reader, writer):
        heard.append("")
        with contextlib.closing(writer), contextlib.suppress(OSError):
            if replies[""]:
                writer.write(f"{replies['']}\r\n".encode())
            while line := (await reader.readline()).decode():
                heard.append(command := next(known for known in replies if known and line.startswith(known)))
                writer.write(f"{replies[command]}\r\n".encode())
                if replies[command].endswith(" go"):
                    if tls is None:
                        return
                    await writer.start_tls(tls)

    server = await asyncio.start_server(talk, HERE, 0, ssl=tls if service.endswith("s") else None)
    with contextlib.closing(server):
        yield MailPort(HERE, server.sockets[0].getsockname()[1], service), heard


@pytest.mark.parametrize(
    ("service", "replies", "commands"),
    [
        ("submission", SMTP, ["EHLO", "STARTTLS", "EHLO", "QUIT"]),
        ("imap", IMAP, ["a STARTTLS", "a AUTHENTICATE", "a LOGOUT"]),
        ("imaps", IMAP, ["a AUTHENTICATE", "a LOGOUT"]),
        ("pop3", POP3, ["STLS", "AUTH", "QUIT"]),
    ],
)
async def test_a_conversation_completes_tls_says_goodbye_and_notices_an_expired_certificate(
    service, replies, commands, tls
):
    async with serving(service, replies, tls) as (port, heard):
        assert (await Conversation(service_for_port(port), BEFORE_MS).run()).state is PortState.WORKS
        assert heard == ["", *commands]
        assert (await Conversation(service_for_port(port), AFTER_MS).run()).state is PortState.EXPIRED


@pytest.mark.parametrize(
    ("service", "replies", "state"),
    [
        ("smtp", SMTP | {"STARTTLS": "454 4.7.0 TLS not available due to local problem"}, PortState.TLS),
        ("smtp", SMTP | {"STARTTLS": "454 4.7.0 Error: too many new TLS sessions"}, PortState.BUSY),
        ("smtp", SMTP | {"": "421 too many connections"}, PortState.BUSY),
        ("smtp", SMTP | {"": "554 not from your network"}, PortState.UNKNOWN),
        ("smtp", SMTP | {"": "HTTP/1.1 400"}, PortState.BROKEN),
        ("smtp", SMTP | {"EHLO": "250 no encryption here"}, PortState.WORKS),
        ("imap", IMAP | {"a STARTTLS": "a BAD not enabled"}, PortState.WORKS),
        ("imap", IMAP, PortState.TLS),
        ("imaps", IMAP, PortState.TLS),
    ],
)
async def test_what_a_server_without_working_tls_counts_as(service, replies, state):
    async with serving(service, replies, None) as (port, _):
        assert (await Conversation(service_for_port(port), BEFORE_MS).run()).state is state


async def test_a_knock_does_not_reach_the_service():
    with socket.create_server((HERE, 0)) as server:
        number = server.getsockname()[1]
        for _ in range(5):
            assert (await knock(HERE, number, PATIENCE_S)).state is PortState.WORKS
        assert read_listeners([HERE])[HERE, number] < 5  # A knock gets through only if this process stalls.
        with socket.create_connection((HERE, number)):
            assert read_listeners([HERE])[HERE, number] > 0
        assert ("127.0.0.2", number) not in read_listeners(["127.0.0.2"])
    assert (await knock(HERE, number, PATIENCE_S)).state is PortState.REFUSED
    assert (HERE, number) not in read_listeners([HERE])


@pytest.fixture
def new_prober(tmp_path, monkeypatch):
    monkeypatch.setattr(port_prober, "run_in_thread", lambda _, work: work())
    engine, rpc = SimpleNamespace(spec=SPEC, at_ms=BEFORE_MS), SimpleNamespace(serve=lambda *_: None)
    return lambda: port_prober.PortProber(engine, rpc, None, tmp_path)


async def checked(prober, port, **fields):
    request = PortCheckRequest(nonce=0, group="mail", epoch=1, ports=(port,), talk=(port,), **fields)
    return [result.state for result in (await prober.check(request)).results]


async def test_only_a_port_that_has_worked_can_fail_even_after_a_restart(new_prober, tls):
    replies = SMTP | {"STARTTLS": "454 broken"}
    async with serving("smtp", replies, tls) as (port, heard):
        prober = new_prober()
        assert await checked(prober, port) == await checked(prober, port) == [PortState.UNKNOWN]
        assert heard.count("") == 1
        replies.update(SMTP)
        assert await checked(new_prober(), port) == [PortState.WORKS]
        replies["STARTTLS"] = "454 broken"
        assert await checked(new_prober(), port) == [PortState.TLS]
    assert await checked(new_prober(), port) == [PortState.REFUSED]
    assert await checked(new_prober(), port, forget=(port,)) == [PortState.UNKNOWN]


async def test_a_slow_port_is_busy_and_keeps_its_one_connection(new_prober, tls, monkeypatch):
    replies, prober = dict(SMTP), new_prober()
    async with serving("smtp", replies, tls) as (port, heard):
        assert await checked(prober, port) == [PortState.WORKS]
        replies[""] = ""
        monkeypatch.setattr(port_prober, "SILENT_S", 10**6)
        assert await checked(prober, port, brief=True) == [PortState.BUSY]
        monkeypatch.setattr(port_prober, "SILENT_S", 0)
        assert await checked(prober, port, brief=True) == [PortState.SILENT]
        assert heard.count("") == 2
        await prober.tasks.stop()


async def test_a_node_connects_to_no_other_address_and_sends_no_header_that_is_not_trusted(new_prober, tls):
    async with serving("imap", IMAP, tls) as (port, heard):
        assert await checked(new_prober(), replace(port, address="127.0.0.2")) == []
        assert await checked(new_prober(), replace(port, proxy=True, trusted=())) == [PortState.UNKNOWN]
        assert heard == []


PORTS = (MailPort(HERE, 25, "smtp"), MailPort(HERE, 143, "imap"), MailPort(HERE, 993, "imaps"))


class Cluster:
    """n1's watch of the group. `sees` maps (by, at, port) to a result, where `at` is "" for the floating address."""

    def __init__(self, prober=None):
        self.sees, self.asked, self.now_ms, self.ports = {}, [], 10**6, dict.fromkeys(PORTS, 0)
        self.has_monitored = True
        self.resources, self.last_ports = {r.name: "up" for r in SPEC.groups["mail"].resources}, {}
        local = SimpleNamespace(
            clients=SimpleNamespace(record=lambda *given: setattr(self, "access", given[-1])),
            held={"mail": GroupStatus(epoch=10, state="up", resources=self.resources)},
        )
        peers = SimpleNamespace(peers=("n3", "n2"))
        self.jobs = []
        self.engine = SimpleNamespace(me="n1", spec=SPEC, state=active(SPEC), members=peers, local=local, facts=facts)
        parts = SimpleNamespace(
            shell=SimpleNamespace(engine=self.engine, time_ms=lambda: self.now_ms),
            rpc=SimpleNamespace(is_online=lambda _: True, ask=self.answer),
            prober=SimpleNamespace(
                check=lambda request: self.answer("n1", request),
                last_ports=self.last_ports,
                keep=self.last_ports.__setitem__,
                note_own_ports=lambda *_: None,
                has_offered=lambda _: True,
            ),
            ports=SimpleNamespace(current=lambda *_, **__: asyncio.sleep(0, dict(self.ports))),
            readings=tuple,
            jobs=lambda: self.jobs,
            reports=SimpleNamespace(monitor_now=lambda *_: asyncio.sleep(0, self.has_monitored)),
            run_folder=Path("/nonexistent"),
        )
        parts.prober = prober or parts.prober
        self.watch = clients.GroupWatch(parts, "mail", 10)

    async def answer(self, by, request, *_, **__):
        self.asked.append((by, request))
        usual = PortState.REFUSED if request.node == "n2" else PortState.WORKS
        seen = (self.sees.get((by, request.node, port.number), usual) for port in request.ports)
        found = (state if isinstance(state, PortResult) else PortResult(state) for state in seen)
        return PortCheckResponse(nonce=0, results=tuple(found), tested=request.retest)

    def stop_listening(self, *numbers):
        self.ports = {port: waiting for port, waiting in self.ports.items() if port.number not in numbers}
        self.sees |= fails(PortState.REFUSED, *numbers)

    def command(self, command):
        self.engine.state = run(self.engine.state, command, start=self.engine.state.applied + 1)

    def clear(self):
        self.command(c.ClearFailures(at_ms=self.now_ms, group="mail"))

    async def rounds(self, count=3):
        for _ in range(count):
            self.now_ms += 8000
            await self.watch._check_ports()
            await self.watch._check_spares()
        return self.access


@pytest.fixture
async def net(monkeypatch):
    monkeypatch.setattr(clients, "HEARTBEAT_WAIT_S", 0)
    found = Cluster()
    await found.rounds(1)
    found.asked.clear()
    return found


def fails(state, *numbers, by=("n2", "n3"), at=""):
    return {(node, at, number): state for node in by for number in numbers}


async def test_only_the_spare_talks_to_the_services_while_all_is_well(net):
    net.watch._talk_due_s = 0
    assert (await net.rounds()).outage is None
    assert {by for by, request in net.asked if request.talk} == {"n2"}


@pytest.mark.parametrize("sign", ["closed ports", "failed", "restarting"])
async def test_nobody_talks_to_postfix_while_dovecot_is_away(net, sign):
    troubles = net.engine.local.held["mail"].troubles
    if sign == "closed ports":
        net.stop_listening(143, 993)
    elif sign == "failed":
        net.resources["dovecot"] = sign
    else:
        troubles["dovecot"] = Trouble(text="", cause=sign, since_ms=0)
    net.watch._talk_due_s = 0
    await net.rounds(1)
    assert {PORTS[0] in request.talk for _, request in net.asked if PORTS[0] in request.ports} == {False}
    net.sees, net.ports, net.resources["dovecot"] = {}, dict.fromkeys(PORTS, 0), "up"
    troubles.clear()
    await net.rounds(1)
    assert any(PORTS[0] in request.talk for _, request in net.asked)


async def test_ports_that_are_closed_for_the_far_server_are_no_outage_and_are_not_checked(net, monkeypatch):
    monkeypatch.setattr(clients, "DOUBT_ROUND_S", 0.001)
    net.sees = fails(PortState.BLOCKED, 25, 143, 993)
    assert (await net.rounds(4)).outage
    net.jobs = [JobReport(group="mail", resource="far", far=FarFacts(ports_closed=True))]
    net.asked.clear()
    watching = asyncio.create_task(net.watch.run())
    while net.access.outage:
        await asyncio.sleep(0.001)
    net.asked.clear()
    await asyncio.sleep(0.02)
    watching.cancel()
    assert not net.asked and not net.access.doubt
    assert (await net.rounds(1)).outage is None and net.access.doubt


async def test_a_failure_counts_when_it_has_lasted_and_no_other_node_disagrees(net):
    net.sees = fails(PortState.BLOCKED, 25, by=["n2"])
    assert (await net.rounds()).outage is None and not net.access.doubt
    net.sees |= fails(PortState.UNKNOWN, 25, by=["n3"])
    assert (await net.rounds(2)).doubt and net.access.outage is None
    outage = (await net.rounds(1)).outage
    assert (outage.kind, outage.ports, outage.resource) == ("connect", (25,), "postfix")
    assert not (outage.partial or outage.busy) and net.access.retested == ("n2",)
    net.sees = {}
    assert (await net.rounds(1)).outage is None and net.access.retested == ()


async def test_a_full_backlog_is_busy_and_an_expired_certificate_may_be_on_the_spare_too(net):
    net.sees, net.ports[PORTS[0]] = fails(PortState.BLOCKED, 25), 100
    assert (await net.rounds()).outage.busy
    net.sees = fails(PortState.EXPIRED, 143, 993)
    assert (await net.rounds()).outage.shared


async def test_clear_accepts_a_closed_port_but_not_the_loss_of_all_ports(net):
    net.sees = fails(PortState.BLOCKED, 25, 143, 993)
    await net.rounds()
    net.engine.state = run(net.engine.state, c.ClearFailures(at_ms=net.now_ms, group="mail"), start=20)
    await net.rounds(1)
    net.sees = fails(PortState.BLOCKED, 143)
    assert (await net.rounds()).outage.partial and not any(request.forget for _, request in net.asked)
    net.engine.state = run(net.engine.state, c.ClearFailures(at_ms=net.now_ms, group="mail"), start=21)
    await net.rounds(1)
    assert {by for by, request in net.asked if request.forget == (PORTS[1],)} == {"n2", "n3"}


async def test_ports_that_nobody_reaches_are_reported_as_unchecked(net):
    net.sees = fails(PortState.UNKNOWN, 25, 143, 993)
    assert (await net.rounds()).all_unchecked and net.access.unchecked == (25, 143, 993) and net.access.outage is None


async def test_a_spare_is_closed_only_where_the_active_node_is_open(net):
    net.sees = fails(PortState.BLOCKED, 25, 993, at="n2") | fails(PortState.BLOCKED, 25, at="n1")
    await net.watch.recheck_spares()
    assert net.access.closed == {"n2": (993,)}
    assert (await net.rounds(1)).filtered == {"n2": (25, 993)} and net.access.closed == {"n2": (993,)}
    net.sees = {}
    await net.watch.recheck_spares()
    assert net.access.closed == {}


SENDING = (MailPort(HERE, 587, "submission"), MailPort(HERE, 465, "submissions"))
UNUSUAL = (MailPort(HERE, 2525, "smtp"), MailPort(HERE, 10143, "imap", proxy=True), MailPort(HERE, 995, "pop3s"))


@pytest.mark.parametrize(
    ("numbers", "reported"),
    [
        ((25,), (25,)),
        ((143, 993), (143, 993)),
        ((465, 587), (465, 587)),
        ((25, 143), (25,)),
        ((143, 465, 995, 2525, 10143), None),
    ],
)
async def test_a_listener_that_disappears_is_an_outage_unless_clients_have_an_alternative(net, numbers, reported):
    net.ports |= dict.fromkeys((*SENDING, *UNUSUAL), 0)
    await net.rounds(1)
    net.stop_listening(*numbers)
    outage = (await net.rounds()).outage
    assert (outage and outage.ports) == reported and not net.access.shut_out and not net.access.unchecked
    assert outage is None or (outage.missing and not outage.partial)


async def test_a_port_behind_a_firewall_is_no_alternative(net):
    net.sees = fails(PortState.UNKNOWN, 143)
    net.stop_listening(993)
    assert (await net.rounds()).outage.ports == (993,)


async def test_clear_gives_up_a_missing_listener_only_after_the_alert(net):
    net.stop_listening(25)
    await net.rounds(1)
    net.clear()
    assert (await net.rounds(2)).outage.missing
    net.clear()
    assert (await net.rounds(1)).outage is None and (await net.rounds()).outage is None
    assert net.last_ports["mail"] == net.asked[-3][1].ports == PORTS[1:]


async def test_a_missing_listener_moves_nothing_because_it_may_have_been_removed_on_purpose(net):
    net.stop_listening(25)
    assert (await net.rounds()).outage.shared


@pytest.mark.parametrize("at_own_address", [True, False])
async def test_a_firewall_is_a_reason_to_move_only_if_the_test_of_a_spare_would_show_it(net, at_own_address):
    net.sees = fails(PortState.BLOCKED, 25)
    if at_own_address:
        net.sees |= fails(PortState.BLOCKED, 25, at="n1")
    assert (await net.rounds()).outage.shared != at_own_address


@pytest.mark.parametrize("has_monitored", [True, False])
async def test_a_confirmation_repeats_the_test_of_the_spare_and_needs_the_monitors_here(net, has_monitored):
    net.sees = fails(PortState.BLOCKED, 25)
    await net.rounds()
    net.asked.clear()
    net.has_monitored = has_monitored
    await net.watch._confirm()
    assert [by for by, request in net.asked if request.retest] == ["n2"]
    assert net.access.confirmed_ms == (net.now_ms if has_monitored else 0)


LATE = PortResult(PortState.BUSY, late=True)


async def test_a_client_that_waits_for_its_greeting_starts_a_conversation_with_that_port(net, monkeypatch):
    monkeypatch.setattr(tcp_sockets, "WAITING_MS", 0)
    with socket.create_server((HERE, 0)) as server:
        port = MailPort(HERE, server.getsockname()[1], "submission")
        net.ports[port] = 0
        await net.rounds(1)
        net.watch._talk_due_s = math.inf
        assert not await net.watch._find_waiting_clients()
        with socket.create_connection((HERE, port.number)) as client, server.accept()[0] as accepted:
            net.watch._looked_s -= PATIENCE_S
            assert await net.watch._find_waiting_clients()
            net.asked.clear()
            await net.rounds(1)
            assert {request.talk for _, request in net.asked if request.talk} == {(port,)}

            accepted.sendall(b"220 ready\r\n")
            client.recv(100)
            client.sendall(b"QUIT\r\n")
            accepted.recv(100)
            net.watch._looked_s -= PATIENCE_S
            assert not await net.watch._find_waiting_clients()


async def test_a_port_that_stays_silent_is_an_outage_since_its_first_late_answer(net):
    net.sees = fails(LATE, 25)
    first_ms = net.now_ms + 8000
    assert (await net.rounds()).outage is None
    net.sees = fails(PortState.SILENT, 25)
    outage = (await net.rounds(1)).outage
    assert (outage.ports, outage.since_ms, outage.connects) == ((25,), first_ms, True)


async def test_a_service_that_drops_its_waiting_clients_does_not_begin_the_wait_again(net):
    first_ms = net.now_ms + 8000
    for result, rounds in ((LATE, 3), (PortState.BROKEN, 1)):
        net.sees = fails(result, 25)
        assert (await net.rounds(rounds)).outage is None
    net.sees = fails(LATE, 25)
    outage = (await net.rounds(1)).outage
    assert (outage.ports, outage.since_ms) == ((25,), first_ms)


async def test_the_pause_of_postfix_after_a_restart_is_no_outage_but_a_longer_silence_is(net, monkeypatch):
    restarted_ms = net.now_ms
    monkeypatch.setattr(clients, "last_restart_ms", lambda *_: restarted_ms)
    net.sees, net.ports[PORTS[0]] = fails(PortState.SILENT, 25), 3
    assert (await net.rounds(8)).outage is None
    assert (await net.rounds(1)).outage is not None


@pytest.mark.parametrize("obstacle", ["", "no result", "late", "restarted", "starting", "unwatched"])
async def test_an_outage_ends_only_when_all_checks_have_passed(net, monkeypatch, obstacle):
    outage = reason("clients.outage", since_ms=5, resource="postfix")
    net.command(c.Annotate(at_ms=10, group="mail", event="trouble", sentence=outage))
    assert net.watch._wants_recheck()
    net.has_monitored = obstacle != "no result"
    net.sees = fails(LATE, 25) if obstacle == "late" else {}
    net.resources["postfix"] = "starting" if obstacle == "starting" else "up"
    if obstacle == "restarted":
        monkeypatch.setattr(clients, "last_restart_ms", lambda *_, times=itertools.count(): next(times))
    if obstacle == "unwatched":
        net.engine.local.held["mail"].troubles["postfix"] = Trouble(text="", cause="unwatched")
    await net.watch._recheck()
    assert net.access.passed_since_ms == (0 if obstacle else 5)
    assert any(request.talk == PORTS for _, request in net.asked) or obstacle == "starting"


async def test_the_first_check_after_a_start_waits_for_a_slow_monitor(net):
    waits_s = asyncio.Queue()

    async def slow_monitor(wait_s=0):
        waits_s.put_nowait(wait_s)
        await asyncio.Event().wait()

    net.watch._parts.reports.monitor_now = slow_monitor
    net.now_ms = net.engine.state.group("mail").since_ms
    watching = asyncio.create_task(net.watch.run())
    assert await waits_s.get() == clients.MONITORS_WAIT_S
    assert not net.access.checked
    watching.cancel()


async def test_the_ports_of_a_service_are_talked_to_in_turn(net):
    talked = []
    for _ in range(2):
        net.watch._talk_due_s = 0
        await net.rounds(1)
        talked += [{port.number for port in request.talk} for _, request in net.asked if request.talk]
        net.asked.clear()
    assert sorted(map(sorted, talked)) == [[25, 143], [25, 993]]


async def test_a_missing_listener_does_not_count_while_its_service_is_down_or_in_maintenance(net):
    net.stop_listening(25)
    net.resources["postfix"] = "failed"
    assert (await net.rounds()).outage is None and not net.access.doubt
    net.resources["postfix"] = "up"
    net.command(c.SetMaintenance(at_ms=0, on=True))
    assert (await net.rounds()).outage is None
    net.command(c.SetMaintenance(at_ms=0, on=False))
    assert (await net.rounds()).outage.ports == (25,)


async def test_the_list_of_ports_survives_a_restart_on_the_node_that_was_asked(new_prober, tls):
    async with serving("smtp", SMTP, tls) as (port, _):
        await checked(new_prober(), port)
    assert new_prober().last_ports == {"mail": (port,)}


async def test_a_save_that_fails_leaves_the_former_list_of_ports(new_prober, monkeypatch):
    def disk_is_full(*_):
        raise OSError

    port = MailPort(HERE, 25, "smtp")
    new_prober().keep("mail", (port,))
    monkeypatch.setattr(disk.RealFile, "write_at", disk_is_full)
    new_prober().keep("mail", ())
    assert new_prober().last_ports == {"mail": (port,)}


async def test_the_list_of_ports_that_0_3_0_has_saved_is_read(new_prober, tmp_path):
    saved = '[["127.0.0.1 25"],{"mail":[{"address":"127.0.0.1","number":25,"service":"smtp"}]}]'
    (tmp_path / port_prober.REACHED_FILE).write_text(saved)
    assert new_prober().last_ports == {"mail": (MailPort(HERE, 25, "smtp"),)}


async def test_a_witness_that_no_longer_gets_through_is_reported_until_clear(net):
    net.sees = fails(PortState.BLOCKED, 25, 993, by=["n3"]) | fails(PortState.UNKNOWN, 143, by=["n3"])
    assert not (await net.rounds(2)).shut_out
    assert (await net.rounds(1)).shut_out == {"n3": (25, 993)} and not net.access.outage and not net.access.doubt
    net.clear()
    await net.rounds(1)
    assert {request.forget for by, request in net.asked if by == "n3"} == {(), (PORTS[0], PORTS[2])}


async def test_the_pause_between_rounds_is_shorter_for_a_suspected_spare_and_after_clear(net, monkeypatch):
    steps = []

    async def sleep(seconds):
        steps.append(seconds)

    async def pause_s():
        steps.clear()
        with monkeypatch.context() as patch:
            patch.setattr(clients, "asyncio", SimpleNamespace(sleep=sleep, to_thread=asyncio.to_thread))
            await net.watch._pause()
        return sum(steps)

    assert await pause_s() == clients.ROUND_S
    net.sees = fails(PortState.BLOCKED, 993, at="n2")
    await net.rounds(1)
    assert await pause_s() == clients.ROUND_S / 2
    net.clear()
    assert await pause_s() == clients.DOUBT_ROUND_S


def in_two_sites(witness_site="paris"):
    """n1's public address is this machine, and n2's is one at which nothing listens."""
    spec, places = cluster(), {"n1": ("berlin", HERE), "n2": ("munich", "127.0.0.2"), "n3": (witness_site, "")}
    nodes = {n: replace(spec.nodes[n], site=site, public_address=at) for n, (site, at) in places.items()}
    mail = replace(spec.groups["mail"], resources=(ResourceSpec(name="postfix", agent="hamail:postfix"),))
    return replace(spec, nodes=nodes, groups={"mail": mail})


@pytest.mark.parametrize(("site", "state"), [("paris", PortState.REFUSED), ("munich", PortState.UNKNOWN)])
async def test_what_has_worked_at_one_public_address_must_work_at_the_next(site, state, tmp_path, tls, monkeypatch):
    monkeypatch.setattr(port_prober, "run_in_thread", lambda _, work: work())
    engine = SimpleNamespace(spec=in_two_sites(site), at_ms=BEFORE_MS, me="n3")
    prober = port_prober.PortProber(engine, SimpleNamespace(serve=lambda *_: None), None, tmp_path)
    async with serving("smtp", SMTP, tls) as (port, _):
        assert await checked(prober, port) == await checked(prober, port, node="n1") == [PortState.WORKS]
        assert await checked(prober, replace(port, address="127.0.0.2")) == [state]
        assert await checked(prober, replace(port, address="127.0.0.3")) == []


async def test_a_port_that_the_other_site_had_is_missed_after_a_move():
    pair = Cluster()
    pair.engine.spec, pair.resources["postfix"] = in_two_sites(), "up"
    pair.last_ports["mail"] = (MailPort("127.0.0.2", 25, "smtp"),)
    pair.stop_listening(25, 143, 993)
    outage = (await pair.rounds()).outage
    assert (outage.missing, outage.ports) == (True, (25,))


async def test_a_port_of_an_unknown_mail_server_that_stops_listening_is_an_outage(net):
    group = SPEC.groups["mail"]
    others = [resource for resource in group.resources if not mail_program_of(resource)]
    net.engine.spec = replace(SPEC, groups={"mail": replace(group, resources=tuple(others))})
    assert (await net.rounds(1)).other_server == (25, 143, 993)
    net.stop_listening(25)
    outage = (await net.rounds()).outage
    assert (outage.ports, outage.resource, outage.partial) == ((25,), "", False)


DOVECOT = ResourceSpec(name="dovecot", agent="hamail:dovecot")
STACK = ResourceSpec(name="stack", agent="hamail:systemd", parameters={"unit": "mailstack"})


def node_with(prober, services, ports):
    """Return the watch of a group with these services, on a node that offers these ports."""
    node = Cluster(prober)
    address = ResourceSpec(name="ip", agent="hamail:vip", parameters={"address": HERE})
    node.engine.spec = replace(SPEC, groups={"mail": replace(SPEC.groups["mail"], resources=(*services, address))})
    node.resources["stack"] = "up"
    node.stop_listening(*(port.number for port in PORTS if port not in ports))
    return node


@pytest.mark.parametrize(
    ("services", "before", "is_missed"),
    [
        ([DOVECOT], PORTS, False),
        ([], PORTS[:1], False),
        ([], PORTS, True),
        ([DOVECOT, STACK], PORTS, True),
        ([DOVECOT, replace(STACK, critical=False)], PORTS, True),
    ],
)
async def test_the_smtp_server_of_the_former_node_is_missed_only_if_it_may_be_the_group_s(
    new_prober, services, before, is_missed
):
    new_prober().keep("mail", before)  # The former active node has asked this one to check these.
    access = await node_with(new_prober(), services, before[1:]).rounds()
    assert (access.outage is not None) == is_missed


async def test_an_smtp_server_outside_the_group_is_missed_on_its_own_node_until_clear(new_prober):
    await node_with(new_prober(), [DOVECOT], PORTS).rounds(1)
    restarted = node_with(new_prober(), [DOVECOT], PORTS[1:])
    assert (await restarted.rounds()).outage.ports == (25,)
    restarted.clear()
    await restarted.rounds(1)
    new_prober().keep("mail", PORTS)  # The group has meanwhile been on a node that still has such a server.
    assert (await node_with(new_prober(), [DOVECOT], PORTS[1:]).rounds()).outage is None
