"""The guards that keep backups and copies away from anything but the group's mounted storage."""

import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamail.admin.mail_store import room, store
from hamail.admin.mail_store.user_list import all_accounts
from hamail.admin.procedure.hold import GroupHold
from hamail.core.model.manual_takeover import UNREADY_CODE
from hamail.core.model.reason import Reason
from hamail.services.dovecot.mailboxes import users
from hamail.services.dovecot.mailboxes.users import Dovecot
from hamail.services.dovecot.settings import ConfigBlock
from hamail.services.storage_safety import claim_file
from hamail.system.programs import ProgramError
from hamail.system.trusted_files import Untrusted
from tests.unit.disaster_recovery.backup.pair import REFUSED, USAGE, Pair, exit_code, failure_of

GIB = 1 << 30


@pytest.fixture
def pair(tmp_path, monkeypatch):
    return Pair(tmp_path.resolve(), monkeypatch)


def opens(pair, node="n1"):
    return not exit_code(lambda: store.open_store(pair.cluster.state(), "mail", node))


def test_the_store_opens_only_on_the_active_node_and_while_it_is_mounted(pair, monkeypatch):
    assert opens(pair) and not opens(pair, "n2")
    monkeypatch.setattr(store, "mounted_at", lambda _: None)
    assert not opens(pair)


def test_after_a_takeover_by_hand_nobody_is_sent_to_the_lost_server(pair, monkeypatch):
    taking = SimpleNamespace(name="n2", alive=True, cause=Reason(UNREADY_CODE, {"groups": ("mail",)}))
    monkeypatch.setattr(pair.cluster, "status", lambda: SimpleNamespace(nodes=[taking]))
    monkeypatch.setattr(store.local_node, "own_name", lambda: "n2")
    error = failure_of(lambda: store.join_store(pair.cluster, "mail"))
    assert "n1" not in error.reason and "takeover --end" in error.hint


def test_a_witness_that_is_to_hold_the_mail_names_the_mail_servers(pair, monkeypatch):
    monkeypatch.setattr(store.local_node, "own_name", lambda: "n3")
    error = failure_of(GroupHold(Mock(cluster=pair.cluster), "mail").check)
    assert "n1" in error.hint and "n2" in error.hint


@pytest.mark.parametrize(("cluster", "group"), [("example", "mail"), ("example", "lists"), ("other", "mail")])
def test_the_disk_of_another_group_is_not_the_store(pair, monkeypatch, cluster, group):
    monkeypatch.setattr(
        claim_file, "load", lambda _: claim_file.Claim(cluster=cluster, group=group, epoch=1, node="n1")
    )
    assert opens(pair) == ((cluster, group) == ("example", "mail"))


@pytest.mark.parametrize("number", [None, "7:1"])
def test_another_device_is_not_the_store(pair, monkeypatch, number):
    monkeypatch.setattr(Path, "is_block_device", lambda _: True)
    monkeypatch.setattr(store, "device_number", lambda _: number)
    assert opens(pair) == (number is None)


def test_a_group_that_stops_while_a_command_joins_it_is_noticed(pair, monkeypatch):
    monkeypatch.setattr(store, "join_group", lambda _: monkeypatch.setattr(store, "mounted_at", lambda _: None))
    assert exit_code(lambda: store.join_store(pair.cluster, "mail")) == REFUSED


def test_a_group_is_never_guessed(pair):
    assert store.choose_group(pair.cluster.state(), "") == "mail"
    spec = SimpleNamespace(groups=dict.fromkeys(("mail", "lists"), pair.store.group))
    assert exit_code(lambda: store.choose_group(SimpleNamespace(spec=spec), "")) == USAGE


def test_a_repository_on_the_device_of_the_mail_is_refused(pair, monkeypatch):
    opened = pair.store
    opened.refuse_repository_in(Path("/mnt/bound"))
    monkeypatch.setattr(store.mount_table, "mount_of", store.mounted_at)
    assert exit_code(lambda: opened.refuse_repository_in(Path("/mnt/bound"))) == REFUSED


def test_settings_that_others_could_have_written_are_not_read(pair, monkeypatch):
    monkeypatch.setattr(store, "trusted_path", Mock(side_effect=Untrusted("open")))
    with pytest.raises(Untrusted):
        pair.store.configs("dovecot")


@pytest.mark.parametrize(("total", "reserve"), [(2000, 100), (100 * GIB, GIB)])
def test_space_is_left_for_arriving_mail(monkeypatch, total, reserve):
    monkeypatch.setattr(room.shutil, "disk_usage", lambda _: SimpleNamespace(total=total, free=reserve + 7))
    assert room.spare_bytes(Path("/proc")) == 7  # No queue of Postfix is there.


@pytest.mark.parametrize(("total", "free", "spare"), [(2000, 99, False), (2000, 100, True), (0, 0, True)])
def test_inodes_are_left_for_arriving_mail(monkeypatch, total, free, spare):
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_files=total, f_favail=free))
    assert room.has_spare_inodes(Path("/")) == spare


def test_even_an_overwriting_restore_leaves_the_inodes_for_the_chroot_of_postfix(monkeypatch):
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_files=1_000_000, f_favail=400))
    assert room.inodes_with_reserve(Path("/")) < 0


def test_a_user_database_that_is_down_has_suspended_nobody(pair):
    pair.deliver("ann", "INBOX", "a1")
    pair.maildir("idle")
    earlier = all_accounts(pair.store)
    assert list(earlier) == ["ann"]
    pair.dovecot.listing_problem = "no database"
    with pytest.raises(ProgramError):
        all_accounts(pair.store, earlier)


def test_only_private_namespaces_hold_a_users_own_mail(pair, monkeypatch):
    namespaces = {
        "public": {"type": "public", "prefix": "Public/", "location": "maildir:/srv/public"},
        "virtual": {"prefix": "Virtual/", "location": "virtual:/etc/virtual"},
        "off": {"prefix": "Off/", "disabled": "yes", "location": "maildir:~/off"},
        "expunged": {"prefix": "Gone/", "location": "maildir:~/gone"},
        "archive": {"prefix": "Old/", "location": "mdbox:~/old:INDEX=/srv/index/%u"},
        "alias": {"prefix": "mail/"},
        "inbox": {"inbox": "yes", "separator": "/"},
    }
    blocks = [ConfigBlock("namespace", name, values) for name, values in namespaces.items()]
    config = ConfigBlock(values={"mail_location": "maildir:~/mail", "lazy_expunge": "Gone/"}, blocks=blocks)
    monkeypatch.setattr(users, "read_settings", lambda *_: config)
    ann = Dovecot("").describe({"ann": {"home": "/srv/ann"}})["ann"]
    assert [space["mail_path"] for space in ann.namespaces] == ["/srv/ann/mail", "/srv/ann/old"]
    assert ann.paths == ["/srv/ann/mail", "/srv/ann/old", "/srv/index/ann"]
    assert set(ann.ignored) == {"Public/", "Virtual/", "Gone/", "mail/"}
