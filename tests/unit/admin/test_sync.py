"""The parts of `hamailctl sync` that need no second server. test_sync_servers.py and the lab have the rest."""

import os
import stat
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamail.admin.sync import files, old_files, server
from hamail.admin.sync.conflicts import find_conflict
from hamail.admin.sync.diffs import render_diff
from hamail.admin.sync.files import Entry
from hamail.admin.sync.server import Request, Server, Version
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.services.mail import shared_files
from hamail.system.errors import SetupError

OLD, NEW = {"a": "old", "b": "old", "gone": "old"}, {"a": "new", "b": "new", "more": "new"}


def entry(text, mode=0o644):
    return Entry(stat.S_IFREG | mode, text.encode(), str(os.geteuid()), str(os.getegid()))


def content(folder):
    return {path.name: path.read_text() for path in folder.iterdir()}


@pytest.fixture
def change(tmp_path):
    for name, text in OLD.items():
        (tmp_path / name).write_text(text)
    return {str(tmp_path / name): entry(NEW[name]) if name in NEW else Entry() for name in OLD | NEW}


def fail_once_at(monkeypatch, name, error):
    rename, errors = os.rename, [error]

    def failing(source, target, **options):
        if target == name and errors:
            raise errors.pop()
        rename(source, target, **options)

    monkeypatch.setattr(os, "rename", failing)


@pytest.mark.parametrize("name", NEW)
def test_an_interrupted_change_is_completed_later(tmp_path, change, monkeypatch, name):
    fail_once_at(monkeypatch, name, SystemExit())
    with pytest.raises(SystemExit):
        files.replace_all(change, tmp_path / "journal")
    files.finish(tmp_path / "journal")
    assert content(tmp_path) == NEW


@pytest.mark.parametrize("name", NEW)
def test_a_file_that_cannot_be_replaced_brings_all_old_files_back(tmp_path, change, monkeypatch, name):
    fail_once_at(monkeypatch, name, PermissionError())
    with pytest.raises(PermissionError):
        files.replace_all(change, tmp_path / "journal")
    assert content(tmp_path) == OLD


def test_a_missing_owner_changes_nothing(tmp_path, change):
    with pytest.raises(SetupError):
        files.replace_all(change | {f"{tmp_path}/z": Entry(stat.S_IFREG, owner="no-such-user")}, tmp_path / "journal")
    assert content(tmp_path) == OLD


@pytest.mark.skipif(os.geteuid() != 0, reason="it gives a link to another user")
def test_nothing_is_written_through_a_user_s_link(tmp_path):
    (tmp_path / "closed").mkdir()
    (tmp_path / "link").symlink_to("closed")
    os.lchown(tmp_path / "link", 4321, 4321)
    with pytest.raises(OSError, match="link"):
        files.write_drafts({f"{tmp_path}/link/file": entry("new")})
    assert content(tmp_path / "closed") == {}


def test_a_configuration_that_others_can_change_is_not_used(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "STATE", tmp_path)
    monkeypatch.setattr(server, "JOURNAL", tmp_path / "journal")
    (config := tmp_path / "dovecot.conf").touch()
    config.chmod(0o666)
    imap = ResourceSpec(name="imap", agent="hamail:dovecot", parameters={"config_file": str(config)})
    spec = SimpleNamespace(groups={"mail": GroupSpec(name="mail", nodes=("n1",), resources=(imap,))})
    client = SimpleNamespace(state=lambda: SimpleNamespace(spec=spec, group=Mock()))
    answer = Server("n1", client).answer(Request(action="describe", groups=["mail"]))
    assert answer.error and not answer.versions


def test_a_reinstalled_node_s_file_does_not_count_as_the_newer_one(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "STATE", tmp_path)
    monkeypatch.setattr(server, "JOURNAL", tmp_path / "journal")
    client = SimpleNamespace(state=lambda: SimpleNamespace(spec=SimpleNamespace(groups={})))
    users, versions = tmp_path / "users", []
    for text in ("anna", "empty"):
        for file in (users, tmp_path / "key.pub"):
            file.write_text(text)
        (tmp_path / "versions.json").unlink(missing_ok=True)
        answer = Server("n2", client).answer(Request(action="describe", groups=[], digests={str(users): ""}))
        versions.append(answer.versions[str(users)])
    assert find_conflict(versions[1], versions[0], trust_times=False) == "both"


def test_a_domain_is_copied_and_each_node_keeps_its_name_in_mydestination(tmp_path, monkeypatch):
    path, new = "/etc/postfix/main.cf", entry("mydestination = a.test, mx1.a.test, b.test\n")
    old = entry("mydestination = a.test,\n mx2.a.test\n")
    monkeypatch.setattr(shared_files, "KNOWN_HOSTS", tmp_path / "known_hosts")
    monkeypatch.setattr(shared_files.socket, "gethostname", lambda: "mx2")
    shared_files.KNOWN_HOSTS.write_text("hamail-n1 ssh-ed25519 AAAA mx1\n")
    merged = entry(shared_files.with_own_settings(Path(path), new.content, old.content, []).decode())
    assert server.digest(path, merged) == server.digest(path, new) != server.digest(path, old)
    assert b"mx2.a.test" in merged.content


def test_a_failed_backup_leaves_no_folder_that_would_push_out_a_real_one(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(28, "No space left on device")))
    with pytest.raises(SetupError):
        old_files.keep({"/etc/aliases": entry("old")}, tmp_path)
    assert not content(tmp_path)


@pytest.mark.parametrize(
    ("source", "target", "automatic", "by_hand"),
    [
        ({"n1": 2, "n2": 1}, {"n1": 1, "n2": 1}, "", ""),
        ({"n1": 1}, {}, "", ""),
        ({"n1": 2, "n4": 5}, {"n1": 1}, "", ""),
        ({"n1": 1, "n2": 1}, {"n1": 1, "n2": 2}, "newer", "newer"),
        ({"n1": 9, "n2": 1}, {"n1": 1, "n2": 2}, "both", "both"),
        ({"n1": 1}, {"n1": 1}, "both", "both"),
        ({"n1": 1}, {"n2": 1}, "both", ""),
    ],
)
def test_only_a_later_version_replaces_a_file(source, target, automatic, by_hand):
    younger, older = Version("a", source, 20), Version("b", target, 10)
    assert [find_conflict(younger, older, trust_times=times) for times in (False, True)] == [automatic, by_hand]


@pytest.mark.parametrize(
    ("name", "new", "shown"),
    [
        ("main.cf", entry("relayhost = canary"), True),
        ("main.cf", entry("relayhost = canary", 0o640), False),
        ("sql.cf", entry("password = canary"), False),
        ("ldap.cf", entry("bind_pw = canary"), False),
        ("users", entry("anna:canary:5000:5000"), False),
        ("users", entry("anna:canary"), False),
        ("relay", entry("[relay.test]:587 anna:canary"), False),
        ("key", entry("-----BEGIN PRIVATE KEY-----\ncanary"), False),
    ],
)
def test_a_diff_shows_no_secret(name, new, shown):
    assert ("canary" in render_diff(str(Path("/etc", name)), Entry(), new)) is shown
