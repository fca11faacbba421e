"""What the walk of `hamailctl protect` needs outside the cluster: two SFTP accounts and a webhook."""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from tests import ROOT
from tests.lab import ordinary, profile, receivers, waiting
from tests.lab.lab import Lab
from tests.profiles.administrator import make_pair, wait_for_status

PROFILE = replace(profile.load("maildir"), packages=("openssh-server", "restic"))
PASSWORD = "sftp-canary"
HOOK = "hook-canary"
NEW_HOST_KEY = "rm /etc/ssh/ssh_host_*; ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key"


def webhook_url(lab: Lab) -> str:
    return f"https://{lab.addresses.v4('client')}:{receivers.WEB_PORT}/{HOOK}"


@contextmanager
def surroundings(lab: Lab) -> Iterator[Path]:
    """n3 has the account vault, and n4 the account anna. Yield the file in which the receivers note each message."""
    for node, user in (("n3", "vault"), ("n4", "anna")):
        lab.nodes[node].run(f"useradd -m {user}; echo {user}:{PASSWORD} | chpasswd")
    with tempfile.TemporaryDirectory() as folder:
        command = lab.enter("client", [sys.executable, "-m", "tests.lab.receivers", lab.addresses.v4("client"), folder])
        with subprocess.Popen(command, stdin=subprocess.PIPE, cwd=ROOT):
            messages = Path(folder, "got.jsonl")
            waiting.until(messages.exists, "the receivers listen")
            for node in lab.nodes.values():
                trust = "cat >/etc/ssl/certs/receiver.pem; openssl rehash /etc/ssl/certs; sync"
                node.run(trust, input=Path(folder, "ca.pem").read_text())
            yield messages


def new_pair(lab: Lab) -> None:
    lab.up(hamail=False, furnish=lambda node: ordinary.furnish(lab, node, PROFILE), profile=PROFILE, newcomer=True)
    for node in lab.nodes.values():
        node.run(f"{NEW_HOST_KEY}; systemctl restart ssh")
    lab.nodes["n4"].run("systemctl stop postfix dovecot")
    make_pair(lab, PROFILE, options=("--detection", "10s"))
    wait_for_status(lab, "n1")
    n1 = lab.nodes["n1"]
    key = n1.run("ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519; cat /root/.ssh/id_ed25519.pub").stdout
    lab.nodes["n2"].run("mkdir -p /root/.ssh; cat >>/root/.ssh/authorized_keys", input=key)
    n1.run(f"ssh-keyscan {lab.addresses.v4('n2')} {lab.addresses.v4('n4')} >>/root/.ssh/known_hosts")
