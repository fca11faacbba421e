"""Merges one user's mail with `doveadm sync` in both directions, and compares both sides afterwards."""

from collections.abc import Callable
from itertools import pairwise

from hamail.admin.far import dsync
from hamail.admin.far.dsync import FOLDERS, Mail, UserSync, lacking, parse_folders, require_no_difference, run
from hamail.admin.mail_store.users import User
from hamail.services.dovecot.uid_reuse_guard import UID_GAP

MERGE_TRIES = 8


def merge(syncer: dsync.Dsync, name: str, user: User, forget_deleted_folders: Callable[[], None]) -> None:
    """Give each side what only the other has. Every mail of the far side then has the same UID here.

    `forget_deleted_folders` must run the function of that name in `changes` on both sides.
    """
    with syncer.user_sync(name, user) as sides:
        dsync.with_retries(MERGE_TRIES, lambda: TwoWaySync(sides).merge(forget_deleted_folders))


class TwoWaySync:
    def __init__(self, sides: UserSync) -> None:
        self._sides = sides

    def merge(self, forget_deleted_folders: Callable[[], None]) -> None:
        before = self._sides.our_mails()
        self._prepare_folders(forget_deleted_folders)
        self._sides.sync("merge", "-f")
        theirs = self._sides.their_mails()
        ours = self._sides.our_mails()
        # A twin goes only if both sides agree on both mails. Otherwise each side might drop another one.
        for twin in _twins(theirs & ours):
            run(
                [
                    *self._sides.doveadm,
                    "expunge",
                    "-u",
                    self._sides.name,
                    "mailbox-guid",
                    twin.folder,
                    "uid",
                    str(twin.uid),
                ]
            )
        not_at_home = _without_flags(theirs) - _without_flags(ours)
        not_copied = lacking(before, theirs) & lacking(ours, theirs)
        require_no_difference(len(not_at_home) + len(_twins(ours)) + len(not_copied))

    def _prepare_folders(self, forget_deleted_folders: Callable[[], None]) -> None:
        """Keep dsync from deleting a folder, and from failing on one that both sides have created."""
        ours = parse_folders(
            run([*self._sides.doveadm, "-f", "tab", "mailbox", "status", "-u", self._sides.name, *FOLDERS])
        )
        theirs = parse_folders(run([*self._sides.far, "folders", self._sides.name]))
        our_guids = set(ours.values())
        their_guids = set(theirs.values())
        if our_guids != their_guids:
            forget_deleted_folders()
        for folder in ours.keys() & theirs.keys():
            if ours[folder] not in their_guids and theirs[folder] not in our_guids:
                update = ["mailbox", "update", "-u", self._sides.name, "--mailbox-guid", theirs[folder], "--", folder]
                run([*self._sides.doveadm, *update])


def _without_flags(mails: set[Mail]) -> set[Mail]:
    return {mail._replace(flags="") for mail in mails}


def _twins(mails: set[Mail]) -> list[Mail]:
    """Return the further instances of a mail in its folder that have the same flags, and a UID from after a takeover.

    dsync makes them if a mail arrives while it gives new UIDs in that folder.
    """
    ordered = sorted(mails, key=lambda mail: (mail.folder, mail.guid, mail.flags, mail.uid))
    twins = []
    for previous, mail in pairwise(ordered):
        if previous._replace(uid=mail.uid) == mail and mail.uid >= UID_GAP:
            twins.append(mail)
    return twins
