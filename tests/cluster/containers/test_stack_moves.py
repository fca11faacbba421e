"""A stack moves in every way while senders run. HAMAIL_ROUNDS repeats the whole series."""

import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster import idle_clients
from tests.cluster.containers import stack_kit
from tests.cluster.containers.stack_kit import Stack
from tests.lab import containers, instruments
from tests.lab.cluster import WITNESS
from tests.lab.containers import IMAGE, OWNER, PROJECT
from tests.lab.instruments import other
from tests.lab.pdu import Mode
from tests.lab.profile import PASSWORD
from tests.lab.senders import Attempt
from tests.lab.waiting import until
from tests.profiles import administrator
from tests.profiles.administrator import run

ROUNDS = int(os.environ.get("HAMAIL_ROUNDS", "1"))
CASES = (("single", "lun"), ("several", "lun"), ("several", "drbd-empty"))
CONTAINER_PROCESSES = "pgrep -x 'master|dovecot|redis-server'"
# The new layer has one file of random bytes, and its checksum.
NEW_IMAGE = f"""
mkdir -p /root/layer && cd /root/layer && head -c 300000 /dev/urandom >new && md5sum new >new.sum
builder=$(docker create {IMAGE} true) && docker cp . $builder:/ && docker commit $builder lab-new && docker rm $builder
"""


def wait_for_takeover(stack: Stack, active: str) -> None:
    def explain() -> str:
        commands = "hamailctl status; hamailctl why; hamailctl events | tail -n 60"
        return f"the spare has taken over:\n{stack.lab.run(other(active), commands, check=False).stdout}"

    def has_taken_over() -> bool:
        """Ask the witness, because a node that is cut off keeps its old view."""
        groups = (stack.lab.status(WITNESS) or {}).get("groups", ())
        return any((group["owner"], group["phase"]) == (other(active), "active") for group in groups)

    until(has_taken_over, explain)


def forgive_failures(stack: Stack, lost: str) -> None:
    """Reset the limits on failovers and on a node's returns, which so many faults in a row would reach."""
    lab = stack.lab

    def is_back() -> bool:
        return all(node["ready"] for node in lab.status(WITNESS)["nodes"])

    until(is_back, f"{lost} is back")
    run(lab, other(lost), "hamailctl clear mail --yes")
    if any(node.get("quarantine") for node in lab.status(WITNESS)["nodes"]):
        run(lab, other(lost), f"hamailctl quarantine --clear {lost}")


def switch_over(stack: Stack, active: str) -> None:
    run(stack.lab, active, "hamailctl switchover mail --yes")


def reboot(stack: Stack, active: str) -> None:
    node = stack.lab.nodes[active]
    generation = node.generation
    node.run("systemctl reboot", check=False)
    until(lambda: node.generation > generation, "it boots again")
    node.wait_booted()


def cut_power(stack: Stack, active: str) -> None:
    stack.lab.cut(active)
    wait_for_takeover(stack, active)
    stack.lab.on(active)


def cut_power_after_new_image(stack: Stack, active: str) -> None:
    stack.lab.run(active, NEW_IMAGE, timeout_s=120)
    cut_power(stack, active)
    stack.lab.run(other(active), "docker run --rm --network none lab-new busybox md5sum -c /new.sum", timeout_s=120)
    stack.lab.run(other(active), "docker rmi lab-new")


def lose_lease(stack: Stack, active: str) -> None:
    """Cut the active node off while the fence device is out of order, so that only its own executor can stop it."""
    lab = stack.lab
    generation = lab.nodes[active].generation
    lab.pdu_mode = Mode.FAIL
    lab.partition(active, [other(active), WITNESS])
    until(lambda: not lab.run(active, f"{CONTAINER_PROCESSES} || findmnt /srv/mail", check=False).stdout, "it stops")
    assert lab.nodes[active].generation == generation
    lab.pdu_mode = Mode.OK
    wait_for_takeover(stack, active)
    lab.heal()
    lab.on(active)


def move_while_hung(stack: Stack, active: str, program: str) -> None:
    lab = stack.lab
    generation = lab.nodes[active].generation
    lab.run(active, f"pkill -STOP -x {program}")
    run(lab, active, "hamailctl switchover mail --yes --force")
    assert lab.nodes[active].generation == generation, "the node was fenced"
    assert not lab.run(active, CONTAINER_PROCESSES, check=False).stdout
    lab.run(active, f"pkill -CONT -x {program}", check=False)


def move_with_hung_dockerd(stack: Stack, active: str) -> None:
    move_while_hung(stack, active, "dockerd")


def move_with_hung_containerd(stack: Stack, active: str) -> None:
    move_while_hung(stack, active, "containerd")


MOVES: tuple[Callable[[Stack, str], None], ...] = (
    switch_over,
    move_with_hung_dockerd,
    reboot,
    move_with_hung_containerd,
    cut_power_after_new_image,
    lose_lease,
    cut_power,
)
PLANNED = (switch_over, reboot)


@pytest.mark.debian(13)
@pytest.mark.parametrize(
    ("layout", "storage"),
    [pytest.param(*case, marks=pytest.mark.xdist_group("container moves, {} on {}".format(*case))) for case in CASES],
)
def test_no_move_loses_mail_or_has_two_active_nodes(layout: str, storage: str, tmp_path: Path) -> None:
    with stack_kit.pair(containers.LAYOUTS[layout], storage) as stack:
        lab = stack.lab
        ledger: list[Attempt] = []
        with instruments.recorder(lab, tmp_path / "evidence.jsonl") as recorder:
            for number, move in enumerate(MOVES * ROUNDS, 1):
                active = lab.active()
                began_s = time.monotonic()
                with stack.senders() as attempts:
                    until(lambda: any(not attempt.error for attempt in attempts), "mail flows")
                    waiting = idle_clients.idle(lab, lab.addresses.vip, f"{OWNER} {PASSWORD}", with_tls=True)
                    idle_clients.until_listed(lab, active, waiting)
                    move(stack, active)
                    wait_for_takeover(stack, active)
                    idle_clients.until_told({move.__name__: waiting})
                    forgive_failures(stack, active)
                    administrator.wait_for_status(lab, other(active))
                    stack.wait_for_mail()
                errors = [attempt.error for attempt in attempts if attempt.error]
                assert move not in PLANNED or not errors, move.__name__
                ledger += attempts
                stack.assert_delivered(other(active), ledger)
                assert not lab.run(active, CONTAINER_PROCESSES, check=False).stdout
                lab.run(other(active), f"cd {PROJECT} && docker compose ps")
                acknowledged = sum(not attempt.error for attempt in ledger)
                took_s = time.monotonic() - began_s
                print(f"MOVE {number} {move.__name__}: {took_s:.0f} s, {len(errors)} failed, {acknowledged} so far")
            evidence = recorder.read()
        assert evidence.spans("n2", "mount"), "the recorder has not seen the storage mounted"
        assert not evidence.overlaps(), f"both servers were active: {evidence.overlaps()}"
