"""An ordinary pair with two Postfix instances and an SSH server, for the tests of sync."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from tests.cluster.conftest import NAME, SAY, missing
from tests.lab import ordinary, profile
from tests.lab.lab import Lab, Missing
from tests.lab.node import Node
from tests.profiles.administrator import make_pair, wait_for_status, witness

PROFILE = replace(profile.load("instances"), packages=("openssh-server",))
MAIN_CF = "/etc/postfix/main.cf"
USERS = "/etc/dovecot/users"
VMAILBOX = "/etc/postfix/vmailbox"
ADD_USER = f"""
echo "$0@example.test:{{SHA512-CRYPT}}$(openssl passwd -6 secret):5000:5000::/home/vmail/example.test/$0::" >>{USERS}
echo "$0@example.test example.test/$0/" >>{VMAILBOX}; postmap {VMAILBOX}
"""


@contextmanager
def ordinary_pair(letter: str) -> Iterator[Lab]:
    lab = Lab(f"{NAME[:6]}{letter}", **SAY)
    try:
        lab.up(hamail=False, furnish=lambda node: ordinary.furnish(lab, node, PROFILE), profile=PROFILE)
        make_pair(lab, PROFILE)
        wait_for_status(lab, "n1")
        for node in lab.nodes.values():
            node.run("rm /etc/ssh/ssh_host_*; ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key")
            node.run("systemctl restart ssh")
        yield lab
    except Missing as error:
        missing(error)
    finally:
        lab.down()


def sync(node: Node, options: str = "--yes", code: int = 0) -> dict[str, Any]:
    done = node.run(f"hamailctl sync {options} --json", check=False, timeout_s=120)
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)["transfers"][0]


def changes(transfer: dict[str, Any]) -> dict[str, str]:
    return {change["path"]: change["conflict"] or change["action"] for change in transfer["changes"]}


def has(node: Node, text: str, file: str) -> bool:
    return text in node.run(["cat", file], check=False).stdout


def is_active_on(lab: Lab, node: str) -> bool:
    group = witness(lab).status().groups[0]
    return group.owner == node and group.phase == "active"
