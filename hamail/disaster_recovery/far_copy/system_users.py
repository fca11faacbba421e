"""Gives a far server the system users who get mail, with their passwords, so that they can log in after a takeover.

The far server changes only the accounts that follow the main site: those that it has created, and those that had the
same password already. Its own accounts stay as they are. The comparison in `accounts` reports what still differs.

Their rules for delivery, such as .forward, follow too, so that their mail goes to the same place after a takeover.
"""

import os
import re
import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.sync import files
from hamail.admin.twin import accounts, passwords
from hamail.admin.twin.survey import RULES_OF_USERS
from hamail.disaster_recovery.far_copy.protocol import DeliveryRules, SystemUser, SystemUsers
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.services.base.places import Places
from hamail.services.base.setup_host import Machine
from hamail.services.dovecot.mailboxes.users import User
from hamail.system.errors import HamailError
from hamail.system.host import HUMAN_UIDS
from hamail.system.stored_records import EssentialRecord

RECORD = "system-users.json"
RULE_BYTES_MAX = 1 << 20
_NAME = re.compile(r"\w[\w.@-]*")
_HASH = re.compile(r"[\w$./=,+!*-]+")  # Matches a password's hash, which may be locked.


class Followed(Struct, frozen=True, kw_only=True):
    """An account of the far server that follows the main site."""

    was_created: bool  # False if it was here before, and so is never removed.
    last: SystemUser | None = None  # What the main site has last sent. A change made here since then stays.


_FOLLOWED = EssentialRecord(
    dict[str, Followed], "Remove it. Accounts with the main site's password then follow again", makes_folder=True
)


def describe(machine: Machine, mail_users: Mapping[str, User], places: Places) -> SystemUsers:
    """Return the system users whom Dovecot serves, on the main site. Administrators keep their passwords to it."""
    people = {name: user for name, user in accounts.read_users(machine.root).items() if user.uid in HUMAN_UIDS}
    served = [name for name, user in people.items() if name in mail_users and mail_users[name].uid == user.uid]
    hashes = passwords.hashes_of(machine, served)
    ageing = accounts.read_ageing(machine.root)
    described = {name: SystemUser(people[name], hashes[name], ageing.get(name)) for name in hashes}
    rules = {name: _read_rules(machine, people[name], places) for name in served}
    return SystemUsers(served=described, names=sorted(people), rules=rules)


def _rule_files(machine: Machine, account: accounts.Account, places: Places) -> dict[str, Path]:
    """Return the paths of a user's rules for delivery, by their names. A home on the storage is copied with it."""
    home = Path(os.path.realpath(machine.path(account.home)))
    return {name: home / name for name in RULES_OF_USERS} if home.is_dir() and not places.holds(home) else {}


def _read_rules(machine: Machine, account: accounts.Account, places: Places) -> DeliveryRules:
    rules = {}
    for name, path in _rule_files(machine, account, places).items():
        with suppress(OSError):  # No user can hold up the others.
            if not os.path.lexists(path) or path.lstat().st_size <= RULE_BYTES_MAX:
                rules[name] = files.read(str(path))
    return DeliveryRules(account.uid, rules)


def receive(state: FarState, sent: SystemUsers) -> None:
    """Create, change and remove the far server's accounts. One that cannot follow holds up no other."""
    with state.locked_as_copy():
        far = FarAccounts(state)
        for name in far.followed.keys() - set(sent.names):
            with suppress(HamailError):
                far.withdraw(name)
        for name, user in sent.served.items():
            if _NAME.fullmatch(name) and user.account.uid in HUMAN_UIDS:
                with suppress(HamailError):
                    far.update(name, user)
        present = accounts.read_users(state.machine.root)
        places = state.store.places
        for name, rules in sent.rules.items():
            if name in present and present[name].uid == rules.uid and rules.uid in HUMAN_UIDS:
                _write_rules(_rule_files(state.machine, present[name], places), rules.files)


def _write_rules(paths: Mapping[str, Path], rules: files.Entries) -> None:
    for name in paths.keys() & rules.keys():
        path = str(paths[name])
        entry = rules[name]
        is_fit = not entry.mode or stat.S_ISREG(entry.mode) or stat.S_ISLNK(entry.mode)
        with suppress(HamailError, OSError):
            if is_fit and replace(files.read(path), mtime_s=0) != replace(entry, mtime_s=0):
                files.put_in_place(files.write_drafts({path: entry}))


class FarAccounts:
    """The accounts of a far server, and its record of those that follow the main site."""

    def __init__(self, state: FarState) -> None:
        self._machine = state.machine
        self._stored = [*map(str, state.store.places), *state.plan.links.links]
        self._file = state.folder / RECORD
        self._administrators = accounts.read_members(self._machine.root).get(accounts.ADMINISTRATORS, [])
        self._present = accounts.read_users(self._machine.root)
        self._hashes = accounts.read_passwords(self._machine.root)
        self.followed = _FOLLOWED.read(self._file) or {}

    def _save(self) -> None:
        _FOLLOWED.write(self._file, self.followed)

    def expect(self, names: Iterable[str]) -> None:
        """Let those of these accounts follow the main site that a build is about to create."""
        self.followed |= {name: Followed(was_created=True) for name in names if name not in self._present}
        self._save()

    def withdraw(self, name: str) -> None:
        """Remove or lock an account that the main site no longer has. Its files stay."""
        if name in self._present and name not in self._administrators:
            if self.followed[name].was_created:
                self._machine.run_checked("userdel", "--", name)
            else:
                accounts.replace_passwords({name: passwords.LOCKED})
        del self.followed[name]
        self._save()

    def update(self, name: str, user: SystemUser) -> None:
        if name not in self._present:
            self._create(name, user.account)
        elif not self._may_follow(name, user):
            return
        followed = self.followed.get(name, Followed(was_created=False))
        if followed.last == user:
            return
        account = user.account
        self._machine.run_checked("usermod", f"--expiredate={account.expires}", f"--shell={account.shell}", "--", name)
        accounts.replace_passwords({name: user.password if _HASH.fullmatch(user.password) else passwords.LOCKED})
        accounts.set_ageing(self._machine, name, user.ageing)  # This comes last, because a new password resets its age.
        self.followed[name] = Followed(was_created=followed.was_created, last=user)
        self._save()

    def _may_follow(self, name: str, user: SystemUser) -> bool:
        if name in self._administrators or self._present[name].uid != user.account.uid:
            return False
        return name in self.followed or self._hashes.get(name) == user.password

    def _create(self, name: str, account: accounts.Account) -> None:
        """Create an account with the main site's IDs, which own its mail. useradd refuses a user ID that is taken."""
        if account.gid not in accounts.read_groups(self._machine.root).values():
            self._machine.run_checked("groupadd", f"--gid={account.gid}", "--", account.group)
        self.followed[name] = Followed(was_created=True)
        self._save()  # This comes first, so that an account does not stay without its password after a kill.
        try:
            accounts.add_user(self._machine, name, account, self._stored)
        except HamailError:
            del self.followed[name]
            self._save()
            raise
