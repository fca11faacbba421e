"""The folders that a far server must create before any mail arrives."""

from types import SimpleNamespace

from hamail.admin.mail_store.store import Store
from hamail.disaster_recovery.far_copy import plan


def test_the_target_of_a_link_is_created_even_if_its_parent_has_the_same_owner(tmp_path):
    target = tmp_path / "var/vmail/boxes"
    (target / "example.test").mkdir(parents=True)
    store = Store(cluster="lab", group=None, mounts=(tmp_path,), source="")
    links = SimpleNamespace(links={"/var/vmail/boxes": SimpleNamespace(target=str(target))})
    assert plan._folders_to_create(store, {}, links) == {tmp_path, target.parent.parent, target.parent, target}
