"""With `requires = "copies"` nobody switches the former owner off, and the addresses must stay with its successor."""

import json
import re
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import NAME, SAY, missing
from tests.cluster.databases import PATIENCE_S, Pair
from tests.cluster.network.provider_kit import SECRET
from tests.cluster.replication.postgresql_kit import POSTGRESQL
from tests.cluster.world import BUILD
from tests.lab import instruments
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.kernel import in_netns
from tests.lab.lab import Lab, Missing
from tests.lab.node import Node
from tests.lab.provider import ADDRESS, TOKEN, Provider, certificate

pytestmark = pytest.mark.alone  # A killed executor must be back before the watchdog fires.

DEEP_MONITOR_S = 32
PUBLIC = f"""
[groups.mail.resources.public]
agent = "hamail:vip"
after = ["database"]
monitor_interval = "500ms"

[groups.mail.resources.public.parameters]
address = "{ADDRESS}/32"
interface = "eth0"
provider = "hetzner-cloud"
servers = "n1=4711 n2=4712"
credentials_file = "{SECRET}"
"""


class Unfenced(Pair):
    def _furnish(self, node: Node) -> None:
        super()._furnish(node)
        file = node.root / "etc/hamail/cluster.toml"
        text = re.sub(r"(?s)\[fencing\.pdu\].*?(?=\[groups)", "", file.read_text())
        text = text.replace("[groups.mail]\n", '[groups.mail]\nrequires = "copies"\n')
        text = re.sub('detection = ".*"', 'detection = "4s"', text)
        file.write_text(text.replace('/24"', f'/24 {self.lab.addresses.vip6}/64"'))

    @property
    def floating(self) -> tuple[str, str]:
        return self.lab.addresses.vip, self.lab.addresses.vip6

    def point_client_at(self, node: str) -> None:
        """This is what happens when that node is the one whose answer the client accepts."""
        for ip in self.floating:
            self.lab.run("client", f"ip neigh replace {ip} lladdr {self.lab.switch.mac(node)} dev eth0 nud reachable")

    def until_client_follows(self, node: str) -> float:
        def macs() -> list[str]:
            table = json.loads(self.lab.run("client", "ip -j neigh").stdout)
            return [entry.get("lladdr") for entry in table if entry["dst"] in self.floating]

        return self.until(lambda: macs() == [self.lab.switch.mac(node)] * 2, PATIENCE_S, "the client's table follows")

    def until_macs_known(self) -> None:
        def known() -> bool:
            return all(self.client(WITNESS).situation().state.node(name).macs for name in MAIL_NODES)

        self.until(known, PATIENCE_S, "the log has the MAC addresses")


@pytest.fixture(scope="module")
def pair() -> Iterator[Unfenced]:
    pair = Unfenced(Lab(f"{NAME[:7]}o", **SAY), POSTGRESQL)
    try:
        pair.start()
        yield pair
    except Missing as error:
        missing(error)
    finally:
        try:
            if pair.nodes:
                pair.save_logs(BUILD / "cluster-logs/former-owner.txt", mail=False)
        finally:
            pair.lab.down()


def test_clients_stay_with_the_successor_of_a_frozen_node(pair: Unfenced) -> None:
    frozen, lab = pair.active, pair.lab
    successor = other(frozen)
    pair.until_macs_known()
    pair.point_client_at(frozen)
    lab.freeze(frozen, pause_watchdog=True)
    print(f"active after {pair.until_active(successor, PATIENCE_S):.1f} s")
    pair.until_client_follows(successor)
    answers = lab.run("client", f"arping -b -c 2 -I eth0 {lab.addresses.vip}", check=False).stdout.lower()
    assert lab.switch.mac(frozen) in answers, "the story needs a kernel that still answers"

    epoch = pair.epoch()
    pair.never(lambda: "address-conflict mail" in pair.alerts(successor), DEEP_MONITOR_S, "it counts as a stranger")
    for _ in range(3):  # The usual repeats of the announcement have long ended.
        pair.point_client_at(frozen)
        print(f"the client is back after {pair.until_client_follows(successor):.1f} s")
    assert (pair.active, pair.epoch()) == (successor, epoch) and not pair.failures()

    # The successor forgets all that it has heard, and is given the group again.
    node = pair.nodes[successor]
    node.run("systemctl kill -s KILL --kill-whom=main hamaild hamail-executor")
    pair.until(lambda: pair.active == successor and pair.epoch() > epoch, PATIENCE_S, "a second grant")
    pair.point_client_at(frozen)
    pair.until_client_follows(successor)
    with pair.writers.writing():
        pair.until_written()

    lab.thaw(frozen)
    pair.until_whole()
    pair.until_client_follows(successor)
    pair.until(
        lambda: node.run("kill -0 $(cut -d' ' -f1 /run/hamail-agents/*.repeat)", check=False).returncode, PATIENCE_S
    )
    pair.check_nothing_lost(successor)


def test_a_cut_off_owner_leaves_the_provider_s_address_alone(pair: Unfenced, tmp_path) -> None:
    former, lab, host = pair.active, pair.lab, pair.lab.addresses.v4("pdu")
    successor, trusted = other(former), certificate(tmp_path, host)
    with in_netns(instruments.netns(lab, "pdu")):
        mock = Provider(host, trusted)
    try:
        credentials = f"token = {TOKEN}\nurl = {mock.url}/hetzner-cloud\nca_file = /etc/hamail/provider.pem\n"
        mock.main_ips = {name: lab.addresses.v4(name) for name in MAIL_NODES}
        for name in MAIL_NODES:
            pair.nodes[name].run("cat >/etc/hamail/provider.pem", input=trusted.read_text())
            pair.nodes[name].run(f"umask 077; cat >{SECRET}", input=credentials)
        pair.apply(pair.source() + PUBLIC, former)
        pair.until(lambda: mock.at == former, PATIENCE_S, "the address arrives")
        pair.until_whole()

        # Its clock says that its lease is valid, as in a machine that was paused. Changed credentials make it ask now.
        lab.partition(former, [successor, WITNESS])
        before = mock.begin("stranger")
        asked = len(mock.requests)
        pair.nodes[former].run(f"touch {SECRET}")
        pair.until(lambda: len(mock.requests) > asked, PATIENCE_S, "it notices the loss")
        assert pair.group(former)["held"]
        pair.until_active(successor, PATIENCE_S)
        assert [move.to for move in mock.moves[before:]] == [successor]

        mock.begin(former)  # A request that was under way arrives late.
        print(f"moved back after {pair.until(lambda: mock.at == successor, PATIENCE_S, 'it is undone'):.1f} s")
        lab.restore()
        pair.until_whole()
        assert [move.to for move in mock.moves[before:]] == [successor, former, successor]
    finally:
        mock.close()
