"""Measures hamail on the lab's real nodes: `python -m tests.lab.bench --runs 5 --settings default --parts idle,faults`.

Each scenario is a fault on the running cluster under a light mail load; what clients see comes from the outside probe,
who held what from the kernel. The part `outages` has no mail load, and the peers get exactly the same. The bench
prints tables against the targets, and writes build/bench.json (and every run, as it ends, to build/bench-runs.jsonl).
The exit code is 0 only when every target is met.
"""

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from rich.console import Console

from tests.lab import bench_costs, bench_peers, bench_scale, fenced, instruments, mail, moves, probe
from tests.lab.bench_costs import SETTLE_S, Figures, Meter, steady
from tests.lab.bench_results import DETECTION, Results, Run, checks, comparison, number, ratios, table
from tests.lab.cluster import WITNESS
from tests.lab.evidence import Evidence, by_component
from tests.lab.lab import Lab, LabError, Missing
from tests.lab.node import NodeError
from tests.lab.pdu import Mode
from tests.lab.report import seconds

BUILD = Path(__file__).resolve().parents[2] / "build"
BEFORE_S = 2.0  # of undisturbed service before each fault
AFTER_S = 5.0  # of watching after a fault, at least
BACK_LIMIT_S = 60.0
HEALTHY_LIMIT_S = 120.0
LOST_MS = BACK_LIMIT_S * 1000  # what is written down for a service that did not come back
MAIL_RATE = 5.0
BUSY_LOOPS = 8
LOAD_S = 60.0
IDLE_S = 60.0
PLAIN_WIDTH = 120  # where the output is no terminal
MASTER_PID = "/srv/mail/queue/pid/master.pid"

# What a step of the bench may end with; everything else is a fault of the bench itself.
FAILURES = (LabError, NodeError, RuntimeError, ValueError, LookupError, OSError, subprocess.SubprocessError)

PARTS = ("faults", "load", *bench_costs.PARTS, "peers")  # in the order in which they run


def power_cut(lab: Lab, active: str) -> None:
    lab.cut(active)


def switchover(lab: Lab, active: str) -> None:
    moves.switchover(lab, active, instruments.other(active))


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
    "switchover": switchover,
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


class Bench:
    def __init__(self, meter: Meter, console: Console) -> None:
        self.meter, self.lab, self.console, self.build = meter, meter.lab, console, meter.build
        self.log = open(self.build / "bench-runs.jsonl", "a")

    def measure(self, setting: str, scenarios: list[str], parts: list[str]) -> Results:
        results = Results(setting)
        self._fresh(setting)
        if scenarios or "load" in parts:
            self._with_mail(results, scenarios, "load" in parts)
        for name, part in bench_costs.PARTS.items():
            if name in parts:
                self._collect(results, name, part(self.meter))
        return results

    def scale(self, name: str) -> Results:
        results = Results(name)
        self._collect(results, "a lab of its own", bench_scale.PARTS[name](self.meter))
        return results

    def peers(self, names: list[str]) -> list[Results]:
        """None where their packages cannot be installed."""
        try:
            self.lab.build(packages=bench_peers.PACKAGES)
        except RuntimeError as error:
            complain(self.console, f"Keepalived and Pacemaker are left out: {error}")
            return []
        found = [Results(name) for name in names]
        for results in found:
            peer = bench_peers.PEERS[results.setting]
            self._collect(results, "idle cost and outages", bench_peers.measure(peer, self.meter))
        return found

    def _collect(self, results: Results, what: str, figures: Figures) -> None:
        def take(results: Results) -> None:
            for name, value in figures:
                results.figures[name] = round(value, 2)
                self.console.print(f"{results.setting}: {name}: {number(value)}")

        with self._doing(f"{results.setting}: {what}"):
            self._attempt(results, what, take)

    def _with_mail(self, results: Results, scenarios: list[str], busy: bool) -> None:
        setting, runs = results.setting, self.meter.runs
        with ExitStack() as stack:
            recorder = stack.enter_context(instruments.recorder(self.lab, self.build / f"evidence-{setting}.jsonl"))
            path = self.build / f"mail-{setting}.jsonl"
            load = stack.enter_context(instruments.mail_load(self.lab, path, MAIL_RATE))
            self._attempt(results, "scenarios", lambda r: self._all(r, runs, scenarios))
            if busy:
                self._attempt(results, "load", self._under_load)
            with self._doing(f"{setting}: reading all mail back"):
                self._attempt(results, "mail", lambda r: self._judge(r, load))
            evidence = recorder.stop()
        results.runs = [self._with_evidence(run, evidence) for run in results.runs]
        results.recorder_percent = 100 * evidence.cpu_s / max(evidence.lasted_s, 1e-9)
        if total := evidence.double_active_ms():
            results.problems.append(f"two nodes active for {total:.0f} ms in all: {by_component(evidence)}")

    def _all(self, results: Results, runs: int, scenarios: list[str]) -> None:
        for turn in range(runs):
            for scenario in scenarios:
                self._one(results, scenario, turn)

    def _fresh(self, setting: str) -> None:
        with self._doing(f"{setting}: booting a lab with detection = {DETECTION[setting]}"):
            self.lab.up(detection=DETECTION[setting], volatile=False)
            active = self.lab.wait_healthy(HEALTHY_LIMIT_S)
        self.console.print(f"{setting}: cluster healthy, active on {active}")

    def _one(self, results: Results, scenario: str, number: int) -> None:
        title = f"{results.setting}: {scenario} {number + 1}"
        started = time.monotonic_ns()
        try:
            with self._doing(title):
                run = self._run(results.setting, scenario, number)
        except FAILURES as error:
            run = Run(
                results.setting,
                scenario,
                number,
                "",
                LOST_MS,
                LOST_MS,
                started,
                time.monotonic_ns(),
                problem=str(error),
            )
        results.runs.append(run)
        self.log.write(json.dumps(run.__dict__) + "\n")
        self.log.flush()
        if run.problem:
            results.problems.append(f"{scenario} {number + 1}: {run.problem}")
            complain(self.console, f"{title}: {run.problem}")
            self._recover()
        else:
            self.console.print(f"{title} of {run.active}: SMTP {seconds(run.smtp_ms)}, IMAP {seconds(run.imap_ms)}")

    def _run(self, setting: str, scenario: str, number: int) -> Run:
        active = self.lab.wait_healthy(HEALTHY_LIMIT_S)
        move = moves.latest(self.lab)
        for node in self.lab.nodes.values():
            node.firmware_s = FIRMWARE_S if scenario in ENDINGS else 0.0
        file = self.build / f"probe-{setting}-{scenario}-{number}.txt"
        with instruments.probe(self.lab, file, probe.INTERVAL_MS) as watch:
            self._undisturbed(watch)
            start = time.monotonic_ns()
            SCENARIOS[scenario](self.lab, active)
            problem = "" if self._back(watch, start) else f"not back within {BACK_LIMIT_S:.0f} s"
            attempts = watch.stop()
        smtp, imap = (min(LOST_MS, probe.outage(attempts, s, start).ms) for s in instruments.SERVICES)
        with self._doing(f"{setting}: {scenario} {number + 1}: back to full redundancy"):
            self.lab.restore()
            self.lab.wait_healthy(HEALTHY_LIMIT_S)
        if scenario in ENDINGS and (cut := fenced.since(self.lab, start)):
            problem = f"{', '.join(cut)} was to be switched off"
        made = len(moves.since(self.lab, move))
        return Run(setting, scenario, number, active, smtp, imap, start, time.monotonic_ns(), made, problem)

    def _undisturbed(self, watch: probe.Probe) -> None:
        """Raises LabError unless both services answer without a break before the fault."""
        if not watch.wait_until_up(instruments.SERVICES, 10):
            raise LabError("the services do not answer before the fault")
        since = time.monotonic_ns()
        time.sleep(BEFORE_S)
        failed = [a for a in watch.attempts() if a.started > since and not a.ok]
        if failed:
            raise LabError(f"{len(failed)} connections failed before the fault: {failed[0].service} {failed[0].why}")

    def _back(self, watch: probe.Probe, start: int) -> bool:
        """Wait until both services have answered every connection for a while after the fault."""
        end = time.monotonic() + BACK_LIMIT_S
        time.sleep(AFTER_S)
        while time.monotonic() < end:
            if steady(watch, start):
                return True
            time.sleep(0.3)
        return False

    def _recover(self) -> None:
        """After a run that went wrong. Raises LabError when the cluster does not come back from it."""
        with self._doing("mending the lab"):
            self.lab.restore()
            self.lab.wait_healthy(HEALTHY_LIMIT_S)

    def _under_load(self, results: Results) -> None:
        """Busy loops on all cores: nothing may move, and nothing may be restarted."""
        self.lab.wait_healthy(HEALTHY_LIMIT_S)
        before = moves.latest(self.lab)
        loops = [subprocess.Popen(["sh", "-c", "while :; do :; done"]) for _ in range(BUSY_LOOPS)]
        try:
            self._wait(f"{results.setting}: {BUSY_LOOPS} busy loops", LOAD_S)
        finally:
            for loop in loops:
                loop.kill()
                loop.wait()
        time.sleep(SETTLE_S)  # a move that the load set off may end after it
        self.lab.restore()
        made = moves.since(self.lab, before)
        results.spurious_moves = len(made)
        results.load_note = "; ".join(f"{m.source} -> {m.target}: {m.trigger}" for m in made)
        self.lab.wait_healthy(HEALTHY_LIMIT_S)
        self.console.print(f"{results.setting}: {len(made)} spurious moves under load {results.load_note}")

    def _active(self, results: Results) -> str:
        """The active node, also of a cluster that is not healthy: then that is noted, and the measuring goes on."""
        try:
            return self.lab.wait_healthy(HEALTHY_LIMIT_S)
        except LabError as error:
            results.problems.append(str(error))
            if active := self.lab.active():
                return active
            raise

    def _judge(self, results: Results, load: mail.MailLoad) -> None:
        active = self._active(results)
        sent = load.stop()
        results.mail = mail.verdict(load, sent, lambda script: self.lab.run(active, script).stdout)

    def _attempt(self, results: Results, what: str, step: Callable[[Results], None]) -> None:
        try:
            step(results)
        except FAILURES as error:
            results.problems.append(f"{what}: {error}")
            complain(self.console, f"{results.setting}: {what}: {error}")

    @staticmethod
    def _with_evidence(run: Run, evidence: Evidence) -> Run:
        double = evidence.double_active_ms(run.start_ns, run.end_ns)
        conclusive = evidence.conclusive(run.start_ns, run.end_ns)
        return Run(**{**run.__dict__, "double_active_ms": double, "conclusive": conclusive})

    def _wait(self, what: str, limit_s: float) -> None:
        end = time.monotonic() + limit_s
        with self._doing(what) as update:
            while (left := end - time.monotonic()) > 0:
                update(f"{what}, {left:.0f} s left")
                time.sleep(min(1.0, left))

    @contextmanager
    def _doing(self, what: str) -> Iterator[Callable[[str], None]]:
        """A spinner on a terminal, a line elsewhere."""
        if self.console.is_terminal:
            with self.console.status(what) as status:
                yield status.update
        else:
            self.console.print(f"{what} ...")
            yield lambda _text: None


def complain(console: Console, text: str) -> None:
    """It may quote a program's output, whose brackets are not markup."""
    console.print(text, style="red", markup=False)


def main() -> int:
    options = arguments()
    console = Console(highlight=False, width=None if sys.stdout.isatty() else PLAIN_WIDTH)
    build = options.out.resolve().parent
    build.mkdir(parents=True, exist_ok=True)
    lab = Lab(options.lab, lambda line: console.print(f"lab: {line}", markup=False))
    measured: dict[str, Results] = {}
    scenarios = options.scenarios if "faults" in options.parts else []
    passed = True

    def save(*more: Results) -> None:
        measured.update({results.setting: results for results in more})
        options.out.write_text(json.dumps({name: r.document() for name, r in measured.items()}, indent=2) + "\n")

    try:
        bench = Bench(Meter(lab, build, options.runs, options.idle), console)
        for setting in options.settings if set(options.parts) - {"peers", *bench_scale.PARTS} else ():
            results = bench.measure(setting, scenarios, options.parts)
            save(results)
            found = checks(results, scenarios, "load" in options.parts)
            passed = passed and all(check.passed for check in found)
            console.print(table(f"{setting} (detection = {DETECTION[setting]})", found))
            if results.recorder_percent:
                console.print(f"recording the evidence took {results.recorder_percent:.1f} % of one core")
            for problem in results.problems:
                complain(console, f"  {problem}")
        if "peers" in options.parts and (peers := bench.peers(options.peers)):
            save(*peers)
            passed = passed and not any(peer.problems for peer in peers)
            console.print(comparison(measured))
        if found := ratios(measured):
            passed = passed and all(check.passed for check in found)
            console.print(table("ratios", found))
        for name in filter(options.parts.__contains__, bench_scale.PARTS):
            save(results := bench.scale(name))
            passed = passed and not results.problems
            console.print(table(name, checks(results, [], False)))
    except Missing as error:
        complain(console, str(error))
        return 1
    finally:
        if not options.keep:
            lab.down()
    console.print(f"[bold]{'PASS' if passed else 'FAIL'}[/]  figures: {options.out}")
    return 0 if passed else 1


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.bench", description=__doc__)
    parser.add_argument("--runs", type=int, default=5, help="of each scenario (default: %(default)s)")
    parser.add_argument("--settings", type=_one_of(DETECTION), default=list(DETECTION), help="default,fast")
    parser.add_argument("--scenarios", type=_one_of(SCENARIOS), default=list(FAULTS), help=",".join(SCENARIOS))
    every_part = (*PARTS, *bench_scale.PARTS)
    parser.add_argument("--parts", type=_one_of(every_part), default=list(PARTS), help=",".join(every_part))
    peers = list(bench_peers.PEERS)
    parser.add_argument("--peers", type=_one_of(peers), default=peers, help=",".join(peers))
    parser.add_argument("--no-extras", dest="parts", action="store_const", const=["faults"], help="--parts faults")
    parser.add_argument("--idle", type=float, default=IDLE_S, metavar="SECONDS", help="(default: %(default)s)")
    parser.add_argument("--lab", default="bench", help="name of the lab (default: %(default)s)")
    parser.add_argument("--out", type=Path, default=BUILD / "bench.json")
    parser.add_argument("--keep", action="store_true", help="leave the lab running")
    return parser.parse_args()


def _one_of(known: Collection[str]) -> Callable[[str], list[str]]:
    def split(text: str) -> list[str]:
        names = text.split(",")
        if unknown := [name for name in names if name not in known]:
            raise argparse.ArgumentTypeError(f"{', '.join(unknown)}: known are {', '.join(known)}")
        return names

    return split


if __name__ == "__main__":
    sys.exit(main())
