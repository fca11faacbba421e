"""MariaDB is added to a running pair and removed again, and the command is killed while mail is stopped."""

import json
import subprocess
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import NAME, SAY, missing
from tests.cluster.world import World
from tests.lab.lab import Lab, Missing
from tests.manual import labs

PATIENCE_S = 180
ADD = "hamailctl database add mariadb --yes"
# Kills the process that does the work for hamailctl, at the moment when it has stopped MariaDB.
KILL = """
mkdir -p /run/systemd/system/mariadb.service.d
cat >/run/systemd/system/mariadb.service.d/kill.conf <<'END'
[Service]
ExecStopPost=-+/bin/sh -c 'xargs pgrep -P </run/add.pid | xargs kill -KILL; rm /run/add.pid'
END
systemctl daemon-reload
"""


@pytest.fixture
def pair() -> Iterator[World]:
    lab = Lab(f"{NAME[:7]}a", **SAY)
    try:
        labs.pair(lab, "postgresql", "mariadb-server")  # The manual's lab has these packages, so the image is shared.
        for node in lab.nodes.values():
            node.run("systemctl stop postgresql")
        lab.run("n3", "systemctl stop mariadb")
        yield labs.world_of(lab)
    except Missing as error:
        missing(error)
    finally:
        lab.down()


def unfinished(pair: World) -> list[str]:
    status = json.loads(pair.nodes["n1"].run("hamailctl status --json", check=False).stdout)
    return [work["command"] for work in status["unfinished"]]


def rows(pair: World, node: str) -> str:
    return pair.nodes[node].run("mariadb -Ne 'SELECT count(*) FROM mail.users'", check=False).stdout.strip()


def test_a_killed_add_is_finished_by_the_command_that_status_names(pair: World) -> None:
    active = pair.nodes["n1"]
    spare = pair.nodes["n2"]
    active.run("mariadb -e 'CREATE DATABASE mail; CREATE TABLE mail.users AS SELECT 1 AS id'")
    spare.run(ADD, timeout_s=PATIENCE_S)
    active.run(KILL)
    killed = active.popen(["sh", "-c", f"echo $$ >/run/add.pid; exec {ADD}"], stdout=subprocess.DEVNULL)
    assert killed.wait(PATIENCE_S) == 1
    assert pair.group()["phase"] == "idle"

    (command,) = unfinished(pair)
    active.run(f"{command} --yes", timeout_s=PATIENCE_S)
    assert pair.active == "n1"
    pair.until(lambda: rows(pair, "n2") == "1", PATIENCE_S, "the spare has the data")
    pair.until(lambda: all(copy["current"] for copy in pair.group()["copies"]), PATIENCE_S, "current copies")

    for node in (active, spare):
        node.run("hamailctl database remove mariadb --yes", timeout_s=PATIENCE_S)
        node.run("mariadb -e 'INSERT INTO mail.users VALUES (2)'")
    assert pair.active == "n1" and rows(pair, "n1") == rows(pair, "n2") == "2"
    assert not unfinished(pair)
