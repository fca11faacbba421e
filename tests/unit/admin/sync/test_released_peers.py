"""Sync works with a server that still runs 0.5.0.

The JSON file has what two servers with 0.5.0 have sent each other while `a/table` went from n1 to n2, once with the
command on n1 and once on n2. The entries of the parent folders are left out. Each test replaces one side.
"""

import hashlib
import json
import os
import re
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from hamail.admin.ssh import peers as ssh_peers
from hamail.admin.sync import files, system_users
from hamail.admin.sync.messages import Account
from hamail.system.packages import dpkg
from tests.unit.admin.sync.kit import Cluster

CONVERSATIONS = json.loads(Path(__file__).with_name("conversations_of_0_5_0.json").read_text())
FIELDS_THAT_0_5_0_IGNORES = ("is_automatic", "is_from_active", "mounts")
each_direction = pytest.mark.parametrize(("asking", "answering"), [("n1", "n2"), ("n2", "n1")])


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path, monkeypatch)
    cluster.run_group("a", "n1", ("n1", "n2"))
    for node, table, mtime_s in (("n1", "new", 2000), ("n2", "old", 1000)):
        for name, text in {"state/key.pub": node, "a/main.cf": "alias_maps =\n", "a/table": table}.items():
            cluster.write(node, name, text)
            os.utime(cluster.path(node, name), (mtime_s, mtime_s))
    accounts = {"erin": Account(1500, 1500, hashlib.sha256().hexdigest())}
    monkeypatch.setattr(system_users, "own_accounts", lambda: accounts)
    monkeypatch.setattr(files, "pwd", SimpleNamespace(getpwuid=lambda _: ["mail"]))
    monkeypatch.setattr(files, "grp", SimpleNamespace(getgrgid=lambda _: ["mail"]))
    monkeypatch.setattr(files, "ids_of", lambda *_: (os.geteuid(), os.getegid()))
    monkeypatch.setattr(time, "time_ns", lambda: 5_000_000)
    os_release = tmp_path / "os-release"
    os_release.write_text('NAME="Debian GNU/Linux"\nVERSION_ID="12"\n')
    monkeypatch.setattr(dpkg, "OS_RELEASE", str(os_release))
    return cluster


def as_sent(cluster, message):
    return json.dumps(message).replace("LIVE", str(cluster.live)).encode()


def as_recorded(cluster, data):
    text = data.decode().replace(str(cluster.live), "LIVE")
    message = json.loads(re.sub(r"sync-[\d-]+", "sync-20260101-000000-000", text))
    message["entries"] = {path: entry for path, entry in message["entries"].items() if path.endswith("/table")}
    for version in message["versions"].values():
        for name in FIELDS_THAT_0_5_0_IGNORES:
            version.pop(name, None)
    return {name: value for name, value in message.items() if name not in FIELDS_THAT_0_5_0_IGNORES}


@each_direction
def test_it_answers_as_0_5_0_does(cluster, asking, answering):
    cluster.here = asking
    for turn in CONVERSATIONS[asking]:
        answer = cluster.send(answering, answering, as_sent(cluster, turn["request"]))
        fields = as_recorded(cluster, answer)
        assert {name: fields[name] for name in turn["answer"]} == turn["answer"]  # 0.5.0 ignores further fields.
    assert cluster.path(answering, "a/table").read_text() == "new"


@each_direction
def test_it_asks_as_0_5_0_does(cluster, monkeypatch, asking, answering):
    turns = list(CONVERSATIONS[asking])

    def answer_from_the_record(node, _address, request):
        turn = turns.pop(0)
        assert (node, as_recorded(cluster, request)) == (answering, turn["request"])
        return as_sent(cluster, turn["answer"])

    monkeypatch.setattr(ssh_peers, "send", answer_from_the_record)
    assert cluster.sync(on=asking) == 0
    assert not turns
    assert cluster.path(asking, "a/table").read_text() == "new"
