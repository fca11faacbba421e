"""Compares the system users of two machines, and makes this one's equal to the original's.

No home and no mail is ever deleted. An account with which somebody may administer this machine is never taken away.
"""

import re
from collections.abc import Callable, Iterator

from hamail.admin import own_parts
from hamail.admin.sync import files
from hamail.admin.twin import accounts, file_copy, passwords
from hamail.admin.twin.changes import Pasts
from hamail.admin.twin.file_survey import has_login_shell
from hamail.admin.twin.messages import USER, Difference, Inventory, Remedy
from hamail.admin.twin.original import shared_members
from hamail.admin.twin.survey import ACCOUNT_FILES
from hamail.services.base.setup_host import Machine
from hamail.system.host import HUMAN_UIDS
from hamail.system.programs import read_head

SIGNS_OF_LOGINS = (".ssh/authorized_keys", ".bash_history", ".zsh_history")


def _is_changed(name: str, pasts: Pasts) -> bool:
    """True if the original has changed this user since both machines last agreed."""
    past = pasts.get(USER + name)
    return past is not None and past.changed_on != "here"


def with_other_password(machine: Machine, original: Inventory, pasts: Pasts) -> list[str]:
    """Return the users whose passwords differ.

    An administrator of either machine may have a password of their own here, until the account changes there
    alone, or is locked on one side.
    """
    ordinary = passwords.digests(machine)
    ours = ordinary | passwords.digests_of_administrators(machine)
    theirs = original.passwords | original.passwords_of_administrators

    def is_meant_to_be_equal(name: str) -> bool:
        if name in ordinary and name in original.passwords:
            return True
        if not _is_changed(name, pasts) or not passwords.was_ever_set(machine, name):
            return False
        return pasts[USER + name].changed_on == "original" or "" in (ours[name], theirs[name])

    return [name for name in ours if name in theirs and ours[name] != theirs[name] and is_meant_to_be_equal(name)]


def with_other_ageing(machine: Machine, original: Inventory) -> list[str]:
    """Return the users whose passwords are shared, and expire differently."""
    if original.ageing is None:
        return []
    ours = accounts.read_ageing(machine.root)
    usable = (name for name, digest in passwords.digests(machine).items() if digest and name in original.users)
    return [name for name in usable if ours.get(name) != original.ageing.get(name)]


class Users:
    """This machine's users, as they were when the object was made."""

    def __init__(self, machine: Machine, original: Inventory, pasts: Pasts) -> None:
        self._machine = machine
        self._pasts = pasts
        self._original = original
        self._users = accounts.read_users(machine.root)
        self._own_users = self._users.keys() - accounts.shared_users(machine.root).keys()
        self._members = accounts.read_members(machine.root)
        self._shared_members = shared_members(machine, self._users)
        self._with_other_password = with_other_password(machine, original, pasts)
        self._with_other_ageing = with_other_ageing(machine, original)

    def may_administer(self, name: str) -> bool:
        """True if the user can log in here, and has a key for that, or rights that a group or sudo gives.

        So it is if somebody has worked in that user's shell here, because a password and `su` leave no other sign.
        """
        account = self._users.get(name)
        if account is None or not has_login_shell(account):
            return False
        groups = [account.group, *(group for group, members in self._members.items() if name in members)]
        sudoers = [self._machine.path("/etc/sudoers"), *self._machine.path("/etc/sudoers.d").glob("*")]
        subjects = "|".join(map(re.escape, (name, *(f"%{group}" for group in groups))))
        rule = re.compile(rf"(?m)^[^#\n]*(?<![\w.-])({subjects})(?![\w.-])")
        return (
            any(map(own_parts.is_group_of_administrators, groups))
            or any(rule.search(read_head(file)) for file in sudoers)
            or any(self._machine.path(f"{account.home}/{file}").exists() for file in SIGNS_OF_LOGINS)
        )

    def _missing_groups(self, name: str) -> list[str]:
        groups = (group for group, members in self._original.members.items() if name in members)
        return [group for group in groups if name not in self._members.get(group, ())]

    def _surplus_groups(self, name: str) -> list[str]:
        """Return the groups that the user has only here. One that only this machine has does not count."""
        groups = (group for group, members in self._shared_members.items() if name in members)
        known = (group for group in groups if group in self._original.groups)
        return [group for group in known if name not in self._original.members.get(group, ())]

    def differences(self) -> Iterator[Difference]:
        for name in sorted({*self._original.users, *self._users}):
            is_changed = _is_changed(name, self._pasts)
            is_own = name in self._own_users and name not in self._original.users
            found = None if is_own else self._lack(name, is_changed) or self._surplus(name, is_changed)
            if found:
                yield Difference(name=USER + name, detail=found[0], remedy=found[1])

    def _lack(self, name: str, is_changed: bool) -> tuple[str, Remedy] | None:
        """Return what the original's user has, and this machine's lacks. `is_changed` if that is newer there."""
        theirs = self._original.users.get(name)
        if theirs is None:
            return None
        if name not in self._users:
            return "does not exist", Remedy.COPY
        is_administrator = name in self._members.get(accounts.ADMINISTRATORS, ()) or self.may_administer(name)
        overwrite = Remedy.COPY if is_changed and not is_administrator else Remedy.ASK
        if name in self._with_other_password:
            if passwords.was_ever_set(self._machine, name):
                return "has another password on the spare", overwrite
            return "has no password on the spare", Remedy.COPY
        if self._users[name].expires != theirs.expires:
            return "expires on another day on the spare", overwrite
        if name in self._with_other_ageing:
            return "has a password that expires differently on the spare", overwrite
        if name in self._original.administrators and not passwords.has_one(self._machine, name):
            return "is an administrator, and has no password on the spare. Set one there", Remedy.BY_HAND
        if missing := self._missing_groups(name):
            return f"is not in the group {' or '.join(missing)}", Remedy.COPY
        return None

    def _takes_group_and_home(self, name: str) -> bool:
        """True if the original's user has another primary group or home, and that group gives no special rights."""
        ours, theirs = self._users[name], self._original.users[name]
        is_different = (ours.group, ours.home) != (theirs.group, theirs.home)
        return is_different and not own_parts.is_group_of_administrators(theirs.group)

    def _surplus(self, name: str, is_changed: bool) -> tuple[str, Remedy] | None:
        """Return what only this machine's user has. Without a known change, only people's accounts are compared."""
        ours = self._users[name]
        theirs = self._original.users.get(name)
        if theirs is None:
            detail = "exists only on the spare"
        elif ours.shell != theirs.shell:
            detail = "has another shell on the spare"
        elif self._takes_group_and_home(name):
            detail = "has another primary group or home on the spare"
        elif surplus := self._surplus_groups(name):
            detail = f"is in the group {' and '.join(surplus)} only on the spare"
        else:
            return None
        if self.may_administer(name):
            return (
                (f"{detail}, and may be an administrator's way in. Change it there", Remedy.BY_HAND)
                if is_changed
                else None
            )
        if is_changed:
            return detail, Remedy.COPY
        return (detail, Remedy.ASK) if ours.uid in HUMAN_UIDS else None

    def keep_old_accounts(self) -> None:
        file_copy.keep({path: files.read(str(self._machine.path(path))) for path in ACCOUNT_FILES})

    def withdraw(self, name: str, add_group: Callable[[str], int]) -> None:
        """Take from a user what the original's does not have, which may be the whole account.

        `add_group` creates a group unless it exists, and returns its ID.
        """
        if name not in self._users or name in self._own_users or self.may_administer(name):
            return
        theirs = self._original.users.get(name)
        if theirs is None:
            self._machine.run_checked("userdel", "--", name)
            return
        if self._users[name].shell != theirs.shell:
            self._machine.run_checked("usermod", f"--shell={theirs.shell}", "--", name)
        if self._takes_group_and_home(name):
            gid = theirs.gid if theirs.group.isdigit() else add_group(theirs.group)
            self._machine.run_checked("usermod", f"--gid={gid}", f"--home={theirs.home}", "--", name)
        for group in self._surplus_groups(name):
            self._machine.run_checked("gpasswd", f"--delete={name}", "--", group)
