"""Mail folders that have appeared outside the storage since the pair was set up. Raises SetupError, OSError.

The storage is in use, so no mail on it is ever overwritten: a folder is copied under a name of its own, and gets its
real name together with its link. If that name is taken, the two are merged. After an interruption, run it again.
"""

import os
from pathlib import Path

from msgspec.structs import replace

from hamail.enrol.messages import MailFolders
from hamail.machine.host import Host, below
from hamail.machine.stray import lost_links
from hamail.setup import storage
from hamail.setup.machine import Machine
from hamail.setup.mail import Folder, Mail, MailPlan
from hamail.setup.migration import links, services, tree
from hamail.setup.migration.merge import merge
from hamail.setup.migration.mirror import Mirror
from hamail.setup.migration.plan import Plan, examine
from hamail.setup.migration.record import Record
from hamail.setup.migration.survey import DBOX_MAIL, survey
from hamail.setup.problem import SetupError

DRAFT = ".hamail-copy"


def outside(machine: Machine, mount: str, told: MailFolders) -> tuple[Folder, ...]:
    """The folders that the settings name, and the links that this server once had."""
    found = [folder for folder in Mail(machine, mount, ()).plan().folders if folder.link]
    for path in lost_links(Host(machine.root), mount, {path: link.target for path, link in told.links.items()}):
        if not any(below(path, folder.path) for folder in found):
            _refuse_other_link(machine, path)
            link = told.links[path]
            found = [folder for folder in found if not below(folder.path, path)]
            found.append(Folder(path=path, target=link.target, what="mail", uid=link.parent_uid, gid=link.parent_gid))
    return tuple(found)


def _refuse_other_link(machine: Machine, path: str) -> None:
    link = machine.path(path)
    if link.is_symlink() and link.is_dir() and tree.filled(link.resolve()):
        raise SetupError(
            f"{path} now leads to {link.readlink()}, and any mail there would be hidden",
            "Move that folder to the place of the link, or remove the link. Then run this command again",
        )


def plan_adoption(machine: Machine, disk: storage.Storage, folders: tuple[Folder, ...], group: str) -> Plan:
    active = storage.is_mounted(machine, disk)
    claim = storage.claim(machine.path(disk.mount)) if active else ""
    taken = (folder for folder in folders if not active or tree.filled(machine.path(folder.target)))
    both = {folder: mail for folder in taken if (mail := survey(machine.path(folder.path), queue=False).mail)}
    if both and not active:
        raise SetupError(
            "this server holds mail of its own, which can only move while the storage is here",
            f"Run `hamailctl switchover {group} --force`, then this command again",
            tuple(f"in {folder.path}" for folder in both),
        )
    for folder, mail in both.items():
        _refuse_dbox(folder.path, Path(mail).name)
    record = Record(storage=disk, vips=(), first=active, claim=claim, copies=tuple(both))
    plan = examine(machine, record, MailPlan(folders=folders))
    if plan.record.partitions:
        raise SetupError(f"{plan.record.partitions[0]} is a mount point", "Move its mail to an ordinary folder first")
    merged = (f"the mail in {folder.path} will be added to that in {folder.target}" for folder in both)
    return replace(plan, remarks=(*plan.remarks, *merged))


def _refuse_dbox(path: str, file: str) -> None:
    if DBOX_MAIL.fullmatch(file):
        driver = "mdbox" if file.startswith("m") else "sdbox"
        raise SetupError(
            f"{path} and its place on the storage both hold {driver} mail, which only Dovecot can merge",
            f"Run `mv {path} {path}.local`, then this command again, then for each user's mailbox in it "
            f"`doveadm import -u USER {driver}:{path}.local '' all`",
        )


class Adoption:
    def __init__(self, machine: Machine, record: Record) -> None:
        self._machine, self._record = machine, record
        self._merged = [folder for folder in record.copies if tree.filled(machine.path(folder.target))]
        copied = (folder for folder in record.copies if folder not in self._merged)
        self.mirrors = {f: Mirror(machine.path(f.path), machine.path(f.target + DRAFT)) for f in copied}

    def begin(self) -> None:
        """Links what needs no copy, and makes room for the rest."""
        for folder in self._record.moved:
            if folder in self._record.copies:
                links.make_parents(self._machine, folder)
                continue
            if self._record.first:
                links.make_target(self._machine, folder)
            links.require_no_mail(self._machine, folder)
            links.link(self._machine, folder, self._record.suffix)

    def finish(self) -> None:
        """While mail is stopped."""
        services.require_no_writer(self._machine, [folder.path for folder in self._record.copies])
        for folder in self._merged:
            merge(self._machine.path(folder.path), self._machine.path(folder.target))
            self._require_stopped()
            links.link(self._machine, folder, self._record.suffix)
        for folder, mirror in self.mirrors.items():
            mirror.finish()
            self._require_stopped()
            with tree.opened(mirror.target.parent) as parent:  # fails if something is there by now
                os.rename(mirror.target.name, mirror.source.name, src_dir_fd=parent, dst_dir_fd=parent)
                os.fsync(parent)
            links.link(self._machine, folder, self._record.suffix)

    def _require_stopped(self) -> None:
        """hamail starts mail again when the maintenance runs out, and a link would hide what has arrived since."""
        if units := services.running(self._machine):
            raise SetupError(f"{units[0]} was started while mail was being moved", "Run this command again")
