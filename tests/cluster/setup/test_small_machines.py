"""Each node has a tenth of a core, and all settings are the defaults. The tests build on each other."""

import json
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from tests.cluster.conftest import NAME, SAY, missing
from tests.lab import ordinary, profile
from tests.lab.cluster import WITNESS
from tests.lab.lab import Lab, Missing
from tests.lab.waiting import until
from tests.profiles import administrator

CORES = 0.1
PROFILE = replace(profile.load("maildir"), packages=("openssh-server", "restic"))
INIT_S = 1200
# While a command runs, a tenth of a core can be too little for a prompt greeting. These warnings are then correct.
SPEED_WARNINGS = ("service-slow", "node-overloaded")
NEW_HOST_KEY = """
rm /etc/ssh/ssh_host_*; ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key; systemctl restart ssh
"""
NEW_KEY = "mkdir -p /root/.ssh; ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519; cat /root/.ssh/id_ed25519.pub"


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    lab = Lab(f"{NAME[:6]}s", **SAY)
    try:
        lab.up(hamail=False, furnish=lambda node: ordinary.furnish(lab, node, PROFILE), profile=PROFILE, volatile=True)
        allow_ssh(lab)
        for node in lab.nodes.values():
            node.machine.limit_processor(CORES)
        yield lab
    except Missing as error:
        missing(error)
    finally:
        lab.down()


def allow_ssh(lab: Lab) -> None:
    """Let n1 log in to n2 for `backup setup`, and to the witness, which keeps the backups."""
    key = lab.nodes["n1"].run(NEW_KEY).stdout
    for name in ("n2", WITNESS):
        lab.nodes[name].run(NEW_HOST_KEY)
        lab.nodes[name].run("mkdir -p /root/.ssh; cat >>/root/.ssh/authorized_keys", input=key)
        lab.nodes["n1"].run(f"ssh-keyscan {lab.addresses.v4(name)} >>/root/.ssh/known_hosts")


def hamailctl(lab: Lab, node: str, words: str) -> Any:
    """Run a command once. It must succeed."""
    began_s = time.monotonic()
    output = lab.nodes[node].run(f"hamailctl {words} --json", timeout_s=administrator.COMMAND_S).stdout
    lab.say(f"hamailctl {words} took {time.monotonic() - began_s:.0f} s")
    return json.loads(output)


def wrong_apart_from_speed(lab: Lab, active: str) -> str:
    status = msgspec.to_builtins(administrator.witness(lab).status())
    status["alerts"] = [alert for alert in status["alerts"] if alert["name"] not in SPEED_WARNINGS]
    return administrator.wrong_status(status, active, lost="")


def wait_for_checks_from_outside(lab: Lab, active: str) -> None:
    def are_on() -> bool:
        (group,) = administrator.witness(lab).status().groups
        view = group.clients
        if group.owner != active or view is None or not view.access.checked:
            return False
        return view.state == "served" and not view.access.all_unchecked and not view.access.unchecked

    until(are_on, f"{active} is watched from outside")


def test_init_and_join(lab: Lab) -> None:
    administrator.make_pair(lab, PROFILE, INIT_S)
    administrator.wait_until_right(lambda: wrong_apart_from_speed(lab, "n1"))
    wait_for_checks_from_outside(lab, "n1")


def test_doctor(lab: Lab) -> None:
    document = hamailctl(lab, "n1", "doctor --no-dns")
    assert document["incomplete"] == {}
    assert not administrator.judge_doctor(document["lines"], lost="")


def test_backup_setup(lab: Lab) -> None:
    repository = f"sftp:root@{lab.addresses.v4(WITNESS)}:/root/backups"
    document = hamailctl(lab, "n1", f"backup setup {repository} --ssh-key /root/.ssh/id_ed25519 --yes")
    assert document["created"] and document["servers"] == ["n1", "n2"]


def test_switchover(lab: Lab) -> None:
    """The first backup runs meanwhile."""
    checks = hamailctl(lab, "n1", "switchover --dry-run")["preflight"]["checks"]
    assert not [check for check in checks if check["verdict"] == "unknown"]
    assert hamailctl(lab, "n1", "switchover --yes")["result"] == "done"
    wait_for_checks_from_outside(lab, "n2")
    administrator.check_history(lab, ["n1", "n2"])
    assert all(node.generation == 1 and node.powered for node in lab.nodes.values()), "a node was fenced or reset"
