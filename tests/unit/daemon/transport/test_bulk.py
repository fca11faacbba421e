"""Links use small segments, and large reports never stand in the way of heartbeats."""

import socket

import pytest
from structlog.testing import capture_logs

from hamail.core.model.peer_messages import ConfigCheckRequest
from hamail.daemon.transport import dialer
from hamail.daemon.transport import frames as transport_frames
from hamail.daemon.transport.frames import FramePart, encode
from hamail.daemon.transport.sockets import SEGMENT_BYTES
from tests.steady import reserve_port
from tests.unit.daemon.transport.kit import HOSTS, Node, message, until

pytestmark = pytest.mark.usefixtures("steady_clock")
PORTS = dict.fromkeys(("n1", "n2"), reserve_port())
LARGE = ConfigCheckRequest(nonce=1, source="x" * 20_000)


async def test_a_lease_passes_a_large_message(pki):
    async with Node(pki, "n1", PORTS) as one, Node(pki, "n2", PORTS) as two:
        await until(lambda: one.up("n2") and two.up("n1"))
        assert one.transport.send("n2", LARGE) and one.transport.send("n2", message(2))
        await until(lambda: len(two.received) == 2)
        assert [m for _, m in two.received] == [message(2), LARGE]
        for incoming in two.transport._peers["n1"].incoming.values():
            assert incoming.channel.tls.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= SEGMENT_BYTES


async def test_parts_wait_while_the_link_has_a_backlog_and_go_with_the_link():
    sent, backlog = [], [0]

    def send(frames):
        sent.extend(frames)
        backlog[0] += len(frames[0])
        return True

    sender = transport_frames.PartSender(send, lambda: backlog[0])
    assert sender.add(encode(LARGE))
    await until(lambda: sent)
    sender._send_next_part()
    assert len(sent) == 1
    backlog[0] = None
    await until(lambda: not sender._waiting)
    assert len(sent) == 1


def test_the_parts_of_two_messages_are_never_joined():
    receiver, frame = transport_frames.PartAssembler(), encode(LARGE)
    assert receiver.add(FramePart(message=1, offset=0, data=frame[:100])) is None
    assert receiver.add(FramePart(message=2, offset=100, data=frame[100:])) is None
    assert receiver.add(FramePart(message=3, offset=0, data=frame)) == LARGE


async def test_trying_the_size_of_packets_leaves_the_link_alone_and_logs_nothing(pki):
    async with Node(pki, "n1", PORTS) as one, Node(pki, "n2", PORTS) as two:
        await until(lambda: one.up("n2") and two.up("n1"))
        with capture_logs() as logs:
            assert (await dialer.send_probe((HOSTS["n2"], PORTS["n2"]), HOSTS["n1"], 1400)) == (True, 1400)
            assert await dialer.probe_reduced_mtu(*one.transport.links()["n2"].routes[0]) is None
            await until(lambda: not any(each._handshakes for each in two.transport._listeners.values()))
        assert not logs and not one.losses("n2")


@pytest.mark.parametrize(("limit", "found"), [(1400, 1400), (1499, 1499), (1500, None), (0, None)])
async def test_the_largest_packet_that_arrives_is_found(monkeypatch, limit, found):
    async def arrives(_address, _source, size):
        return (size or 1500) <= limit, size or 1500

    monkeypatch.setattr(dialer, "send_probe", arrives)
    assert await dialer.probe_reduced_mtu(("127.0.0.1", 1), None) == found
