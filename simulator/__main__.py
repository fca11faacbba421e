"""`python -m simulator`: many seeds, each a simulated cluster under faults. Ends with 1 on a violation."""

import gc
import os
import signal
import sys

from simulator.trial.command import main

if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":  # the real log library iterates sets
        os.environ["PYTHONHASHSEED"] = "0"
        os.execv(sys.executable, [sys.executable, "-m", "simulator", *sys.argv[1:]])  # noqa: S606
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # like Ctrl-C: the totals are still printed
    if sys.implementation.name == "cpython":
        gc.set_threshold(50_000, 20, 20)
    sys.exit(main(sys.argv[1:]))
