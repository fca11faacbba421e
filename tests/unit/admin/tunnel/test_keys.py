"""Who may add a key to the tunnel, and how each node learns of it."""

import re
from collections.abc import Iterator

import msgspec
import pytest
from msgspec.structs import replace

from hamail.admin.tunnel import refresh, wireguard
from hamail.admin.tunnel.refresh import Members
from hamail.core.model.cluster_spec import NodeSpec
from hamail.pki.enrolment import tunnel_peers
from hamail.pki.enrolment.client import IssuerError, client_for_token
from hamail.pki.enrolment.messages import EnterTunnel, GetTunnel, JoinOffer, PreviewJoin, TunnelPeers
from hamail.pki.enrolment.tunnel_peers import Peer, Tunnel
from tests.unit.admin.setup.kit import make_bench
from tests.unit.pki.enrol_kit import Room, credential, join, member, served
from tests.unit.procedures.tunnel_scenes import FIRST_KEY, TUNNEL, PlayedWireGuard

OLD_KEY = "2" * 43 + "="
NEW_KEY = "3" * 43 + "="
NODES = {name: NodeSpec(name=name, address=peer.address) for name, peer in TUNNEL.peers.items()}


@pytest.fixture
def room(tmp_path, monkeypatch) -> Iterator[Room]:
    for room in served(tmp_path, monkeypatch):
        source = room.cluster_file.read_text()
        room.cluster_file.write_text(re.sub(r'(?m)^address = "[\d.]+(\d)"', r'address = "10.74.60.\1"', source))
        tunnel_peers.save(tmp_path / tunnel_peers.PEERS_FILE, TUNNEL)
        yield room


def enter(token, node="n2", key=OLD_KEY, address="10.0.0.12") -> Tunnel:
    request = EnterTunnel(credential=credential(token), node=node, key=key, addresses=(address,))
    return client_for_token(token)(request, TunnelPeers).tunnel


def test_the_witness_can_fetch_the_key_of_a_server_that_joins_later(room):
    ask = member(room, *join(room.token("n3", witness=True), "n3", witness=True))
    assert enter(room.token("n2")).peers["n1"].key == FIRST_KEY
    second = ask(GetTunnel(), TunnelPeers).tunnel.peers["n2"]
    assert (second.key, second.address, second.endpoint) == (OLD_KEY, "10.74.60.2", "10.0.0.12")


def test_a_token_without_a_name_finds_its_node_by_the_real_address(room):
    token = room.token()
    offer = client_for_token(token)(PreviewJoin(credential=credential(token), addresses=("10.0.0.12",)), JoinOffer)
    assert (offer.node, offer.tunnel) == ("n2", TUNNEL)


def test_an_offer_without_a_tunnel_has_no_field_that_an_older_version_would_refuse():
    assert b"tunnel" not in msgspec.json.encode(JoinOffer(node="n2", witness=False, configuration="", rejoining=False))


def test_a_key_needs_an_unused_token_for_that_node(room):
    token = room.token("n2")
    with pytest.raises(IssuerError):
        enter(token, "n1")
    with pytest.raises(IssuerError):
        enter(replace(token, secret=bytes(20)))
    with pytest.raises(IssuerError):
        client_for_token(token)(GetTunnel(), TunnelPeers)
    join(token, "n2")
    with pytest.raises(IssuerError):
        enter(token)
    assert not (room.keep.folder / tunnel_peers.ARRIVALS_FILE).exists()


def test_another_machine_shuts_a_node_out_only_after_its_revocation(room):
    old = enter(room.token("n2")).peers["n2"]
    room.keep.record_joined("n2")
    with pytest.raises(IssuerError):
        enter(room.token("n2"), key=NEW_KEY, address="10.0.0.99")
    revocation = room.keep.revoke("n2", "it was replaced", at_least=old.since + 1000)
    new = enter(room.token("n2"), key=NEW_KEY, address="10.0.0.99").peers["n2"]
    assert (new.key, new.endpoint) == (NEW_KEY, "127.0.0.1") and new.since >= revocation.below


def test_a_reinstalled_machine_gets_a_newer_entry(room):
    old = enter(room.token("n2")).peers["n2"]
    room.keep.record_joined("n2")
    assert enter(room.token("n2"), key=NEW_KEY).peers["n2"].since > old.since


@pytest.mark.parametrize("field", ["key", "address", "endpoint"])
def test_no_value_can_add_a_line_to_the_file_of_wg_quick(field):
    first = TUNNEL.peers["n1"]
    tunnel = TUNNEL.with_peer("n1", replace(first, **{field: getattr(first, field) + "\n"}))
    with pytest.raises(msgspec.ValidationError):
        msgspec.json.decode(msgspec.json.encode(tunnel), type=Tunnel)


def with_second(tunnel: Tunnel, key: str, since: int) -> Tunnel:
    return tunnel.with_peer("n2", replace(tunnel.peers["n2"], key=key, since=since))


class WitnessNode:
    """The witness, which has joined before the second server."""

    def __init__(self, folder):
        self.machine = make_bench(folder)
        self.machine.path("/etc/hamail").mkdir()
        self.wireguard = PlayedWireGuard(self.machine)
        own = Peer(address="10.74.60.3", endpoint="10.0.0.13", key=wireguard.public_key(self.machine), since=200)
        self.at_join = TUNNEL.with_peer("n3", own)
        wireguard.start(self.machine, self.at_join, "n3")

    def refresh(self, at_issuer, nodes=NODES, **retired):
        def fetch(_):
            if at_issuer is None:
                raise IssuerError("it is off")
            return at_issuer

        return refresh.refresh(self.machine, "n3", Members(nodes=nodes, retired=retired), fetch)


@pytest.fixture
def node(tmp_path):
    return WitnessNode(tmp_path)


def test_a_node_asks_until_it_has_all_keys_and_all_answer(node):
    assert node.refresh(node.at_join) == refresh.AWAITING_PAUSE_S
    complete = with_second(node.at_join, OLD_KEY, 300)
    assert node.refresh(complete) is None
    assert node.wireguard.peer_keys == [FIRST_KEY, OLD_KEY]
    node.wireguard.is_port_open = False
    assert node.refresh(complete) == refresh.SILENT_PAUSE_S


@pytest.mark.parametrize("at_issuer", [None, TUNNEL, with_second(TUNNEL, OLD_KEY, 300)])
def test_a_silent_or_restored_issuer_changes_no_key(node, at_issuer):
    node.refresh(with_second(node.at_join, NEW_KEY, 400))
    before = node.wireguard.config
    assert node.refresh(at_issuer) is None
    assert node.wireguard.config == before


def test_a_replaced_machine_is_dropped_and_its_successor_admitted(node):
    old = with_second(node.at_join, OLD_KEY, 300)
    node.refresh(old)
    assert node.refresh(old, n2=350) == refresh.AWAITING_PAUSE_S
    assert node.wireguard.peer_keys == [FIRST_KEY]
    assert node.refresh(with_second(old, NEW_KEY, 351), n2=350) is None
    assert node.wireguard.peer_keys == [FIRST_KEY, NEW_KEY]


def test_only_a_recorded_removal_drops_a_machine(node):
    complete = with_second(node.at_join, OLD_KEY, 300)
    without_second = {name: NODES[name] for name in ("n1", "n3")}
    node.refresh(complete, without_second)
    assert node.wireguard.peer_keys == [FIRST_KEY, OLD_KEY]
    assert node.refresh(complete, without_second, n2=250) is None  # The coordinator's clock was behind.
    assert node.wireguard.peer_keys == [FIRST_KEY]
