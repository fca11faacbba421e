"""The parts of the bench that disturb a cluster under a light mail load: faults, and a busy machine."""

import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from tests.lab import fenced, instruments, mail, probe
from tests.lab.bench_clients import PATIENCE_S, Figures, steady, until
from tests.lab.bench_costs import SETTLE_S, Meter, switch
from tests.lab.bench_results import with_mail
from tests.lab.cluster import WITNESS
from tests.lab.lab import Lab, LabError
from tests.lab.pdu import Mode

BEFORE_S = 2.0  # of undisturbed service before each fault
MAIL_RATE = 5.0
BUSY_LOOPS = 8
LOAD_S = 60.0
MASTER_PID = "/srv/mail/queue/pid/master.pid"


def power_cut(lab: Lab, active: str) -> None:
    lab.cut(active)


def service_kill(lab: Lab, active: str) -> None:
    lab.run(active, f"kill -9 $(cat {MASTER_PID})")


def silent_partition(lab: Lab, active: str) -> None:
    """Every frame of the node vanishes at the switch; it keeps its carrier, and the others keep the PDU."""
    lab.isolate(active)


def reboot(lab: Lab, active: str) -> None:
    lab.run(active, "systemctl reboot", check=False)


def reboot_fence_broken(lab: Lab, active: str) -> None:
    lab.pdu_mode = Mode.FAIL
    reboot(lab, active)


def poweroff(lab: Lab, active: str) -> None:
    lab.run(active, "systemctl poweroff", check=False)


def poweroff_fence_broken(lab: Lab, active: str) -> None:
    lab.pdu_mode = Mode.FAIL
    poweroff(lab, active)


def reboot_spare(lab: Lab, active: str) -> None:
    reboot(lab, instruments.other(active))


def reboot_witness(lab: Lab, _active: str) -> None:
    reboot(lab, WITNESS)


FAULTS: dict[str, Callable[[Lab, str], None]] = {
    "power_cut": power_cut,
    "switchover": switch,
    "service_kill": service_kill,
    "silent_partition": silent_partition,
}
# Each takes as long as a server boots, so they run only where they are named.
ENDINGS: dict[str, Callable[[Lab, str], None]] = {
    "reboot": reboot,
    "reboot_fence_broken": reboot_fence_broken,
    "poweroff": poweroff,
    "poweroff_fence_broken": poweroff_fence_broken,
    "reboot_spare": reboot_spare,
    "reboot_witness": reboot_witness,
}
SCENARIOS = FAULTS | ENDINGS
FIRMWARE_S = 20.0  # that a machine is silent after each of the endings
HARMLESS = ("reboot_spare", "reboot_witness")


def faults(scenarios: Sequence[str], meter: Meter) -> Figures:
    with checked_mail(meter, partial(meter.lab.wait_healthy, PATIENCE_S)):
        for number in range(meter.runs):
            for scenario in scenarios:
                with meter.watched(0 if scenario in HARMLESS else 1):
                    yield from _run(meter, scenario, number)


def busy_machine(meter: Meter) -> Figures:
    """Run busy loops on all cores. Nothing may move."""
    lab = meter.lab
    with checked_mail(meter, partial(meter.lab.wait_healthy, PATIENCE_S)), meter.watched(0), meter.without_moves():
        loops = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in range(BUSY_LOOPS)]
        try:
            time.sleep(LOAD_S)
        finally:
            for loop in loops:
                loop.kill()
                loop.wait()
        time.sleep(SETTLE_S)  # A move that the load has set off may end after it.
        lab.restore()
    yield "busy machine, seconds without a move", LOAD_S


@contextmanager
def checked_mail(meter: Meter, find_active: Callable[[], str]) -> Iterator[None]:
    """Send mail meanwhile, and read it back. Raises LabError if any is lost, or if none was acknowledged."""
    lab = meter.lab
    with instruments.mail_load(lab, meter.build / "mail-faults.jsonl", MAIL_RATE) as load:
        yield
        active = find_active()
        verdict = mail.verdict(load, load.stop(), lambda script: lab.run(active, script).stdout)
    if not verdict.passed or not verdict.acknowledged:
        raise LabError(f"mail was lost, damaged or never accepted: {verdict}")
    lab.say(f"all {verdict.acknowledged} acknowledged mails were read back")


def _run(meter: Meter, scenario: str, number: int) -> Figures:
    lab = meter.lab
    active = lab.wait_healthy(PATIENCE_S)
    for node in lab.nodes.values():
        node.firmware_s = FIRMWARE_S if scenario in ENDINGS else 0.0
    with instruments.probe(lab, meter.build / f"probe-{scenario}-{number}.txt", probe.INTERVAL_MS) as watch:
        _require_undisturbed(watch)
        start = time.monotonic_ns()
        SCENARIOS[scenario](lab, active)
        time.sleep(SETTLE_S)
        until(lambda: steady(watch, start), f"the services are back after {scenario}")
        attempts = watch.stop()
    for service in instruments.SERVICES:
        yield with_mail(scenario, service), probe.outage(attempts, service, start).ms
    lab.restore()
    lab.wait_healthy(PATIENCE_S)
    if scenario in ENDINGS and (cut := fenced.since(lab, start)):
        raise LabError(f"{', '.join(cut)} was to be switched off after {scenario}")


def _require_undisturbed(watch: probe.Probe) -> None:
    """Raises LabError unless both services answer without a break."""
    if not watch.wait_until_up(instruments.SERVICES, PATIENCE_S):
        raise LabError("the services do not answer before the fault")
    since = time.monotonic_ns()
    time.sleep(BEFORE_S)
    failed = [attempt for attempt in watch.attempts() if attempt.started > since and not attempt.ok]
    if failed:
        raise LabError(f"{len(failed)} connections failed before the fault: {failed[0].service} {failed[0].why}")
