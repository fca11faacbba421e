"""Brings back what a mailbox has beside its mail: folders, subscriptions, ACLs and metadata. It overwrites nothing."""

from collections.abc import Collection
from dataclasses import replace
from enum import Enum, auto

from hamail.disaster_recovery.mailbox.folder_names import FolderNames
from hamail.disaster_recovery.mailbox.mail_import import without_limits
from hamail.disaster_recovery.restore.one_user.saved_mail import SavedMail
from hamail.services.dovecot.mailboxes import overrides
from hamail.services.dovecot.mailboxes.folder_metadata import has_metadata, metadata_of
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import Mail
from hamail.services.dovecot.mailboxes.users import ATTRIBUTES
from hamail.services.dovecot_commands import first_error


class MailboxLoss(Enum):
    """Whether a live mailbox has been lost and created again since it was saved."""

    NONE = auto()
    LOST = auto()  # Most folders are gone or new, and no mail is where it was.
    MOSTLY_BACK = auto()  # The same, but most of the mail has come back since.


def judge_loss(saved: SavedMail, live: Mailbox, live_guids: dict[Mail, bytes]) -> MailboxLoss:
    """Judge whether a mailbox was lost since it was saved.

    New mail does not change the result, because it arrives in a folder that is new too.
    """
    saved_positions = {(mail.folder_guid, mail.uid, guid) for mail, guid in saved.guids.items()}
    if any((mail.folder_guid, mail.uid, guid) in saved_positions for mail, guid in live_guids.items()):
        return MailboxLoss.NONE
    present = set(live_guids.values())
    returned_count = sum(guid in present for guid in saved.guids.values())
    if returned_count and live.user.namespaces[0]["mail_driver"] == "mbox":  # Its folders may get new IDs at any time.
        return MailboxLoss.NONE
    saved_ids = {folder.guid for folder in saved.mailbox.folders().values()}
    vanished_ids = saved_ids - {folder.guid for folder in live.folders().values()}
    if 2 * len(vanished_ids) <= len(saved_ids):
        return MailboxLoss.NONE
    return MailboxLoss.MOSTLY_BACK if 2 * returned_count > len(saved.guids) else MailboxLoss.LOST


class FolderSettings:
    """The folders, subscriptions, ACLs and metadata that a live mailbox gets back.

    The names in `folders`, `subscriptions`, `rights` and `metadata` are those of the live mailbox.
    """

    def __init__(self, live: Mailbox, live_mails: Collection[Mail]) -> None:
        self.folders: set[str] = set()
        self.subscriptions: set[str] = set()
        self.rights: dict[str, dict[str, list[str]]] = {}  # For each folder and each user or group, the rights.
        self.metadata: dict[str, dict[str, str]] = {}  # For each folder and each key, the value.
        # The same mailbox twice: `_live` ignores quotas and ACLs, and `_with_acls` can read and set the ACLs.
        self._live = without_limits(live)
        self._with_acls = replace(live, options=())
        self._existing_folders = self._live.folders()
        self._subscribed = self._live.subscriptions()
        self._in_use = {mail.folder_name for mail in live_mails}  # The live folders that have mail.
        self._planned_folders: set[str] = set()
        self._has_acls = not self._with_acls.run("acl get", "INBOX").code

    def __bool__(self) -> bool:
        return bool(self.folders or self.subscriptions or self.rights or self.metadata)

    @property
    def loses_metadata(self) -> bool:
        """True if the metadata is in a database. It is filed under the folders' IDs, which new folders do not have."""
        return ATTRIBUTES not in self._live.user.settings and has_metadata(self._live)

    def plan(self, saved: Mailbox, wanted: Collection[str], *, is_lost: bool) -> None:
        """Note what these saved folders have. Unless the mailbox is lost, a folder that is in use stays as it is."""
        folders = saved.folders()
        names = FolderNames(saved.user, self._live.user, folders)
        surviving = {folder.guid for folder in self._existing_folders.values()}
        subscribed = saved.subscriptions()
        for folder in sorted(folders.keys() & set(wanted)):
            name = names.in_place(folder)
            # A saved mailbox without its real UIDs lacks its real folder GUIDs too, so only the names can be compared.
            has_survived = folders[folder].guid in surviving if saved.has_real_uids else name in self._existing_folders
            is_new = not has_survived and name not in self._in_use
            if name in self._planned_folders or not (is_new or is_lost):
                continue
            self._planned_folders.add(name)
            if name not in self._existing_folders:
                self.folders.add(name)
            if folder in subscribed and name not in self._subscribed:
                self.subscriptions.add(name)
            if self._has_acls:
                self._plan_rights(saved, folder, name)
            if ATTRIBUTES in saved.user.settings and ATTRIBUTES in self._live.user.settings:
                self._plan_metadata(saved, folder, name)
        if is_lost:  # These include other users' and public folders.
            self.subscriptions |= subscribed - folders.keys() - self._subscribed

    def _plan_rights(self, saved: Mailbox, folder: str, name: str) -> None:
        rights = replace(saved, options=overrides.with_acl_files()).rights(folder)
        if rights and name in self._existing_folders:
            newer = self._with_acls.rights(name)
            rights = {who: granted for who, granted in rights.items() if who not in newer}
        if rights:
            self.rights[name] = rights

    def _plan_metadata(self, saved: Mailbox, folder: str, name: str) -> None:
        values = metadata_of(saved, folder)
        if values and name in self._existing_folders:
            newer = metadata_of(self._live, name)
            values = {key: value for key, value in values.items() if key not in newer}
        if values:
            self.metadata[name] = values

    def restore(self) -> list[str]:
        """Apply what was planned, and return a sentence for each thing that could not be restored.

        A new folder inherits the ACL of its parent, so the rights that the saved folder did not give are removed.
        """
        problems = []
        for name in sorted(self.folders):
            problem = _run(self._live, "mailbox create", name)
            # A client or a delivery may have created it meanwhile.
            if problem and not self._live.status("guid", name):
                problems.append(problem)
            if not problem and self._has_acls:
                inherited = self._with_acls.rights(name).keys() - self.rights.get(name, {}).keys()
                problems += [_run(self._with_acls, "acl delete", name, who) for who in sorted(inherited)]
        for name, rights in self.rights.items():
            problems += [_run(self._with_acls, "acl set", name, who, *granted) for who, granted in rights.items()]
        for name, values in self.metadata.items():
            problems += [_run(self._live, "mailbox metadata set", name, key, value) for key, value in values.items()]
        problems += [_run(self._live, "mailbox subscribe", name) for name in sorted(self.subscriptions)]
        return list(filter(None, problems))


def _run(mailbox: Mailbox, command: str, folder: str, *more: str) -> str:
    """Run a doveadm command on a folder, and return why it has failed, or ""."""
    done = mailbox.run(command, folder, *more)
    return f"doveadm {command} failed for {folder!r}: {first_error(done.stderr, done.code)}" if done.code else ""
