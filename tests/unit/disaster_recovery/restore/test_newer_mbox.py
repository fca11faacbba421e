"""Postfix bounces the mail for an mbox that has a second hard link, so a full restore must leave none."""

from types import SimpleNamespace

import pytest

from hamail.disaster_recovery.restore.all_mail.kept_files import NewerFiles


@pytest.mark.parametrize("content", [b"From ann Fri Jan  8 17:00:00 2027\n\nnewer\n", b""])
def test_a_new_user_s_mbox_comes_back_as_a_file_of_its_own(tmp_path, content):
    tree, mount = tmp_path / "set-aside", tmp_path / "disk"
    for top in (tree, mount):
        (top / "spool").mkdir(parents=True)
    former = tree / "spool/fred"
    former.write_bytes(content)
    former.chmod(0o660)
    newer = NewerFiles(SimpleNamespace(users={}, mailboxes=dict, stack=None), tree, mount)
    for _ in range(2):
        newer.bring_back([mount / "spool"])
    live = mount / "spool/fred"
    assert live.read_bytes() == former.read_bytes() == content and not newer.problems
    assert (live.stat().st_nlink, live.stat().st_mode) == (1, former.stat().st_mode)
