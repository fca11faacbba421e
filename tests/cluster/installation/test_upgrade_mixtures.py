"""A lab walks through the mixtures of the newest release with this version, and the active node loses power in each.

On the way, nodes go back to the release, and a dead witness is replaced before the upgrade is complete.
"""

import json
import re
import shutil
from collections.abc import Iterator

import pytest

from hamail import __version__
from tests.cluster.installation.released_world import DPKG_S, ReleasedWorld, released_world
from tests.cluster.world import HEALTHY_S
from tests.lab.cluster import MAIL_NODES, NODES, WITNESS
from tests.lab.instruments import SERVICES, other
from tests.released.lab import NEW_PACKAGE, OLD_PACKAGE, ReleasedLab
from tests.released.releases import NEWEST

OLD, NEW = "old", "new"


class MixedWorld(ReleasedWorld):
    def __init__(self, lab: ReleasedLab) -> None:
        super().__init__(lab)
        self.installed = dict.fromkeys(NODES, OLD)
        self.cuts: list[tuple[str, str, str, str]] = []  # the versions of active node, spare, witness and coordinator

    def prepare(self) -> None:
        """Lift the limits on failovers. A power cut during a delivery would lock a mailbox, so the mail load ends."""
        self.load.stop()
        source = re.sub(r"(?m)^(quarantine|failovers) = .*$", "", self.source())
        source = source.replace("[groups.mail]\n", '[groups.mail]\nfailovers = "off"\n')
        settings = 'detection = "3s"\nquarantine = "off"\npower_on_after_fence = false'
        self.apply(re.sub(r"(?m)^detection = .*$", settings, source))

    def install(self, node: str, version: str, *, healthy: bool = True) -> None:
        package = NEW_PACKAGE if version == NEW else OLD_PACKAGE
        self.nodes[node].run(f"dpkg --force-unsafe-io -i {package}", timeout_s=DPKG_S)
        self.installed[node] = version
        number = __version__ if version == NEW else self.lab.release.version
        peer = other(node) if node in MAIL_NODES else "n1"
        self.until(lambda: self.view(node, by=peer).get("version") == number, HEALTHY_S, f"{node} reports {number}")
        if healthy:
            self.wait_healthy(HEALTHY_S)

    def coordinate_on(self, node: str) -> None:
        """The active node hands the lead to any other, so it is enough to take the third one away for a moment."""
        (third,) = set(NODES) - {node, self.active}
        if self.status(node)["coordinator"] != node:
            self.nodes[third].run("systemctl stop hamaild")
            self.until(lambda: self.status(node)["coordinator"] == node, HEALTHY_S, f"{node} coordinates")
            self.nodes[third].run("systemctl start hamaild")
            self.wait_healthy(HEALTHY_S)

    def switch_over(self) -> None:
        target = other(self.active)
        self.old_ctl(WITNESS, f"switchover mail --to {target} --yes --force")
        self.until_active(target, HEALTHY_S)
        self.wait_healthy(HEALTHY_S)

    def cut_active(self, *, spare_coordinates: bool) -> None:
        active, spare = self.active, other(self.active)
        coordinator = spare if spare_coordinates else WITNESS
        self.coordinate_on(coordinator)
        self.until_seen_on(active)
        self.cuts.append(tuple(self.installed[node] for node in (active, spare, WITNESS, coordinator)))
        self.lab.cut(active)
        took_s = self.until_active(spare, HEALTHY_S)
        with self.probing(f"mixed-with-{self.lab.release}") as probe:
            assert probe.wait_until_up(SERVICES, HEALTHY_S)
        print(f"active, spare, witness, coordinator {self.cuts[-1]}: active again after {took_s:.1f} s")
        self.lab.on(active)
        self.wait_healthy(2 * HEALTHY_S)

    def boots(self) -> dict[str, int]:
        return {node: self.nodes[node].generation for node in MAIL_NODES if self.nodes[node].powered}


@pytest.fixture
def mixed() -> Iterator[MixedWorld]:
    with released_world(NEWEST, "mixed-with", MixedWorld) as world:
        yield world


def cut_with_one_old_mail_server(world: MixedWorld) -> None:
    """Each failover swaps the roles, so two of them cover both orders."""
    world.install(WITNESS, NEW)
    world.cut_active(spare_coordinates=False)
    world.install(other(world.active), NEW)
    world.cut_active(spare_coordinates=False)
    world.cut_active(spare_coordinates=True)
    world.install(WITNESS, OLD)
    world.cut_active(spare_coordinates=False)
    world.cut_active(spare_coordinates=False)


def cut_with_an_old_executor(world: MixedWorld) -> None:
    """It runs under the new hamaild: first on the spare, where it fences, then on the node that is lost."""
    node = world.active
    executor = world.main_pid(node, "hamail-executor")
    world.install(node, NEW)
    world.switch_over()
    world.cut_active(spare_coordinates=True)
    assert (world.active, world.main_pid(node, "hamail-executor")) == (node, executor)
    world.cut_active(spare_coordinates=False)


def go_back_on_the_active_node(world: MixedWorld) -> None:
    """The package refuses that until the node is in standby."""
    node, boots = world.active, world.boots()
    assert world.installed[node] == NEW
    refused = world.nodes[node].run(f"dpkg --force-unsafe-io -i {OLD_PACKAGE}", check=False, timeout_s=DPKG_S)
    assert refused.returncode and "hamailctl standby" in refused.stderr
    assert world.nodes[node].run("dpkg-query -W -f '${db:Status-Abbrev}' hamail").stdout.startswith("ii")
    world.ctl(node, f"standby {node} --yes --force", timeout_s=DPKG_S)
    world.until_active(other(node), HEALTHY_S)
    world.install(node, OLD, healthy=False)
    world.ctl(node, f"unstandby {node}")
    world.wait_healthy(HEALTHY_S)
    world.switch_over()
    world.install(WITNESS, NEW)
    assert (world.active, world.boots()) == (node, boots)


def ask_an_old_peer(world: MixedWorld) -> None:
    assert world.installed[world.active] == OLD
    spare = other(world.active)
    assert world.active in world.client(spare).reports().reports
    assert world.ctl_json(spare, "test mail --to anna@example.test", timeout_s=120)["result"] == "passed"


def replace_the_dead_witness(world: MixedWorld) -> None:
    """It dies before the last node is upgraded, and its successor has another address."""
    active, spare, witness = world.active, other(world.active), world.nodes[WITNESS]
    epoch, boots = world.epoch(), world.boots()
    address = world.lab.addresses.v4(WITNESS).rpartition(".")[0] + ".23"
    replace = f"node replace {WITNESS} --address {address} --i-know-it-is-off {WITNESS} --yes"
    issuer = world.nodes[spare].root / "var/lib/hamail-issuer"
    shutil.copytree(world.lab.folder / "pki/ca", issuer / "1")
    issuer.chmod(0o700)
    (issuer / "state.json").write_text(json.dumps({"cluster": "lab", "joined": NODES}))
    world.nodes[spare].run("systemctl start hamail-issuer.socket")
    witness.run("systemctl stop hamaild; cd /etc/hamail; rm -rf /var/lib/hamail/* *.toml pki/* secrets/*")
    world.until(lambda: not world.view(WITNESS, by=spare)["alive"], HEALTHY_S, "the witness is missed")
    world.install(active, NEW, healthy=False)
    world.until(lambda: world.view(active, by=spare)["ready"] and world.status(spare)["quorum"], HEALTHY_S, "a quorum")
    (join,) = world.ctl_json(spare, replace)["next"]
    witness.run(f"ip -4 address flush dev eth0; ip address add {address}/24 dev eth0; {join} --yes", timeout_s=DPKG_S)
    world.wait_healthy(HEALTHY_S)
    world.until(lambda: not world.client(spare).state().spec.joining, HEALTHY_S, "the new witness votes")
    assert (world.epoch(), world.boots()) == (epoch, boots)


@pytest.mark.xdist_group(f"mixtures with {NEWEST}")
def test_every_mixture_fails_over(mixed: MixedWorld) -> None:
    mixed.prepare()
    cut_with_one_old_mail_server(mixed)
    cut_with_an_old_executor(mixed)
    go_back_on_the_active_node(mixed)
    ask_an_old_peer(mixed)
    mixed.cut_active(spare_coordinates=False)
    assert len({cut[:3] for cut in mixed.cuts}) == 6, "all but the two pure clusters"
    assert len({(cut[1], cut[3]) for cut in mixed.cuts}) == 4, "each version has ordered a fence from each"
    mixed.switch_over()
    replace_the_dead_witness(mixed)
    mixed.check_evidence(0)
