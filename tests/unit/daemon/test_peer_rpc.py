"""Requests between nodes: who is asked, which response counts, and how much work a node takes on."""

import asyncio
from types import SimpleNamespace

import pytest

from hamail import __version__
from hamail.core.model.peer_messages import ConfigCheckResponse, Ping, Pong, RaftMessage
from hamail.daemon import peer_rpc
from hamail.daemon.peer_rpc import PeerRpc, PeerUnavailable
from tests.steady import PATIENCE_S

PING = Ping(nonce=0)


@pytest.fixture
def node():
    versions = {"n2": __version__, "n3": "0.5.0", "old": "0.4.0"}
    peers = {name: SimpleNamespace(heartbeat=SimpleNamespace(version=version)) for name, version in versions.items()}
    peers["unheard"] = SimpleNamespace(heartbeat=None)
    sent, missed = [], set()
    engine = SimpleNamespace(me="n1", members=SimpleNamespace(peers=peers), missed_nodes=lambda: missed)
    return SimpleNamespace(rpc=PeerRpc(engine, lambda *given: sent.append(given) or True), sent=sent, missed=missed)


async def test_only_the_matching_response_of_the_asked_node_counts(node):
    asking = asyncio.create_task(node.rpc.ask("n2", PING, Pong, PATIENCE_S))
    await asyncio.sleep(0)
    nonce = node.sent[0][1].nonce
    assert node.rpc.receive("n3", Pong(nonce=nonce, at_us=1))
    assert node.rpc.receive("n2", Pong(nonce=nonce + 1, at_us=2))
    assert node.rpc.receive("n2", ConfigCheckResponse(nonce=nonce, problems=()))
    for at_us in (3, 4):
        assert node.rpc.receive("n2", Pong(nonce=nonce, at_us=at_us))
    assert (await asking).at_us == 3
    assert not node.rpc.receive("n2", RaftMessage(payload=b""))


@pytest.mark.parametrize("peer", ["old", "unheard", "n9"])
async def test_a_node_that_might_not_know_the_request_is_sent_nothing(node, peer):
    with pytest.raises(PeerUnavailable):
        await node.rpc.ask(peer, PING, Pong, PATIENCE_S)
    assert not node.sent


async def test_the_wait_can_end_when_the_node_is_lost(node, monkeypatch):
    monkeypatch.setattr(peer_rpc, "ONLINE_CHECK_S", 0.001)
    asking = asyncio.create_task(node.rpc.ask("n2", PING, Pong, 3600, while_online=True))
    await asyncio.sleep(0)
    node.missed.add("n2")
    with pytest.raises(PeerUnavailable):
        await asyncio.wait_for(asking, PATIENCE_S)
    with pytest.raises(PeerUnavailable):
        await node.rpc.ask("n2", PING, Pong, 3600, while_online=True)
    assert len(node.sent) == 1


@pytest.mark.parametrize(("per_peer", "served"), [(False, {1}), (True, {1, 3})])
async def test_requests_beyond_the_limit_get_the_busy_response(node, per_peer, served):
    async def handler(_request):
        return Pong(nonce=0, at_us=1)

    node.rpc.serve(Ping, handler, 1, per_peer=per_peer, busy=Pong(nonce=0, at_us=0))
    for nonce, sender in enumerate(("n2", "n2", "n3"), start=1):
        node.rpc.receive(sender, Ping(nonce=nonce))
    await asyncio.sleep(0)
    assert sorted((pong.nonce, peer) for peer, pong in node.sent) == [(1, "n2"), (2, "n2"), (3, "n3")]
    assert {pong.nonce for _, pong in node.sent if pong.at_us} == served
