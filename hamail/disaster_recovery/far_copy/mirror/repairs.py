"""Changes a user's mailbox on the far server in ways that dsync cannot.

The gate, which is the forced command of the cluster's SSH key, runs this module for the copier, like a sync. So it runs
only while the server is a copy, and a takeover kills it together with the programs that it has started.
"""

import os
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from hamail.admin.mail_store import room
from hamail.admin.ssh.session import Handler, serve
from hamail.disaster_recovery.far_copy import changes, dsync, known_accounts, protocol
from hamail.disaster_recovery.far_copy.mirror import inbox_keys, inventory, scripts
from hamail.disaster_recovery.far_copy.mirror.messages import WANTED, Corrections, Script
from hamail.disaster_recovery.far_copy.state import SYNC_DESCRIPTOR, FarState
from hamail.disaster_recovery.mailbox.mail_import import without_limits
from hamail.services import dovecot_commands
from hamail.services.base.setup_host import Machine
from hamail.services.dovecot import versions
from hamail.services.dovecot.mailboxes.folders import Folder
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import Mail, queries_for
from hamail.services.dovecot.mailboxes.users import KnownUser, mail_places
from hamail.services.dovecot.uid_reuse_guard import INDEX, UIDLIST
from hamail.services.dovecot_commands import first_error
from hamail.system import programs, safe_walk
from hamail.system.errors import SetupError

INBOX = "INBOX"
SILENCE_S = 120.0  # The session ends if the copier sends nothing for this long.


class Repairs:
    """The changes that the copier can ask for in a far mailbox.

    The methods raise HamailError or OSError. Each of them can be repeated after an interruption.
    """

    def __init__(self, state: FarState) -> None:
        self._state = state

    def _find(self, name: str) -> KnownUser:
        versions.require_known("the far copy is not changed")
        return known_accounts.find_on_far_server(self._state, name)

    def _doveadm(
        self,
        account: KnownUser,
        command: str,
        *arguments: str,
        options: Sequence[str] = (),
        settings: Sequence[str] = (),
    ) -> str:
        words = [*dovecot_commands.quick_doveadm(account.dovecot.file), *settings, *command.split()]
        words += ["-u", account.name, *options, "--", *arguments]
        done = dovecot_commands.run(words, None, pass_fds=[SYNC_DESCRIPTOR])
        if done.code:
            raise SetupError(f"doveadm {command} has failed: {first_error(done.stderr, done.code)}")
        return done.stdout.removesuffix("\n")

    def clear_folders(self, name: str, folders: list[str], inbox: Folder | None) -> None:
        """Delete these folders. INBOX always exists, so it gets the identity of the main site's instead."""
        account = self._find(name)
        inventory.forget(self._state, name)
        for folder in sorted(folders, reverse=True):  # Subfolders go first.
            if folder == INBOX and inbox is not None:
                self._clear_inbox(account, inbox)
            else:
                self._doveadm(account, "mailbox delete", folder)
        changes.forget_deleted_folders(account.user)  # Otherwise dsync would not create them again.

    def _clear_inbox(self, account: KnownUser, inbox: Folder) -> None:
        """Empty INBOX, and give it the main site's GUID and UIDVALIDITY.

        With Maildir, Dovecot cannot delete INBOX, and only a new index takes the same UIDs again.
        """
        keys = inbox_keys.note(self._state, account)
        if account.user.namespaces[0]["mail_driver"] == "maildir":
            self._doveadm(account, "expunge", "mailbox", INBOX, "all")
            for kind, name_prefix in (("index", INDEX), ("control", UIDLIST)):
                path = self._doveadm(account, "mailbox path", INBOX, options=["-t", kind])
                self._remove_files(path, name_prefix)
        else:
            self._doveadm(account, "mailbox delete", INBOX)
        # Store the encryption keys under the new GUID. The UIDVALIDITY is set only afterwards, because the copier
        # repeats this method after an interruption only as long as that differs.
        if keys:
            self._doveadm(account, "mailbox update", INBOX, options=["--mailbox-guid", inbox.guid])
            for name, value in keys.items():
                self._doveadm(account, "mailbox metadata set", INBOX, name, value)
            inbox_keys.forget(self._state, account)
        identity = ["--mailbox-guid", inbox.guid, "--uid-validity", str(inbox.validity)]
        self._doveadm(account, "mailbox update", INBOX, options=identity)

    @staticmethod
    def _remove_files(path: str, start: str) -> None:
        if not path.startswith("/"):  # The index is kept in memory.
            return
        with safe_walk.open_folder(Path(path)) as folder:
            for name in os.listdir(folder):  # noqa: PTH208 - It is a descriptor.
                if name.startswith(start):
                    safe_walk.remove(folder, name)

    def correct(self, name: str, corrections: Corrections) -> None:
        account = self._find(name)

        def change(command: str, *arguments: str, folder: str, uids: list[int]) -> None:
            for query in queries_for(Mail(corrections.folders[folder], folder, uid) for uid in uids):
                self._doveadm(account, command, *arguments, *query)

        for folder, uids in corrections.surplus.items():
            change("expunge", folder=folder, uids=uids)
        for flags in corrections.flags:
            if flags.new:
                change("flags replace", flags.new, folder=flags.folder, uids=flags.uids)
            else:
                change("flags remove", flags.old, folder=flags.folder, uids=flags.uids)
        for folder, new_name in corrections.new_names.items():
            self._rename(account, corrections.folders[folder], new_name, spare_name=f"{new_name}-{folder[:8]}")

    def _rename(self, account: KnownUser, old: str, new: str, spare_name: str) -> None:
        """Rename a folder.

        If the new name is taken, the folder gets `spare_name`, so that its old name is free for another folder. The
        next comparison finds the names that still differ.
        """
        try:
            self._doveadm(account, "mailbox rename", old, new)
        except SetupError:
            with suppress(SetupError):
                self._doveadm(account, "mailbox rename", old, spare_name)

    def discard_damaged(self, name: str) -> None:
        """Remove the files that have shrunk or changed, and let Dovecot forget all mail without a file."""
        account = self._find(name)
        for file in map(Path, inventory.damaged_files(self._state, name, account.user)):
            with safe_walk.open_folder(file.parent) as folder:
                safe_walk.remove(folder, file.name)
        self._doveadm(account, "force-resync", "*")
        inventory.forget(self._state, name)

    def rebuild_indexes(self, name: str) -> None:
        """Let Dovecot index all mail that it can still find in the user's files."""
        self._doveadm(self._find(name), "force-resync", "*")

    def mark_wanted(self, name: str, folder: Folder, uids: list[int]) -> list[int]:
        """Give these mails the keyword by which dsync fetches only them. Return those that cannot be read."""
        account = self._find(name)
        mailbox = Mailbox.live(account, lambda _: None)
        mails = {Mail(folder.name, folder.guid, uid) for uid in uids}
        readable = dsync.readable_mails(mailbox, mails)
        for query in queries_for(readable):
            self._doveadm(account, "flags add", WANTED, *query)
        return sorted(mail.uid for mail in mails - readable)

    def keep_lost(self, name: str, folder: Folder, uids: list[int], target: str) -> None:
        """Copy mails into a new folder. If any of them does not arrive, that folder is removed again."""
        account = self._find(name)
        room.require(mail_places(account.user)[0], len(uids) * safe_walk.BLOCK, "to keep lost mail", files=len(uids))
        mailbox = without_limits(Mailbox.live(account, lambda _: None))
        options = dovecot_commands.as_options(mailbox.options)
        source_guids: Counter[bytes] = Counter()
        self._doveadm(account, "mailbox create", target, settings=options)
        with ExitStack() as after_failure:
            after_failure.callback(self._doveadm, account, "mailbox delete", target, settings=options)
            for query in queries_for(Mail(folder.name, folder.guid, uid) for uid in uids):
                source_guids.update(mailbox.guids(*query).values())
                self._doveadm(account, "copy", target, *query, settings=options)
            are_all_listed = source_guids.total() >= len(uids)
            if not are_all_listed or source_guids - Counter(mailbox.guids("mailbox", target).values()):
                raise SetupError(f"not all lost mails in {folder.name!r} can be copied")
            after_failure.pop_all()

    def raise_modseqs(self, name: str, modseqs: dict[str, int]) -> None:
        account = self._find(name)
        for folder, modseq in modseqs.items():
            self._doveadm(account, "mailbox update", folder, options=["--min-highest-modseq", str(modseq)])

    def replace_scripts(self, name: str, wanted: dict[str, Script]) -> None:
        scripts.replace_all(self._state.store, self._find(name).user, wanted)

    def handlers(self) -> list[Handler]:
        return [
            protocol.CLEAR_FOLDERS.answered_by(self.clear_folders),
            protocol.CORRECT.answered_by(self.correct),
            protocol.DISCARD_DAMAGED.answered_by(self.discard_damaged),
            protocol.KEEP_LOST.answered_by(self.keep_lost),
            protocol.MARK_WANTED.answered_by(self.mark_wanted),
            protocol.RAISE_MODSEQS.answered_by(self.raise_modseqs),
            protocol.REBUILD_INDEXES.answered_by(self.rebuild_indexes),
            protocol.REPLACE_SCRIPTS.answered_by(self.replace_scripts),
        ]


def main() -> None:
    os.umask(0o022)
    os.environ["PATH"] = programs.SYSTEM_PATH
    serve(Repairs(FarState(Machine())).handlers(), prefix=protocol.PREFIX, silence_s=lambda: SILENCE_S)


if __name__ == "__main__":
    main()
