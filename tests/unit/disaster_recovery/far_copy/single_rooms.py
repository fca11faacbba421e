"""Two rooms that each have only one disk: a single server, and its far server. Use this within `room.inside`."""

import dataclasses
import os
import stat
from pathlib import Path
from unittest.mock import patch

from msgspec.structs import replace

from hamail.admin.node_provisioning import ETC, save_mail_folders
from hamail.config.cluster import parse_cluster
from hamail.pki.enrolment.messages import MailFolders, MailLink
from hamail.services.base import places
from tests.unit.disaster_recovery.backup.plain_room import TOP, PlainRoom
from tests.unit.disaster_recovery.backup.room import CLUSTER, MOUNT, POSTFIX, USERS
from tests.unit.disaster_recovery.backup.room_commands import BACKUP_RESOURCE
from tests.unit.disaster_recovery.far_copy import two_rooms
from tests.unit.disaster_recovery.far_copy.accident_kit import Sites
from tests.unit.disaster_recovery.far_copy.two_rooms import FAR_RESOURCE, FAR_SETUP
from tests.unit.services.support import sh

FAR_DISK_MB = 64
# The far server gets a root of its own, with all that is mounted on the main site's.
OWN_ROOT = f"""
root=/run/far-root
mkdir $root
mount -t tmpfs -o mode=755,size={FAR_DISK_MB}m far $root
for point in $(findmnt -rno TARGET); do
    case $point in /|/run|/run/*) continue ;; esac
    [ ! -e $root$point ] || continue
    mkdir -p $root$point
    mount --rbind $point $root$point
done
for link in $(find / -maxdepth 1 -type l); do cp -a $link $root; done
cd $root
mkdir -p old etc run home root tmp var/tmp var/cache var/lib var/log var/backups var/spool
chmod 1777 tmp var/tmp
ln -s /run var/run
pivot_root . old
cd /
umount --lazy /old
"""
PLAIN_FAR_SETUP = OWN_ROOT + FAR_SETUP.replace("mount --bind {disk}/mail {mount}\n", "").replace(" /root; do", "; do")


class RoomWithoutPostfix(PlainRoom):
    def __init__(self, *arguments, **options) -> None:
        super().__init__(*arguments, **options)
        self.store = dataclasses.replace(self.store, source=self.store.source.replace(POSTFIX, ""))


class SingleSites(Sites):
    def __init__(self, *arguments, **options) -> None:
        with patch.multiple(two_rooms, Room=RoomWithoutPostfix, FAR_SETUP=PLAIN_FAR_SETUP):
            super().__init__(*arguments, **options)

    def add_user(self, name: str) -> None:
        """The copier of a room sends no accounts, so the far server gets this one directly."""
        self.main.add_user(name)
        for file in (USERS, "/etc/passwd"):
            self.far.path(file).write_text(Path(file).read_text())

    def grow(self) -> None:
        """Do to the storage what `init` does when the server becomes a pair."""
        self.kill_copier()
        self.main.stop()
        sh("mount", "-t", "tmpfs", "-o", "mode=755", "mail", MOUNT)
        links = {}
        for folder in self.main.store.refreshed().places:
            if folder.exists():
                sh("env", "--chdir=/", "cp", "--archive", "--parents", folder.relative_to(TOP), MOUNT)
                sh("mount", "--bind", f"{MOUNT}{folder}", folder)
                parent = os.stat(folder.parent)
                mode = stat.S_IMODE(parent.st_mode)
                links[str(folder)] = MailLink(f"{MOUNT}{folder}", parent.st_uid, parent.st_gid, mode)
        save_mail_folders(ETC, MailFolders(links=links))
        sh("mv", *TOP.glob(".hamail-*"), MOUNT)
        places.forget(MOUNT)
        source = CLUSTER.replace("mail1", "n1").replace("mail2", "n2") + BACKUP_RESOURCE + FAR_RESOURCE
        groups = parse_cluster(source, "cluster.toml").groups
        state = self.cluster.cluster_state
        config = replace(state.config, source=source)
        self.cluster.cluster_state = replace(state, spec=replace(state.spec, groups=groups), config=config)
        self.main.store = dataclasses.replace(self.main.store, group=groups["mail"], mounts=(MOUNT,), source=source)
        self.main.start()
