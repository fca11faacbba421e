"""A mail server in containers becomes a pair, moves, survives a power cut, and becomes a single server again."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from tests.cluster.containers import stack_kit
from tests.cluster.containers.stack_kit import Stack
from tests.lab import containers, senders
from tests.lab.clients import Folder
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.containers import DEFERRED, OWNER
from tests.lab.instruments import other
from tests.lab.senders import Attempt
from tests.lab.waiting import until
from tests.profiles import administrator
from tests.profiles.administrator import run

FILTER_PORT = 10024
JOURNEYS = (("single", "lun"), ("several", "lun"), ("several", "drbd-empty"))


class Journey:
    def __init__(self, stack: Stack) -> None:
        self.stack = stack
        self.lab = stack.lab
        self.old_mail: dict[str, Folder] = stack.client(self.lab.addresses.v4("n1")).folders(OWNER)
        self.ledger: list[Attempt] = []

    @contextmanager
    def senders(self, host: str = "") -> Iterator[list[Attempt]]:
        with self.stack.senders(host) as attempts:
            until(lambda: any(not attempt.error for attempt in attempts), "mail flows")
            yield attempts
        self.ledger += attempts

    def assert_nothing_is_lost(self, node: str) -> None:
        layout = self.stack.layout
        self.stack.assert_delivered(node, self.ledger)
        assert self.stack.client().folders(OWNER) == self.old_mail
        until(lambda: DEFERRED in dict(containers.waiting(self.lab.nodes[node], layout)), "the deferred mail waits")
        files = self.lab.run(node, ["docker", "exec", layout.smtp, "find", "/etc"]).stdout.split()
        assert {"/etc/deleted", "/etc/replaced/old", "/etc/replaced/new"} & set(files) == {"/etc/replaced/new"}

    def assert_serves(self, node: str) -> None:
        addresses = self.lab.addresses
        self.assert_nothing_is_lost(node)
        assert self.stack.outgoing_address() == addresses.vip
        for host in (addresses.vip, *map(addresses.v6, MAIL_NODES)):
            assert not self.stack.relays_for_stranger(host), host

    def assert_runs_no_container(self, spare: str) -> None:
        for attempt in ("systemctl start docker", "timeout 10 dockerd"):
            self.lab.run(spare, attempt, check=False, timeout_s=120)
            assert not self.lab.run(spare, "pgrep -x 'dockerd|master|dovecot|redis-server'", check=False).stdout

    def set_up(self) -> None:
        with self.senders(self.lab.addresses.v4("n1")):
            self.stack.make_pair()
        self.assert_serves("n1")

    def switch_over(self, target: str) -> None:
        with self.senders() as attempts:
            run(self.lab, other(target), "hamailctl switchover mail --yes")
            administrator.wait_for_status(self.lab, target)
        assert [attempt.error for attempt in attempts if attempt.error] == []
        self.assert_serves(target)
        self.assert_runs_no_container(other(target))

    def cut_power(self, node: str) -> None:
        with self.senders():
            self.lab.cut(node)
            administrator.wait_for_status(self.lab, other(node), lost=node)
        self.assert_nothing_is_lost(other(node))
        self.lab.on(node)
        administrator.wait_for_status(self.lab, other(node))
        self.assert_runs_no_container(node)

    def dissolve(self, keep: str) -> None:
        server = self.lab.nodes[keep]
        with self.senders():
            for node in (other(keep), keep, WITNESS):
                run(self.lab, node, f"hamailctl dissolve --keep {keep} --yes")
        generation = server.generation
        server.run("systemctl reboot", check=False)
        until(lambda: server.generation > generation, "it boots again")
        server.wait_booted()
        # Without hamail, nothing holds senders until the suite's filter listens, and Postfix would defer their mail.
        sockets = ["docker", "exec", self.stack.layout.smtp, "cat", "/proc/net/tcp"]
        until(lambda: f":{FILTER_PORT:04X} " in server.run(sockets, check=False).stdout, "the filter listens")
        self.stack.wait_for_mail()
        assert server.run("pgrep hamaild", check=False).returncode
        self.assert_serves(keep)
        self.assert_runs_no_container(other(keep))


@pytest.mark.debian(13)
@pytest.mark.parametrize(
    ("layout", "storage"),
    [pytest.param(*case, marks=pytest.mark.xdist_group("containers, {} on {}".format(*case))) for case in JOURNEYS],
)
def test_from_one_server_to_a_pair_and_back(layout: str, storage: str) -> None:
    with stack_kit.single_server(containers.LAYOUTS[layout], storage) as stack:
        journey = Journey(stack)
        journey.set_up()
        journey.switch_over("n2")
        journey.switch_over("n1")
        journey.cut_power("n1")
        journey.dissolve(keep="n2")


def use_containerds_store(stack: Stack) -> None:
    """Create the stack again in the image store of a new Docker 29, with no setting but the one that Debian needs."""
    feature = '{"features": {"containerd-snapshotter": true}, '
    script = f"""set -e; cd {containers.PROJECT}
        docker compose down --timeout 3 --rmi all
        systemctl stop docker.socket docker containerd
        mkdir /mnt/disk/containerd
        echo /mnt/disk/containerd /var/lib/containerd none bind 0 0 >>/etc/fstab
        mount /var/lib/containerd
        sed -i '1s/^{{/{feature}/' /etc/docker/daemon.json
        systemctl start docker
        docker load -i /root/image.tar
        docker compose up -d"""
    stack.lab.run("n1", script, timeout_s=180)
    until(lambda: not senders.send(stack.lab, (stack.lab.addresses.v4("n1"), 25), 0).error, "a mail is accepted")


@pytest.mark.debian(13)
@pytest.mark.xdist_group("containers, containerd's store")
def test_the_images_of_containerd_move_too(monkeypatch: pytest.MonkeyPatch) -> None:
    # That store keeps each image both packed and unpacked.
    monkeypatch.setattr(containers, "up", partial(containers.up, disk_bytes=2 * containers.DISK_BYTES))
    with stack_kit.single_server(containers.SINGLE) as stack:
        lab = stack.lab
        journey = Journey(stack)
        use_containerds_store(stack)
        journey.set_up()
        journey.switch_over("n2")
        assert lab.run("n1", "systemctl start containerd; pgrep containerd", check=False).returncode

        lab.run("n2", ["docker", "exec", stack.layout.smtp, "sh", "-c", "mkdir /box && touch /box/dovecot-uidlist"])
        until(lambda: "/box" in str(administrator.witness(lab).status().alerts), "the mail in a layer is reported")
        lab.run("n2", ["docker", "exec", stack.layout.smtp, "rm", "-r", "/box"])
        administrator.wait_for_status(lab, "n2")

        # The next stop ends in a kill, which leaves mounts and containerd's helpers behind.
        lab.run("n2", "systemctl kill --kill-whom=main --signal=STOP containerd")
        run(lab, "n2", "hamailctl switchover mail --yes")
        administrator.wait_for_status(lab, "n1")
        assert lab.run("n2", "pgrep containerd || findmnt /srv/mail", check=False).returncode
        journey.cut_power("n1")
        journey.dissolve(keep="n2")


@pytest.mark.debian(13)
@pytest.mark.xdist_group("containers, a second set-up")
def test_a_dissolved_stack_becomes_a_pair_again() -> None:
    with stack_kit.single_server(containers.SINGLE) as stack:
        journey = Journey(stack)
        journey.set_up()
        journey.dissolve(keep="n1")
        run(stack.lab, "n1", "hamailctl node erase --before-init --yes")
        for node in ("n2", WITNESS):
            run(stack.lab, node, "hamailctl node erase --yes")
        journey.set_up()
        journey.switch_over("n2")
