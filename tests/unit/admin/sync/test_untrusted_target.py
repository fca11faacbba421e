"""A far server is trusted less than the mail servers. Here a mock gives its answers, and notes what it is sent."""

import base64
import json
import stat
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamail.admin.sync import server, trial
from hamail.admin.sync.far_transfer import FarPair
from hamail.admin.sync.messages import SyncRequest
from hamail.admin.sync.server import Server
from hamail.admin.sync.transfer import Transfer
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.services.shared_settings import shared_files
from hamail.system.errors import HamailError

SECRET = b"the key of a tunnel"
OTHER_VERSION = {"digest": "f" * 64, "seen": {"far 0": 1}}
RECEIVED_VERSION = {"digest": "f" * 64, "seen": {"n1 0": 1}}
ESCAPE = "\x1b[2J"


class MockedFar(FarPair):
    """It claims to have every file that it is asked about, with another content. `answers` adds to that."""

    def __init__(self, here, **answers):
        super().__init__(here, Transfer(source="n1", target="far", groups=["mail"]))
        self.answers = answers
        self.requests = []

    def _send(self, node, request):
        asked = json.loads(request)
        self.requests.append(asked)
        answer = dict(self.answers.get(asked["action"], {}))
        if asked["action"] == "describe":
            answer["versions"] = dict.fromkeys(asked["digests"], OTHER_VERSION) | answer.get("versions", {})
        if asked["action"] == "read":
            answer.setdefault("entries", {path: entry(b"old") for path in asked["digests"]})
        return json.dumps(answer).encode()

    def sync(self):
        self.compare([], trust_times=False)
        self.add_diffs()
        self.copy(self.transfer.changes, despite_outage=True)

    def received(self):
        entries = [item for request in self.requests for item in request["entries"].items()]
        return {path: base64.b64decode(sent["content"]) for path, sent in entries if not stat.S_ISDIR(sent["mode"])}


def entry(content, **fields):
    return {"mode": stat.S_IFREG | 0o644, "content": base64.b64encode(content).decode(), **fields}


@pytest.fixture
def here(tmp_path, monkeypatch):
    for folder in ("state", "postfix", "private"):
        (tmp_path / folder).mkdir()
    (tmp_path / "postfix/main.cf").write_text("alias_maps =\n")
    (tmp_path / "private/key").write_bytes(SECRET)
    (tmp_path / "link").symlink_to("private")
    monkeypatch.setattr(server, "STATE", tmp_path / "state")
    monkeypatch.setattr(server, "JOURNAL", tmp_path / "state/journal")
    monkeypatch.setattr(server, "trusted_path", Mock())
    monkeypatch.setattr(shared_files, "RULES", tmp_path / "sync.conf")
    monkeypatch.setattr(trial, "try_files", lambda *_: ({}, []))
    smtp = ResourceSpec(name="smtp", agent="hamail:postfix", parameters={"config_dir": f"{tmp_path}/postfix"})
    spec = SimpleNamespace(groups={"mail": GroupSpec(name="mail", nodes=("n1",), resources=(smtp,))}, nodes={"n1": 0})
    state = SimpleNamespace(spec=spec, group=lambda _: SimpleNamespace(owner="n1"), moves=())
    return Server("n1", Mock(state=lambda: state))


@pytest.mark.parametrize("name", ["private/key", "private/missing", "link"])
def test_the_target_cannot_choose_which_files_it_gets(here, tmp_path, name):
    path = f"{tmp_path}/{name}"
    far = MockedFar(here, describe={"versions": {path: OTHER_VERSION}})
    far.sync()
    assert list(far.received()) == [f"{tmp_path}/postfix/main.cf"]
    assert path not in str(far.requests), "it does not even learn whether the file exists"
    assert path not in (tmp_path / "state/versions.json").read_text()


@pytest.mark.parametrize("name", ["private", "private/key"])
def test_neither_can_a_service_whose_settings_name_root_s_files(here, tmp_path, name):
    (tmp_path / "private").chmod(0o700)
    (tmp_path / "sync.conf").write_text(f"add {tmp_path}/{name} # redis-server.service reads this as nobody\n")
    far = MockedFar(here)
    far.sync()
    assert f"{tmp_path}/postfix/main.cf" in far.received()
    assert SECRET not in far.received().values()


def test_a_file_is_no_longer_sent_when_the_settings_no_longer_name_it(here, tmp_path):
    path = f"{tmp_path}/private/key"
    (tmp_path / "sync.conf").write_text(f"add {path}")
    before = MockedFar(here)
    before.sync()
    (tmp_path / "sync.conf").unlink()
    after = MockedFar(here, describe={"versions": {path: RECEIVED_VERSION}})
    after.sync()
    assert path in before.received()
    assert path not in str(after.requests)


def test_the_target_cannot_find_out_which_files_exist(here, tmp_path):
    """It claims to have received these files from the source."""
    paths = [f"{tmp_path}/private/{name}" for name in ("key", "missing")]
    far = MockedFar(here, describe={"versions": dict.fromkeys(paths, RECEIVED_VERSION)})
    far.sync()
    assert "private" not in str(far.requests) + (tmp_path / "state/versions.json").read_text()


def test_an_outdated_table_is_not_a_way_to_ask_for_a_file(here, tmp_path):
    (tmp_path / "private/key.db").write_bytes(SECRET)
    far = MockedFar(here, describe={"outdated": [f"{tmp_path}/private/key.db"]})
    far.sync()
    assert SECRET not in far.received().values()


@pytest.mark.parametrize("action", ["read", "test and read"])
def test_a_server_hands_out_only_the_files_that_its_settings_name(here, tmp_path, action):
    path = f"{tmp_path}/private/key"
    version = here.answer(SyncRequest(action="describe", groups=["mail"], digests={path: ""})).versions[path]
    answer = here.answer(
        SyncRequest(action=action, groups=["mail"], digests={path: version.digest}, despite_outage=True)
    )
    assert SECRET not in [given.content for given in answer.entries.values()]
    assert bool(answer.error) is (action == "test and read"), "an empty file must not be installed in its place"


@pytest.mark.parametrize("name", ["postfix/../private/key", "private//key", "private/./key", "private/key/", "a\0b"])
def test_a_path_that_is_not_normalised_is_neither_accepted_nor_read(here, tmp_path, name):
    path = f"{tmp_path}/{name}"
    far = MockedFar(here, describe={"versions": {path: OTHER_VERSION}})
    with pytest.raises(HamailError):
        far.sync()
    assert not far.received()
    assert path not in here.answer(SyncRequest(action="describe", groups=["mail"], digests={path: ""})).versions


@pytest.mark.parametrize(
    "answers",
    [
        {"describe": {"versions": {"relative": OTHER_VERSION}}},
        {"describe": {"versions": {f"/etc/{ESCAPE}": OTHER_VERSION}}},
        {"describe": {"versions": {"/" + "a" * 5000: OTHER_VERSION}}},
        {"describe": {"versions": {"/etc/a": {"digest": "no digest"}}}},
        {"describe": {"versions": {"/etc/a": {"seen": {"far": 1 << 70}}}}},
        {"describe": {"versions": {"/etc/a": {"seen": {ESCAPE: 1}}}}},
        {"describe": {"versions": {"/etc/a": {"seen": {str(number): 1 for number in range(2000)}}}}},
        {"describe": {"outdated": [f"/etc/{ESCAPE}.db"]}},
        {"describe": {"outdated": ["/etc/a.db and now run this.db"]}},
        {"describe": {"accounts": {"anna": "wrong type"}}},
        {"describe": {"error": f"no\n{ESCAPE}"}},
        {"describe": {"error": "no", "installed": True}},
        {"read": {"entries": {}}},
    ],
)
def test_an_improper_answer_is_an_error_and_nothing_is_sent(here, answers):
    far = MockedFar(here, **answers)
    with pytest.raises(HamailError) as raised:
        far.sync()
    assert raised.value.reason.isprintable()
    assert not far.received()


def test_an_impossible_mode_is_an_error(here, tmp_path):
    far = MockedFar(here, read={"entries": {f"{tmp_path}/postfix/main.cf": entry(b"", mode=1 << 60)}})
    with pytest.raises(HamailError):
        far.sync()


def test_nothing_from_the_target_controls_the_terminal_or_ends_up_in_a_command(here, tmp_path):
    far = MockedFar(
        here,
        describe={"accounts": {"x; canary": [1, 1, "canary"], "postfix": [4321, 4321, "canary"]}},
        read={"entries": {f"{tmp_path}/postfix/main.cf": entry(f"a = {ESCAPE}".encode())}},
        install={"installed": True, "backup": "/tmp; canary; /sync-1", "error": ESCAPE},
    )
    far.sync()
    shown = far.transfer.error + far.transfer.changes[0].diff.replace("\n", "")
    assert shown.isprintable()
    assert shown.count("[2J") == 2
    assert "canary" not in f"{far.transfer.backup} {far.transfer.accounts}"


def test_the_target_cannot_change_the_history_of_the_source_s_files(here, tmp_path):
    MockedFar(here).sync()
    assert "far" not in (tmp_path / "state/versions.json").read_text().replace(str(tmp_path), "")
