"""Whoever is not a member, or does not behave, loses its own connection and harms nobody else's."""

import asyncio
import contextlib
import errno
import os
import pickle
import resource
import socket
import ssl

import msgspec
import pytest
from structlog.testing import capture_logs

from hamail.daemon.transport import dialer, listener
from hamail.daemon.transport.dialer import WELCOME
from hamail.daemon.transport.frames import FRAME_BYTES_MAX
from tests.screens import mentions
from tests.steady import reserve_port
from tests.unit.daemon.transport.kit import HOSTS, Client, Node, context, message, until

pytestmark = pytest.mark.usefixtures("steady_clock")

PORTS = dict.fromkeys(HOSTS, reserve_port())  # n3 never runs: its place is for the attackers


@pytest.fixture
async def nodes(pki):
    async with Node(pki, "n1", PORTS) as one, Node(pki, "n2", PORTS) as two:
        await until(lambda: one.up("n2") and two.up("n1"))
        yield one, two


class Unharmed:
    """Inside, n1 and n2 keep the very connections they had; at the end they can still talk, and n3 said nothing."""

    def __init__(self, nodes):
        self.one, self.two = nodes

    def marks(self):
        return [
            (link.since_ns, link.hears_since_ns, link.up, link.hears)
            for link in (self.one.transport.links()["n2"], self.two.transport.links()["n1"])
        ]

    async def __aenter__(self):
        self.before = self.marks()
        self.capture = capture_logs()
        self.logs = self.capture.__enter__()
        return self

    def reasons(self):
        return [log["reason"] for log in self.logs if "address" not in log]  # not those of failed attempts to dial

    async def __aexit__(self, kind, *_):
        self.capture.__exit__(None, None, None)
        if kind is not None:
            return
        assert self.marks() == self.before
        nonce = len(self.one.received) + 1
        assert self.two.transport.send("n1", message(nonce))
        await until(lambda: ("n2", message(nonce)) in self.one.received)
        assert self.one.nonces("n3") == []


async def connect_and_wait(one, tls, host=HOSTS["n3"]):
    """Until n1 has closed; the TLS 1.3 client learns of a refusal only with its first read."""
    with contextlib.suppress(OSError, asyncio.IncompleteReadError):
        async with Client(one, tls, host) as client:
            return await client.ended()
    return b""


BAD_CERTIFICATES = {
    "other-authority": (),
    "expired": (),
    "signed-by-a-node": (),
    "other-cluster": (),
    "not-a-member": ("n9",),
    "n1": ("n1",),
    "two-names": (),
    "no-name": (),
    "odd-name": (),
}


@pytest.mark.slow
@pytest.mark.parametrize(("who", "data"), BAD_CERTIFICATES.items())
async def test_wrong_certificates(nodes, pki, who, data, expect_message):
    async with Unharmed(nodes) as check:
        answer = await connect_and_wait(nodes[0], context(pki, who))
        await until(check.reasons)
        assert len(check.reasons()) == 1
        expect_message(check.reasons()[0], *data)
        assert WELCOME not in answer[:1]


async def test_no_certificate(nodes, pki):
    async with Unharmed(nodes) as check:
        await connect_and_wait(nodes[0], context(pki, None))
        await until(check.reasons)
        assert check.reasons() == ["peer did not return a certificate"]


async def test_tls_1_2(nodes, pki):
    async with Unharmed(nodes) as check:
        await connect_and_wait(nodes[0], context(pki, "n3", newest=ssl.TLSVersion.TLSv1_2))
        await until(check.reasons)
        assert check.reasons() == ["unsupported protocol"]


@pytest.mark.parametrize("alpn", [None, "http/1.1", "hamail/2"])
async def test_another_protocol(nodes, pki, alpn, expect_message):
    async with Unharmed(nodes) as check:
        await connect_and_wait(nodes[0], context(pki, "n3", alpn=alpn))
        await until(check.reasons)
        (reason,) = check.reasons()
        expect_message(reason, "hamail/1")


PLAINTEXT = {
    "http": b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n",
    "garbage": bytes(range(255, 0, -1)) * 16,
    "oversize length": b"\x7f\xff\xff\xff" + b"\0" * 100_000,
    "pickle": b"\x40\0\0\0" + pickle.dumps({"type": "request_vote", "term": 10**6}),
}


@pytest.mark.parametrize("data", PLAINTEXT.values(), ids=PLAINTEXT.keys())
async def test_no_tls_at_all(nodes, data):
    async with Unharmed(nodes) as check:
        async with Client(nodes[0], None) as client:
            client.writer.write(data)
            await client.ended()
        await until(check.reasons)
        assert len(check.reasons()) == 1


def framed(body):
    return len(body).to_bytes(4, "big") + body


MISBEHAVIOUR = {
    "garbage": b"\xff" * 64,
    "oversize": (FRAME_BYTES_MAX + 1).to_bytes(4, "big"),
    "wrong type": framed(msgspec.msgpack.encode({"type": "launch"})),
    "pickle": framed(pickle.dumps({"type": "append_entries", "term": 10**9})),
}


@pytest.mark.parametrize("data", MISBEHAVIOUR.values(), ids=MISBEHAVIOUR.keys())
async def test_a_member_that_misbehaves_loses_its_connection(nodes, pki, data, expect_message):
    async with Unharmed(nodes) as check:
        async with Client(nodes[0], context(pki, "n3")) as client:
            assert await client.welcomed()
            client.writer.write(data)
            await client.ended()
        await until(check.reasons)
        assert len(check.reasons()) == 1
        expect_message(check.reasons()[0], replace={r"(?<=: ).+": "LIBRARY ERROR"})


async def test_a_frame_cut_short(nodes, pki, expect_message):
    async with Unharmed(nodes) as check:
        async with Client(nodes[0], context(pki, "n3")) as client:
            assert await client.welcomed()
            client.writer.write(b"\0\0\1\0half")
            await client.writer.drain()
            await until(lambda: nodes[0].transport._peers["n3"].incoming["127.0.0.1"].reader.buffered_bytes)
        await until(check.reasons)
        assert len(check.reasons()) == 1
        expect_message(check.reasons()[0])


async def test_an_unfinished_frame_costs_no_more_than_the_limit(nodes, pki):
    async with Unharmed(nodes), Client(nodes[0], context(pki, "n3")) as client:
        assert await client.welcomed()
        client.writer.write(FRAME_BYTES_MAX.to_bytes(4, "big") + b"\0" * (FRAME_BYTES_MAX - 1))
        await client.writer.drain()
        reader = nodes[0].transport._peers["n3"].incoming["127.0.0.1"].reader
        await until(lambda: reader.buffered_bytes == FRAME_BYTES_MAX + 3)


async def test_frames_before_the_refusal_are_never_delivered(nodes, pki):
    """A non-member may send as soon as its side of the handshake is done."""
    async with Unharmed(nodes):
        with contextlib.suppress(OSError):
            async with Client(nodes[0], context(pki, "not-a-member")) as client:
                client.send(message(1), message(2))
                await client.ended()
        assert [p for p, _ in nodes[0].received if p != "n2"] == []


async def test_idle_handshakes_end(nodes, monkeypatch, expect_message):
    monkeypatch.setattr(listener, "HANDSHAKE_MAX_NS", 200_000_000)
    async with Unharmed(nodes) as check:
        async with Client(nodes[0], None) as silent, Client(nodes[0], None) as dribbling:
            dribbling.writer.write(b"\x16\x03\x01\x02\x00")  # the first bytes of a ClientHello, then nothing
            await silent.ended()
            await dribbling.ended()
        first, second = check.reasons()
        assert first == second
        expect_message(first)


async def test_unproven_connections_are_capped_per_address_and_in_all(nodes, pki, monkeypatch):
    monkeypatch.setattr(listener, "UNKNOWN_HOSTS_PER_SECOND", 1000)
    async with Unharmed(nodes), contextlib.AsyncExitStack() as stack:
        held = next(iter(nodes[0].transport._listeners.values()))._handshakes
        for _ in range(listener.HANDSHAKES_PER_ADDRESS_MAX + 5):
            await stack.enter_async_context(Client(nodes[0], None, "127.0.0.77"))
        await until(lambda: len(held) == listener.HANDSHAKES_PER_ADDRESS_MAX)
        for host in range(100, 150):
            await stack.enter_async_context(Client(nodes[0], None, f"127.0.0.{host}"))
        await until(lambda: len(held) == listener.HANDSHAKES_MAX)
        # A member gets in all the same.
        client = await stack.enter_async_context(Client(nodes[0], context(pki, "n3")))
        assert await client.welcomed()


async def test_strangers_are_limited_in_rate_and_in_log_lines(nodes):
    async with Unharmed(nodes) as check:
        for _ in range(4 * listener.UNKNOWN_HOSTS_PER_SECOND):
            async with Client(nodes[0], None, "127.0.0.77"):
                pass
        await asyncio.sleep(0.05)
        reasons = check.reasons()
        assert len(reasons) == 20 or len(set(reasons)) > 1, "each one is logged, or the rest are turned away together"
        assert len(reasons) <= 21


async def test_listening_survives_a_lack_of_descriptors(nodes, pki):
    """The stock transport stops listening for ever here."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    async with Unharmed(nodes) as check:
        waiting = [socket.socket() for _ in range(4)]
        taken = []
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/proc/self/fd"))) + 8, hard))
            with contextlib.suppress(OSError):
                while True:
                    taken.append(os.open("/dev/null", os.O_RDONLY))
            for client in waiting:
                client.setblocking(False)
                client.connect_ex(nodes[0].transport.address)
            await until(lambda: any(log.get("reason") == os.strerror(errno.EMFILE) for log in check.logs))
        finally:
            for descriptor in taken:
                os.close(descriptor)
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        async with Client(nodes[0], context(pki, "n3")) as client:
            assert await client.welcomed()
        for client in waiting:
            client.close()


@contextlib.asynccontextmanager
async def impostor(pki, who, behave):
    """Answers at n2's address."""
    heard = []

    async def serve(reader, writer):
        with contextlib.suppress(OSError):
            await behave(writer)
            while data := await reader.read(65_536):
                heard.append(data)

    server = await asyncio.start_server(serve, HOSTS["n2"], PORTS["n2"], ssl=context(pki, who, server=True))
    async with server:
        yield heard
        server.close()


async def welcome(writer):
    writer.write(WELCOME)


@pytest.mark.parametrize(
    ("who", "data"),
    [
        ("n3", ("n3",)),
        ("other-cluster", ("n3",)),
        ("expired", ()),
        ("other-authority", ()),
        ("two-names", ()),
    ],
)
async def test_whoever_answers_at_a_peer_s_address_must_be_that_peer(pki, who, data, expect_message):
    with capture_logs() as logs:
        async with impostor(pki, who, welcome) as heard, Node(pki, "n1", PORTS) as one:
            await until(lambda: any(log.get("peer") == "n2" and "address" in log for log in logs))
            expect_message(one.transport.links()["n2"].why, *data)
            assert not one.transport.send("n2", message(1))
            assert one.events == [] and heard == []
            await asyncio.sleep(0.5)  # it dials again and again,
    lines = [log for log in logs if log.get("peer") == "n2" and "address" in log]
    assert len(lines) <= 2  # but says so once


async def test_a_peer_that_accepts_and_is_silent_is_dialled_again(pki, monkeypatch, expect_message):
    monkeypatch.setattr(dialer, "HANDSHAKE_MAX_MS", 150)
    accepted = []

    async def silent(_, writer):
        accepted.append(writer)

    server = await asyncio.start_server(silent, HOSTS["n2"], PORTS["n2"])
    async with server, Node(pki, "n1", PORTS) as one:
        await until(lambda: len(accepted) >= 3)
        expect_message(one.transport.links()["n2"].why)
        server.close()
        for writer in accepted:
            writer.transport.abort()


async def test_a_link_carries_one_direction_only(pki, expect_message):
    async def talk(writer):
        writer.write(WELCOME)
        await writer.drain()
        await asyncio.sleep(0.05)
        writer.write(framed(msgspec.msgpack.encode(message(1))))

    async with impostor(pki, "n2", talk), Node(pki, "n1", PORTS) as one:
        await until(lambda: one.losses("n2"))
        expect_message(one.losses("n2")[0])
        assert one.received == []


async def test_a_refusal_is_told_to_whoever_dials(pki, expect_message):
    """An operator looks for the reason on the node that does not come in."""
    stranger = Node(pki, "n1", PORTS, peers={"n3": (HOSTS["n3"], PORTS["n3"])})
    async with stranger, Node(pki, "n2", PORTS) as two:
        await until(lambda: mentions(two.transport.links()["n1"].why, "n2"))
        expect_message(two.transport.links()["n1"].why, "n1", "n2")
