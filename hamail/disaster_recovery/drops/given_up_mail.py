"""Finds the lost mail that `storage accept-drop` gives up, and tells the far copy's copier about it.

Mail is lost if it has vanished although no client has deleted it. The far server's history holds such mail until it is
restored, or until the administrator gives it up. The copier is the program that keeps the far server up to date.

The copier may not have noticed a recent loss yet. So it is also told which files are gone now.
"""

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing

from msgspec.structs import replace

from hamail.admin.mail_store.store import Progress, Store
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy import holds, link
from hamail.disaster_recovery.far_copy.accidents import acceptances, open_holds
from hamail.disaster_recovery.far_copy.accidents.acceptances import Acceptance, Rule
from hamail.disaster_recovery.far_copy.accidents.folders import Folders
from hamail.disaster_recovery.far_copy.copier import FILE_LIST
from hamail.disaster_recovery.far_copy.history.format import Hold
from hamail.disaster_recovery.far_copy.sending.file_list import FileList, UnitFiles
from hamail.disaster_recovery.far_copy.sending.units import OTHER_FILES, Unit
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.mail import losses
from hamail.services.mail.losses import Loss
from hamail.system.errors import SetupError

NAMED = 20  # The most losses that the plan lists one by one.


class GivenUpMail:
    """The lost mail that the administrator gives up.

    Empty `names` mean all users, and empty `folders` all folders. The methods raise HamailError or OSError.
    """

    def __init__(self, store: Store, names: Sequence[str], folders: Sequence[str], *, always: bool) -> None:
        self._store = store
        self._names = names
        self._folders = list(folders)
        self._always = always
        self._has_far_copy = GroupParts(store.group).far_copy is not None
        # With `always`, these rules accept all later losses in the folders. The name "" stands for everybody.
        self._rules = {Rule(folder, name) for folder in folders for name in names or [""]}
        self._owners: set[str] = set()  # Whose mail the far copy has.
        self._acceptances: list[Acceptance] = []
        self._holds: list[tuple[str, Hold]] = []  # Those that end, each with its unit.
        self.losses: list[Loss] = []

    def find(self, users: Mapping[str, User], progress: Progress) -> None:
        """Collect the recorded losses that are meant, their holds, and the files whose loss is not recorded yet."""
        if self._folders and not self._has_far_copy:
            raise SetupError("--folder applies only to the losses that a far copy notices", "Leave --folder out")
        if self._has_far_copy:
            progress("Looking for vanished mail")
            self._acceptances = list(self._find_gone_files())
        recorded_losses = losses.current(self._store.mounts[0])
        self.losses = [loss for loss in recorded_losses if self._is_selected(loss, users)]
        if self._has_far_copy:
            self._find_holds()
        known_names = {*users, *self._owners, *(loss.key for loss in recorded_losses)}
        for name in self._names:
            if not any(acceptances.is_among(other, [name]) for other in known_names):
                raise SetupError(f"{name} has neither a mailbox nor lost mail", "See the alerts: hamailctl status")

    def _is_selected(self, loss: Loss, users: Mapping[str, User]) -> bool:
        """True if the loss concerns the users and folders that the administrator has named."""
        if self._folders and not any(acceptances.is_named(folder, self._folders) for folder in loss.folders):
            return False
        owners = [name for name, user in users.items() if loss.place and loss.concerns(name, user.paths)]
        return any(acceptances.is_among(name, self._names) for name in (loss.key, *owners))

    def _find_gone_files(self) -> Iterator[Acceptance]:
        """Compare the copier's list of files with the storage. Without a usable list, only recorded losses count."""
        file = link.folder_path(self._store) / FILE_LIST
        if not file.exists():
            return
        try:
            with closing(FileList(file)) as file_list:
                for unit in filter(None, (record.unit for record in file_list.records().values())):
                    self._owners.add(unit.owner)
                    if acceptances.is_among(unit.owner, self._names) and (gone := self._gone_in(unit, file_list)):
                        yield Acceptance(unit=unit.name, gone=gone)
        except (sqlite3.Error, ValueError):
            return

    def _gone_in(self, unit: Unit, file_list: FileList) -> dict[str, tuple[str, ...]]:
        if unit.name == OTHER_FILES:
            return {}
        folders = Folders(unit)
        return {
            path: entry.objects
            for path, entry in acceptances.gone_files(unit, UnitFiles(file_list, unit.name))
            if not self._folders or acceptances.is_named(folders.name_of(path) or "", self._folders)
        }

    def _find_holds(self) -> None:
        kinds = [*open_holds.ALERTING]
        if not self._folders:
            kinds.append(holds.LEFT_OVER if self._names else holds.DROP)
        selected = {loss.key for loss in self.losses}
        ended = holds.ended(self._store)
        for unit, held in open_holds.read(self._store).items():
            self._owners.add(held.owner)
            if held.owner not in selected and not acceptances.is_among(held.owner, self._names):
                continue
            for hold in held.holds:
                if hold.kind in kinds and (unit, hold) not in ended:
                    self._give_up(unit, hold)

    def _give_up(self, unit: str, hold: Hold) -> None:
        others = tuple(folder for folder in hold.folders if not acceptances.is_named(folder, self._folders))
        if not self._folders or (hold.folders and not others):
            self._holds.append((unit, hold))
        elif others != hold.folders:
            rest = replace(hold, folders=others, mails=0)
            self._acceptances.append(Acceptance(unit=unit, narrowed=[(hold, rest)]))

    def actions(self) -> list[str]:
        only = f" from {' and '.join(self._folders)}" if self._folders else ""
        actions = [self._describe(loss, only) for loss in self.losses[:NAMED]]
        if len(self.losses) > NAMED:
            mails = sum(loss.mails for loss in self.losses[NAMED:])
            actions.append(f"give up {len(self.losses) - NAMED:,} more losses, with {mails:,} mails")
        if self._acceptances or self._holds:
            whose = f" of {', '.join(self._names)}" if self._names else ""
            actions.append(f"let the far server's copy of all mail{whose} that has vanished{only} until now expire")
        if self._folders and self._always:
            actions.append(f"accept all later losses{only}, without an alert and without keeping a copy for longer")
        elif self._rules & acceptances.rules(self._store):
            actions.append(f"no longer accept later losses{only}")
        return actions

    def _describe(self, loss: Loss, only: str) -> str:
        amount = f"{loss.mails:,} lost mails" if loss.mails > 1 else "the lost mail"
        if not self._is_all_of(loss):
            amount = f"the mail{only} among {amount}"
        return f"give up {amount} of {loss.key or 'unknown users'} ({loss.whereabouts})"

    def _is_all_of(self, loss: Loss) -> bool:
        return not self._folders or all(acceptances.is_named(folder, self._folders) for folder in loss.folders)

    def accept(self) -> None:
        """Save the rules and acceptances for the copier, and end the holds and the records of the losses.

        The records end last, so that the command can be repeated after an interruption.
        """
        store = self._store
        if self._rules:
            rules = acceptances.rules(store)
            acceptances.save_rules(store, rules | self._rules if self._always else rules - self._rules)
        for acceptance in self._acceptances:
            acceptances.add(store, acceptance)
        if self._holds:
            holds.end(store, self._holds)
        for loss in filter(self._is_all_of, self.losses):
            losses.end(store.mounts[0], loss.kept_in, loss.key)
