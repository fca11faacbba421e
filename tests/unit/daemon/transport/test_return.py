"""How soon a link is back after its path has returned. The faults are played, and test_partition.py has real ones."""

import asyncio
import contextlib
import errno
import socket

import pytest

from hamail.core.quorum.failure_detector import heartbeat_interval_ms
from hamail.core.timing import derive
from hamail.daemon.transport import connector, dialer
from hamail.daemon.transport.sockets import AckTracker, begin_connect
from hamail.daemon.transport.transport import FIRST
from tests.steady import reserve_port
from tests.unit.daemon.transport.kit import Node, now_ns, until

PORTS = dict.fromkeys(("n1", "n2"), reserve_port())
HEARTBEAT_S = heartbeat_interval_ms(derive(1000, 5)) / 1000
CONNECT_MAX_S = dialer.CONNECT_MAX_MS / 1000


class Path:
    """The path between two nodes. While it is away, nothing is acknowledged, and `connect` opens the connections."""

    def __init__(self, monkeypatch, sockets):
        self.connect = begin_connect
        self.connects = 0
        self.stalled_at_ns = None
        self._sockets = sockets
        monkeypatch.setattr(connector, "begin_connect", self._begin_connect)
        monkeypatch.setattr(AckTracker, "stalled_ms", lambda _, at_ns: self._stalled_ms(at_ns))

    def _begin_connect(self, address, source):
        self.connects += 1
        return self.connect(address, source)

    def _stalled_ms(self, at_ns):
        return 0 if self.stalled_at_ns is None else (at_ns - self.stalled_at_ns) // 1_000_000

    def unanswered(self, *_):
        """Return a socket that never becomes writable."""
        near, _far = map(self._sockets.enter_context, socket.socketpair())
        near.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                near.send(bytes(65_536))
        return near

    def unreachable(self, *_):
        raise OSError(errno.ENETUNREACH, "no route")


@pytest.fixture
def path(monkeypatch, steady_clock):
    with contextlib.ExitStack() as sockets:
        yield Path(monkeypatch, sockets)


@contextlib.asynccontextmanager
async def linked(pki, **changes):
    """Yield n1 once it has a link to n2. n2 does not dial, so it cannot prompt n1 to dial."""
    async with Node(pki, "n2", PORTS) as two:
        two.transport._peers["n1"].dialers[FIRST].stop()
        async with Node(pki, "n1", PORTS, **changes) as one:
            await until(lambda: one.transport.links()["n2"].up)
            yield one


@pytest.mark.parametrize("away_s", [0.32, 0.45, 0.72, 1.95])
@pytest.mark.parametrize("fault", ["unanswered", "unreachable"])
async def test_a_new_connection_is_reported_within_half_a_heartbeat_of_the_return(pki, path, fault, away_s):
    connections = []
    async with linked(pki, on_new_connection=lambda: connections.append(now_ns())):
        path.stalled_at_ns = now_ns()
        path.connect = getattr(path, fault)
        await asyncio.sleep(away_s)
        path.connect = begin_connect
        assert await until(lambda: len(connections) == 2) < HEARTBEAT_S / 2


async def test_an_answer_counts_although_later_connects_have_begun(path):
    """A distant peer answers later than the next connect begins."""
    answered = []
    path.connect = path.unanswered
    attempt = connector.Connector(
        asyncio.get_running_loop(), ("127.0.0.1", 1), None, repeat=True, on_connected=answered.append, on_error=print
    )
    attempt.connect()
    await until(lambda: path.connects == 3)
    first, *later = attempt._pending
    first.shutdown(socket.SHUT_RDWR)  # This wakes the event loop without an error, as an answer does.
    await until(lambda: answered == [first])
    assert [each.fileno() for each in later] == [-1, -1]
    await asyncio.sleep(HEARTBEAT_S)
    assert path.connects == 3


@pytest.mark.parametrize("renewed", [False, True])
async def test_a_connection_that_recovers_first_is_kept_unless_its_certificate_is_old(pki, path, renewed):
    async with linked(pki) as one:
        path.stalled_at_ns = now_ns()
        path.connect = path.unanswered
        before = path.connects
        await until(lambda: path.connects > before)
        if renewed:
            one.transport.use_certificates(one.transport.load_certificates())
        path.stalled_at_ns = None
        path.connect = begin_connect
        await asyncio.sleep(CONNECT_MAX_S)
        assert len(one.losses("n2")) == renewed


async def test_a_healthy_link_is_not_dialled(pki, path):
    async with linked(pki):
        before = path.connects
        await asyncio.sleep(1)
        assert path.connects == before


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["unanswered", "unreachable"])
async def test_a_peer_that_has_been_away_for_long_is_dialled_slowly(pki, path, fault):
    path.connect = getattr(path, fault)
    async with Node(pki, "n1", PORTS) as one:
        one.transport._peers["n2"].dialers[FIRST].since_ns -= dialer.URGENT_NS
        await asyncio.sleep(2 * CONNECT_MAX_S)
        before = path.connects
        await asyncio.sleep(2 * CONNECT_MAX_S)
        assert 1 <= path.connects - before <= 4
