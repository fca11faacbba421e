"""A stack that starts and stops slowly, has a damaged container, or meets a taken port on the spare."""

from collections.abc import Iterator

import pytest

from tests.cluster.containers import stack_kit
from tests.cluster.containers.stack_kit import Stack
from tests.lab import containers
from tests.lab.cluster import WITNESS
from tests.lab.containers import PROJECT
from tests.lab.instruments import other
from tests.lab.waiting import until
from tests.profiles import administrator
from tests.profiles.administrator import ask, run

pytestmark = [pytest.mark.debian(13), pytest.mark.xdist_group("container remedies")]
SLOW = "services: {server: {stop_grace_period: 1m, environment: {FILTER_S: 6, STOP_S: 23}}}"
OTHER_PROGRAM = "systemd-run --collect --unit other systemd-socket-activate --listen 127.0.0.1:25 --accept true"


@pytest.fixture(scope="module")
def stack() -> Iterator[Stack]:
    with stack_kit.pair(containers.SINGLE) as pair:
        yield pair


def docker(stack: Stack, words: str) -> str:
    return stack.lab.run(stack.lab.active(), f"cd {PROJECT} && docker {words} 2>&1", timeout_s=120).stdout


def test_a_taken_port_is_a_flaw_and_a_reboot_does_not_strand_mail_there(stack: Stack) -> None:
    lab = stack.lab
    lab.run("n2", OTHER_PROGRAM)
    assert lab.run(WITNESS, "hamailctl switchover mail --dry-run", check=False).returncode
    (group,) = administrator.witness(lab).status().groups
    assert [spare.node for spare in group.candidates if spare.flaws] == ["n2"]
    first = lab.nodes["n1"]
    generation = first.generation
    first.run("systemctl reboot", check=False)
    until(lambda: first.generation > generation, "it boots again")
    first.wait_booted()
    stack.wait_for_mail()
    assert lab.active() == "n1"
    lab.run("n2", "systemctl stop other")
    run(lab, WITNESS, "hamailctl clear mail --yes")
    until(lambda: ask(lab, WITNESS, "test spare")["verdict"] == "passed", "the spare passes its rehearsal")


def test_a_damaged_container_is_recreated_with_its_mail(stack: Stack) -> None:
    lab = stack.lab
    active = lab.active()
    with stack.senders() as attempts:
        until(lambda: any(not attempt.error for attempt in attempts), "mail flows")
    before = docker(stack, "compose ps --quiet")
    docker(stack, f"exec {stack.layout.smtp} dd if=/dev/zero of=/etc/postfix/master.cf bs=1000 count=1")
    run(lab, active, "hamailctl switchover mail --yes")
    administrator.wait_for_status(lab, other(active))
    assert docker(stack, "compose ps --quiet") not in ("", before)
    assert not stack.undelivered(attempts)


def test_a_move_waits_for_a_slow_stop_and_a_late_filter(stack: Stack) -> None:
    lab = stack.lab
    active = lab.active()
    lab.nodes[active].run(f"cat >{PROJECT}/compose.override.yaml", input=SLOW)
    docker(stack, "compose up --detach")
    stack.wait_for_mail()
    administrator.wait_for_status(lab, active)
    with stack.senders() as attempts:
        run(lab, active, "hamailctl switchover mail --yes --force")
    until(lambda: not stack.undelivered(attempts), "all mail arrives without a flush by hand")
    since_stop = docker(stack, f"logs {stack.layout.smtp}").partition("stopped in order")[2]
    assert "status=sent" in since_stop
    assert "to=<once@example.test>, relay=none" not in since_stop
