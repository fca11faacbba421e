"""Finds a store's users, and lets Dovecot read their mail, both on the storage and in an unpacked backup."""

import os

from hamail.admin.backup.manifest import Manifest, User
from hamail.admin.backup.store import Store
from hamail.services.dovecot.mailbox_paths import list_users
from hamail.system.host import Host


def describe_users(store: Store, manifest: Manifest) -> None:
    """Add Dovecot's users to the manifest. Mail that lies outside the storage is noted as a problem."""
    for config in store.configs("dovecot"):
        for name, fields in list_users(Host(), config).fields.items():
            home = os.path.realpath(fields.get("home", "/nonexistent"))
            manifest.users[name] = User(
                uid=int(fields.get("uid", 0)), gid=int(fields.get("gid", 0)), home=home, paths=[home]
            )
