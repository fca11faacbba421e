"""A server loses its connections and tells its clients, with real packets between two network namespaces."""

import select
import socket
import struct
import subprocess
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from hamail.ocf import saved_state
from hamail.services.drain import client_list, former_clients, recorder
from hamail.services.drain.client_list import ClientList
from hamail.services.drain.connections import ends_of
from hamail.services.drain.recorder import Recorder
from tests.cluster.idle_clients import STRICT_FIREWALL
from tests.lab.kernel import in_netns

pytestmark = pytest.mark.privileged
ADDRESSES = {"192.0.2.100": "192.0.2.7", "2001:db8::100": "2001:db8::7"}  # The server's, and the client's.
TCP_REPAIR = 19  # A socket in this mode is closed without a packet, as in a power cut.
LINK = """set -e
ip link add eth0 type veth peer name eth0 netns {client}
for side in "100 {server}" "7 {client}"; do
    set -- $side
    nsenter -t $2 -n sh -ec "ip address add 192.0.2.$1/24 dev eth0; ip address add 2001:db8::$1/64 dev eth0 nodad
        ip link set eth0 up; ip link set lo up"
done
"""


class Network:
    def __init__(self, folder, stack):
        self.folder, self._stack, self.now_s = folder, stack, 0.0
        self.resources = "hamail:dovecot"
        server, self._client = self._add_namespace(), self._add_namespace()
        stack.enter_context(in_netns(f"/proc/{server}/ns/net"))
        sh(LINK.format(server=server, client=self._client))
        listener = socket.create_server(("::", 143), family=socket.AF_INET6, dualstack_ipv6=True)
        self._listener = stack.enter_context(listener)

    def _add_namespace(self):
        command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
        holder = self._stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        holder.stdout.readline()
        return holder.pid

    def recorder(self, addresses=tuple(ADDRESSES), *, has_moved=True):
        meta = {"addresses": " ".join(addresses), "mounts": str(self.folder), "resources": self.resources}
        call = SimpleNamespace(meta=lambda name: meta.get(name.removeprefix("hamail_"), "mail"))
        return Recorder(call, has_moved=has_moved)

    def connect(self, address, port=143, own_port=0):
        """Return the client's end and the server's."""
        with in_netns(f"/proc/{self._client}/ns/net"):
            client = socket.create_connection((address, port), 30, (ADDRESSES[address], own_port))
        return self._stack.enter_context(client), self._stack.enter_context(self._listener.accept()[0])

    def lost_client(self, address, port=143):
        """Return the client's end of a connection that was recorded, and that the server has forgotten."""
        recording = self.recorder(has_moved=False)
        recording.record()
        client, server = self.connect(address, port)
        recording.record()
        server.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        server.close()
        return client


def sh(script):
    return subprocess.run(["sh", "-c", script], check=True, capture_output=True, text=True).stdout


@pytest.fixture
def network(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "is_mount", lambda path: path == tmp_path)
    monkeypatch.setattr(saved_state, "RUN", tmp_path / "run")
    with ExitStack() as stack:
        network = Network(tmp_path, stack)
        monkeypatch.setattr(recorder, "boottime_s", lambda: network.now_s)
        yield network


def assert_reset(client):
    with pytest.raises(ConnectionResetError):
        client.recv(1)


@pytest.mark.parametrize("address", ADDRESSES)
def test_a_client_is_told_through_a_strict_firewall(network, address):
    client = network.lost_client(address)
    sh(STRICT_FIREWALL)
    network.recorder().tell()
    assert_reset(client)


@pytest.mark.parametrize("address", ADDRESSES)
def test_a_forwarded_connection_is_listed_as_its_client_sees_it(network, address):
    network.resources = "hamail:containers"
    sh("nft 'add table inet t; add chain inet t c { type nat hook prerouting priority 0; }'")
    sh("nft add rule inet t c tcp dport 1143 redirect to 143")
    network.lost_client(address, 1143)
    assert 1143 in {ends_of(one).server_port for one in ClientList(network.folder).read()}


@pytest.mark.parametrize("is_early", [True, False])
@pytest.mark.parametrize("address", ADDRESSES)
def test_a_new_connection_from_the_same_port_is_spared(network, address, is_early):
    old = network.lost_client(address)
    port = old.getsockname()[1]
    old.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)  # Without a reset, only the new SYN shows that it has ended.
    telling = network.recorder()
    if not is_early:
        sh("nft 'add table inet t; add chain inet t c { type filter hook output priority 0; policy drop; }'")
        telling.tell()
        sh("nft delete table inet t")
    old.close()
    client, server = network.connect(address, own_port=port)
    network.now_s += 1
    telling.tell()
    client.sendall(b"1")
    server.settimeout(30)
    assert server.recv(1) == b"1"
    server.sendall(b"2")
    assert client.recv(1) == b"2"


def test_a_client_is_told_once_its_packets_arrive_and_the_rules_end_later(network):
    client = network.lost_client("192.0.2.100")
    sh("nft 'add table inet t; add chain inet t c { type filter hook prerouting priority -400; policy drop; }'")
    telling = network.recorder()
    telling.tell()
    assert not select.select([client], [], [], 0.6)[0]
    sh("nft delete table inet t")
    network.now_s += 200
    telling.tell()
    assert_reset(client)
    network.now_s += former_clients.TELLING_S
    telling.tell()
    telling.record()
    assert not sh("nft list tables") and not ClientList(network.folder).read()


@pytest.mark.parametrize("options", [{"addresses": ["2001:db8::100"]}, {"has_moved": False}])
def test_nothing_is_sent_for_another_address_or_without_a_move(network, options):
    client = network.lost_client("192.0.2.100")
    network.recorder(**options).tell()
    assert not sh("nft list tables") and not select.select([client], [], [], 0.1)[0]


def test_closed_connections_leave_the_list_and_a_removed_list_comes_back(network):
    recording, clients = network.recorder(), ClientList(network.folder)
    closed, _ = network.connect("192.0.2.100")
    recording.record()
    closed.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    closed.close()
    network.now_s += client_list.RENEWAL_S
    recording.record()
    assert not clients.read()
    (network.folder / client_list.NAME).unlink()
    network.connect("192.0.2.100")
    recording.record()
    network.now_s += recorder.RETRY_S
    recording.record()
    assert len(clients.read()) == 1
