"""Checks without any password that real users could log in and open their inboxes.

This module chooses the users and weighs their results. user_probe.py tries one user.
"""

import random
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from pathlib import Path

from hamail.ocf.codes import Outage
from hamail.ocf.notes import Note
from hamail.ocf.saved_state import delete_note, read_note_time_s, write_note
from hamail.ocf.trouble import Trouble
from hamail.services.dovecot import user_probe
from hamail.services.dovecot.check_session import CheckSession
from hamail.services.dovecot.diagnose import UNKNOWN_USER, CheckResult
from hamail.services.dovecot.mailbox_paths import mailbox_owners
from hamail.services.dovecot.settings import password_files
from hamail.services.dovecot.user_probe import MAILBOX_MARKS, Misplaced, Skipped, UserProbe, Vanished, Working
from hamail.system.host import Host
from hamail.system.patience import stretched_s
from hamail.system.processes import boottime_s
from hamail.system.programs import read_head

USERS_KEPT = 3  # How many users whose inboxes have opened are remembered.
SAMPLE = 5  # The most users to try from each source of names.
OWNERS_MAX = 200  # The most user names that are taken from the paths of mailboxes.
HANGING_S = 20.0  # One check takes less, so a hang is reported when the next one hangs too.
SEARCH_PAUSE_S_MAX = 300.0  # The longest pause between two searches for more users.
LATER_SEARCH_PAUSE_S_MAX = 3600.0  # This applies once a user is known.


@dataclass
class Memory:
    """What is kept in a note from one check to the next."""

    users: dict[str, Working] = field(default_factory=dict)  # The users whose inboxes have opened.
    slow: list[str] = field(default_factory=list)  # The users whose inbox once took too long to open.
    files: list[str] = field(default_factory=list)  # The password files.
    changed_s: float = field(default_factory=boottime_s)  # When the set of users last changed.
    search_s: float = 0  # When to search for more users.


MEMORY = Note(Memory)


def check_users(probe: UserProbe, note: str, test_account: str, seconds: float) -> CheckResult:
    """Raise Trouble if all users are shut out. The check has passed only if a working user is remembered.

    If all is well, only one remembered user is tried. The test account does not count, as it may have its own database.
    """
    memory = MEMORY.read(note) or Memory()
    known = dict(memory.users)
    probe.known = known
    probe.slow = memory.slow
    wants_more = len(known) < USERS_KEPT and boottime_s() >= memory.search_s
    has_users_to_try = known or wants_more or probe.users_with_errors
    # With nobody to try, only a made-up user is looked up. If the user database answers that, the check ends here.
    if not has_users_to_try and not isinstance(probe.visit(UNKNOWN_USER), Trouble):
        delete_note(_hanging_note(note))
        return CheckResult.INCONCLUSIVE
    if read_note_time_s(_hanging_note(note)) is None:
        # This note records since when checks have hung. It is deleted below, unless this check hangs or is killed.
        write_note(_hanging_note(note))
    is_hanging = False
    # The test account is given a result in advance, so that the search skips it.
    search = _Search(probe, memory, {test_account: Skipped.NO_USER})
    try:
        working = search.run(USERS_KEPT if wants_more else 1, seconds)
        untried = {name: remembered for name, remembered in known.items() if name not in search.results}
        kept = working | untried
        memory.users = dict(islice(kept.items(), USERS_KEPT))
        now_s = boottime_s()
        changed = memory.users.keys() != known.keys()
        if changed:
            memory.changed_s = now_s
        if wants_more or changed:  # The longer that searches find nobody new, the rarer they become.
            pause_max_s = LATER_SEARCH_PAUSE_S_MAX if kept else SEARCH_PAUSE_S_MAX
            memory.search_s = now_s + min((now_s - memory.changed_s) / 4, pause_max_s)
    except TimeoutError:
        # A busy server is no outage. The users' order is reversed, in case the first one's mailbox is locked.
        memory.users = dict(reversed(known.items()))
        is_hanging = bool(probe.session.processes())
        return CheckResult.INCONCLUSIVE
    finally:
        MEMORY.write(note, memory)
        if not is_hanging:
            delete_note(_hanging_note(note))
    return CheckResult.PASSED if memory.users else CheckResult.INCONCLUSIVE


def report_hang(session: CheckSession, note: str) -> None:
    """Raise Trouble if every check has hung for a while, so that nobody knows whether users are served."""
    since_s = read_note_time_s(_hanging_note(note))
    if since_s is None or boottime_s() - since_s < stretched_s(HANGING_S):
        return
    why = "the check hangs"
    unfinished = session.unfinished()
    if unfinished and unfinished.process.alive():
        why = f"process {unfinished.process.pid} still tries to open {unfinished.folder}"
    raise Trouble.in_server("Dovecot", "unwatched", f"no mailbox is checked, because {why}")


def _hanging_note(note: str) -> str:
    return f"{note}.hanging"


@dataclass
class _Search:
    """Tries users until enough of them are served, and keeps each one's result in `results`."""

    probe: UserProbe
    memory: Memory
    results: dict[str, Working | Trouble | Skipped]
    all_listed: bool = False  # True if the candidates come from a complete list of users.

    def run(self, users_needed: int, seconds: float) -> dict[str, Working]:
        """Return the users who are served. Raises Trouble, TimeoutError."""
        probe = self.probe
        working = {}
        end_s = boottime_s() + seconds - 2 * user_probe.ANSWER_S
        for user in chain(probe.known, probe.users_with_errors, self._candidates()):
            if user in self.results:
                continue
            result = probe.visit(user)
            self.results[user] = result
            if isinstance(result, Working):
                working[user] = result
            # After one timeout of the password database, the search goes on even if it is late. A second one ends it.
            is_out_of_time = boottime_s() > end_s and not probe.timeouts
            if len(working) >= users_needed or probe.timeouts > 1 or is_out_of_time:
                break
        # With a wrong mail location, each login creates an empty mailbox that seems to work. So that fault is raised
        # even if some users work, provided that it hits all remembered users and that there are several.
        misplaced = [result for result in map(self.results.get, probe.known) if isinstance(result, Misplaced)]
        if len(misplaced) > 1 and len(misplaced) == len(probe.known):
            raise misplaced[0]
        if not working:
            self._raise_common_fault()
        return working

    def _raise_common_fault(self) -> None:
        """Raise a fault if it hits several users, a made-up user too, or the only user that there is."""
        faults = [result for result in self.results.values() if isinstance(result, Trouble)]
        made_up_result = self.probe.visit(UNKNOWN_USER) if self.probe.timeouts < 2 else None
        if isinstance(made_up_result, Trouble):
            faults.append(made_up_result)
        if self.probe.login_works:
            faults = [fault for fault in faults if fault.outage is not Outage.LOGIN]
        # A fault that also hits a made-up user does not depend on the user.
        if len(faults) > 1 or made_up_result in faults:
            raise faults[0]
        # A single user's fault counts only if all users were listed, and none of them was skipped for lack of a
        # mailbox.
        if faults and self.all_listed and Skipped.NO_MAILBOX not in self.results.values():
            if isinstance(faults[0], Vanished):  # The only user may have been deleted on purpose.
                faults[0].outage = None
            raise faults[0]

    def _candidates(self) -> Iterator[str]:
        """Yield the names of likely users. The database is listed last, because that may be slow or unsupported."""
        probe = self.probe
        config = self.probe.config
        probe.owners = list(islice(mailbox_owners(Host(), config, MAILBOX_MARKS), OWNERS_MAX))
        files = password_files(config)
        self.memory.files = list(filter(None, files))
        lines = (line for file in self.memory.files for line in read_head(Path(file)).splitlines())
        names = [line.partition(":")[0] for line in lines if ":" in line and not line.startswith("#")]
        if files and all(files):
            self.all_listed = True
            probe.expected = names or probe.owners
        yield from _sample(probe.owners)
        yield from _sample(names)
        sessions = probe.doveadm("who", "-1").stdout.splitlines()[1:]
        yield from _sample(session.split()[0] for session in sessions if session)
        if not probe.owners:  # The location may be misspelt, so take the names of the homes.
            homes = replace(config, values=config.values | {"mail_location": "maildir:~", "mail_path": "~"})
            yield from _sample(islice(mailbox_owners(Host(), homes, ["."]), OWNERS_MAX))
        if any(block.get("driver", block.name) not in ("static", "prefetch") for block in config.walk("userdb")):
            listed = probe.doveadm("user", "*")
            daemons = {user.name for user in Host().accounts if not user.is_person}
            self.all_listed |= not listed.code
            yield from _sample(name for name in listed.stdout.splitlines() if name not in daemons)


def _sample(names: Iterable[str]) -> list[str]:
    plain = [name for name in names if re.fullmatch(r"[^-*?][^*?]*", name)]
    return random.sample(plain, min(SAMPLE, len(plain)))
