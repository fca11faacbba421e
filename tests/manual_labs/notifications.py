"""A mail relay and a web server on the lab's client, in place of those that docs/monitoring.md names."""

import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from tests import ROOT
from tests.lab import receivers
from tests.lab.cluster import NODES
from tests.manual import labs
from tests.manual.reader import Reader

CA_FILE = "/etc/hamail/receiver.pem"
_running = ExitStack()


def start(reader: Reader) -> None:
    """Also puts the secrets on the nodes, and makes the page's channels trust the receivers."""
    lab, world = reader.lab, labs.world_of(reader.lab)
    address, source = lab.addresses.v4("client"), world.source()
    folder = Path(_running.enter_context(tempfile.TemporaryDirectory()))
    command = lab.enter("client", [sys.executable, "-m", "tests.lab.receivers", address, str(folder)])
    _running.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, cwd=ROOT))
    world.until((folder / "got.jsonl").exists, 30, "the receivers listen")
    files = {
        "/etc/hamail/secrets/notify-chat": ("600", f"https://{address}:{receivers.WEB_PORT}/hook\n"),
        "/etc/hamail/secrets/notify-relay": ("600", f"{receivers.PASSWORD}\n"),
        CA_FILE: ("644", (folder / "ca.pem").read_text()),
    }
    for node in (lab.nodes[name] for name in NODES):
        for path, (mode, text) in files.items():
            node.run(f"install -m {mode} /dev/stdin {path}", input=text)
        _running.callback(node.run, ["rm", "-f", *files])
    _running.callback(world.apply, source)
    reader.step_replace("smtp.example.net", address)
    reader.step_replace('username = "hamail@example.org"', f'username = "{receivers.USER}"\nca_file = "{CA_FILE}"')
    reader.step_replace('format = "slack"', f'ca_file = "{CA_FILE}"\nformat = "slack"')


def stop(reader: Reader) -> None:
    _running.close()
