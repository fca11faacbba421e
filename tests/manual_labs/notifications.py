"""A mail relay and a web server on the lab's client, in place of those that the manual names."""

import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests import ROOT
from tests.lab.cluster import NODES
from tests.manual import labs
from tests.manual.reader import Reader

CA_FILE = "/etc/hamail/receiver.pem"
_running = ExitStack()


def start(reader: Reader) -> None:
    """Also makes the manual's channels trust the receivers."""
    lab, world = reader.lab, labs.world_of(reader.lab)
    address, source = lab.addresses.v4("client"), world.source()
    folder = Path(_running.enter_context(tempfile.TemporaryDirectory()))
    command = lab.enter("client", [sys.executable, "-m", "tests.lab.receivers", address, str(folder)])
    _running.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, cwd=ROOT))
    world.until((folder / "got.jsonl").exists, 30, "the receivers listen")
    for node in (lab.nodes[name] for name in NODES):
        node.run(f"install -m 644 /dev/stdin {CA_FILE}", input=(folder / "ca.pem").read_text())
        _running.callback(node.run, f"rm -f {CA_FILE} /etc/hamail/secrets/notify-*")
    _running.callback(world.apply, source)
    reader.step_replace("smtp.example.net", address)
    reader.step_replace("notify add ", f"notify add --ca-file {CA_FILE} ")


def stop(reader: Reader) -> None:
    _running.close()
