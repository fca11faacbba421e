"""The folders that a far server must create before any mail arrives."""

from pathlib import Path
from types import SimpleNamespace

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import plan


def test_the_target_of_a_link_is_created_even_if_its_parent_has_the_same_owner(tmp_path):
    target = tmp_path / "var/vmail/boxes"
    (target / "example.test").mkdir(parents=True)
    store = Store(cluster="lab", group=None, mounts=(tmp_path,), source="")
    links = SimpleNamespace(links={"/var/vmail/boxes": SimpleNamespace(target=str(target))})
    assert plan._folders_to_create(store, {}, links) == {tmp_path, target.parent.parent, target.parent, target}


def test_a_single_server_s_mail_disk_gets_its_owner_so_that_a_new_domain_can_get_mail(tmp_path):
    disk = tmp_path / "vmail"
    disk.mkdir()
    store = Store(cluster="lab", group=None, mounts=(Path("/"), disk), source="")
    assert plan._folders_on_plain_disk(store, [str(disk)]) & {disk, Path("/")} == {disk}
