"""python -m tests.machines: follows the guide for rented servers on three whole machines, and then breaks them."""

import argparse
import fcntl
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress

from tests.lab.lab import top_folder
from tests.machines.cluster import Cluster
from tests.machines.image import MachineImages
from tests.machines.machine import Failure, Machine
from tests.machines.rack import NAMES, Rack
from tests.machines.run import Result, run_step, table
from tests.machines.steps import STEPS, Steps

BEGAN_S = time.monotonic()
INTERRUPTED = 130


def say(line: str) -> None:
    minutes, seconds = divmod(int(time.monotonic() - BEGAN_S), 60)
    print(f"{minutes:3}:{seconds:02}  {line}", flush=True)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.machines", description=__doc__)
    parser.add_argument("--keep", action="store_true", help="leave the machines running at the end")
    parser.add_argument("--from", dest="first", choices=STEPS, help="continue on kept machines, with this step")
    parser.add_argument("--until", dest="last", choices=STEPS, default=list(STEPS)[-1], help="end after this step")
    commands = parser.add_subparsers(dest="command")
    commands.add_parser("down", help="remove kept machines")
    login = commands.add_parser("exec", help="run a command or a shell on a machine")
    login.add_argument("machine", choices=NAMES)
    login.add_argument("script", nargs="?", default="bash")
    return parser.parse_args()


def enter_kept(rack: Rack) -> None:
    if not rack.exists:
        sys.exit("No machines are kept. To keep them: make machines KEEP=1")
    rack.enter_network()


def prepare(rack: Rack, continues: bool) -> Steps:
    images = MachineImages(top_folder() / "images", say)
    (package,) = images.package().glob("*.deb")
    if continues:
        enter_kept(rack)
        rack.on_each(rack.boot, [name for name, machine in rack.nodes.items() if not machine.is_on])
        rack.on_each(Machine.log_in)
    else:
        rack.up(images)
    return Steps(Cluster(rack), package)


def run(rack: Rack, results: list[Result], continues: bool) -> int:
    try:
        steps = prepare(rack, continues)
        for result in results:
            run_step(steps, steps.cluster, result)
    except Failure as failure:
        say(str(failure))
        say("Saving the journals.")
        rack.save_journals()
        return 1
    return 0


def verdict(code: int, results: list[Result], rack: Rack) -> str:
    if code:
        how = "INTERRUPTED" if code == INTERRUPTED else "FAILED"
        return f"{how}. The consoles, the transcript and any journals are in {rack.logs}."
    if len(results) < len(STEPS):
        return f"These steps have passed, which are {len(results)} of the {len(STEPS)} of a whole run."
    return "PASSED. No acknowledged mail was lost, and two machines were never active at once."


def main() -> int:
    options = parse()
    if os.geteuid() or os.uname().machine != "x86_64":
        sys.exit("The machines need root on an x86-64 host.")
    rack = Rack(say)
    if options.command == "exec":
        enter_kept(rack)
        return subprocess.call(rack.nodes[options.machine].enter(["bash", "-c", options.script]))
    top_folder().mkdir(parents=True, exist_ok=True)
    with rack.folder.with_suffix(".lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("Another run is using the machines.")
        if options.command == "down":
            rack.down()
            return 0
        return run_and_clean_up(rack, options)


def run_and_clean_up(rack: Rack, options: argparse.Namespace) -> int:
    names = list(STEPS)
    results = [Result(name) for name in names[names.index(options.first or names[0]) : names.index(options.last) + 1]]
    if not results:
        sys.exit(f"The step {options.last} comes before {options.first}.")
    interruptions = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    for number in interruptions:
        signal.signal(number, signal.default_int_handler)
    code = INTERRUPTED
    try:
        with suppress(KeyboardInterrupt):
            code = run(rack, results, continues=bool(options.first))
    finally:
        for number in interruptions:
            signal.signal(number, signal.SIG_IGN)
        if options.keep:
            say("The machines keep running. To remove them: python -m tests.machines down")
        else:
            rack.down()
    print(f"\n{table(results)}\n\n{verdict(code, results, rack)}")
    return code


if __name__ == "__main__":
    sys.exit(main())
