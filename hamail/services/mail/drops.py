"""Notices a sharp drop in the amount of mail, and keeps a marker on the storage until it is accepted or undone.

Backups and the far copy count the mail at different times, and may know different users. So each of them is an
observer with its own history. A drop that one of them has seen applies to all.
"""

import errno
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model import lost_mail
from hamail.core.model.jobs import DropAdvice
from hamail.core.wording.render import format_bytes
from hamail.services.base.records import RECORD_LOCK_WAIT_S, RECORDS, make_private_folder
from hamail.services.mail.drop_advice import advise
from hamail.system import locks
from hamail.system.stored_records import RebuildableRecord

ACCEPT_COMMAND = lost_mail.ACCEPT_COMMAND
BACKUPS = "backups"
FAR_COPY = "far copy"
NOBODY = ""  # The name under which mail is counted that belongs to no user.
WHOLE_STORE = ""  # Mail is counted by "part", which is either the whole store or the name of a domain.
DAY_S = 86_400
WINDOW_DAYS = 7  # A count is compared with the highest counts of this many past days.
# These allowances keep a small store's everyday deletions from counting as a drop.
FEW_MAILS = 5
SOME_MAILS = 10
MANY_MAILS = 1000
SOME_BYTES = 10_000_000


class Amount(Struct, frozen=True):
    """The mail of one user."""

    mails: int = 0
    size_bytes: int = 0


class Tally(Struct, frozen=True):
    """The mail of a domain, or of the whole store."""

    users: int = 0
    mails: int = 0
    size_bytes: int = 0

    def describe(self) -> str:
        mails = "1 mail" if self.mails == 1 else f"{self.mails:,} mails"
        users = "1 user" if self.users == 1 else f"{self.users:,} users"
        return f"{mails} of {users} ({format_bytes(self.size_bytes)})"


Tallies: TypeAlias = dict[str, Tally]  # For WHOLE_STORE and for each domain.


class Fall(Struct, frozen=True, kw_only=True):
    """The loss of mail in one domain, or in the whole store."""

    domain: str  # This is empty for the whole store.
    before: Tally
    now: Tally
    began_at: float  # The Unix time of the first count that lacked more than a tenth.
    noticed_at: float  # The Unix time at which the loss first counted as a sharp drop.

    def describe(self) -> str:
        subject = f"the domain {self.domain}" if self.domain else "the mail store"
        return f"{subject} has shrunk from {self.before.describe()} to {self.now.describe()}"


class Drop(Struct, frozen=True):
    """A sharp drop in the amount of mail: where mail is missing, and what to restore."""

    falls: list[Fall]  # The whole store comes first, if it is among them.
    advice: DropAdvice = DropAdvice()

    @property
    def began_at(self) -> float:
        """The Unix time before which the mail was still there."""
        return min(fall.began_at for fall in self.falls)

    def describe(self) -> str:
        others = {fall.domain for fall in self.falls} - {self.falls[0].domain}
        if not others or not self.falls[0].domain:
            return self.falls[0].describe()
        return f"{self.falls[0].describe()}, and other domains have shrunk too"


class History(Struct, kw_only=True):
    """What one observer has counted. During a drop, the peaks stay as they were before it."""

    peaks: dict[int, Tallies] = {}  # The highest counts of each day, by the number of days since 1970.
    latest: Tallies = {}  # The latest count.
    low_since: dict[str, float] = {}  # Since when each part has lacked more than a tenth.
    falls: list[Fall] = []  # The parts in which this observer still misses mail.
    advice: DropAdvice = DropAdvice()


class UserPeak(Struct, frozen=True, array_like=True):
    """The most mails that a user has had recently. These have files of their own, because only a count reads them."""

    mails: int
    day: int


class Marker(Struct, kw_only=True):
    """The file on the storage that holds the history of each observer."""

    histories: dict[str, History] = {}
    fluctuating: list[str] = []  # The parts whose users fetch and delete their mail. Only their users are compared.


# Each observer fills an empty history again, from the earlier backups or from the far copy's states.
_MARKER = RebuildableRecord(Marker)
_USER_PEAKS = RebuildableRecord(dict[str, UserPeak])


def is_sharp(before: Tally, now: Tally, *, is_domain: bool = False) -> bool:
    """True if the change from `before` to `now` is a sharp drop. This is the only rule for that.

    A domain counts only if it has vanished, or has lost nearly all its mail.
    """
    is_nearly_emptied = before.mails >= FEW_MAILS and now.mails <= before.mails / 5
    has_vanished = before.users > 0 and now.users == 0
    if is_domain:
        is_one_small_mailbox = before.users == 1 and before.mails < MANY_MAILS
        return has_vanished or (is_nearly_emptied and not is_one_small_mailbox)
    lacks_users = before.users - now.users >= max(2, before.users / 4)
    lacks_mails = before.mails - now.mails >= before.mails / 4 + SOME_MAILS
    lacks_bytes = before.size_bytes - now.size_bytes >= before.size_bytes / 2 + SOME_BYTES
    return has_vanished or is_nearly_emptied or lacks_users or lacks_mails or lacks_bytes


def tally(amounts: Mapping[str, Amount]) -> Tallies:
    """Add up the users' mail for the whole store and for each domain."""
    tallies = {WHOLE_STORE: Tally()}
    for name, amount in amounts.items():
        domain = name.partition("@")[2].lower()
        for part in {WHOLE_STORE, domain}:
            so_far = tallies.get(part, Tally())
            tallies[part] = Tally(
                users=so_far.users + (name != NOBODY),
                mails=so_far.mails + amount.mails,
                size_bytes=so_far.size_bytes + amount.size_bytes,
            )
    return tallies


def current(mount: Path) -> Drop | None:
    """Return the drop that is neither accepted nor undone. `mount` is the first of the group's mount points."""
    return _drop_in(_load(mount))


def peak(mount: Path, observer: str) -> Tally | None:
    """Return the most mail that an observer has counted recently, or None if it has not counted on this storage.

    For a store whose drops are always accepted, this is the latest count.
    """
    marker = _load(mount)
    history = marker.histories.get(observer)
    if history is None:
        return None
    if WHOLE_STORE in marker.fluctuating:
        return history.latest.get(WHOLE_STORE, Tally())
    return _highest(*history.peaks.values()).get(WHOLE_STORE, Tally())


def is_low(mount: Path, observer: str) -> bool:
    """True if the store or a domain lacked more than a tenth at an observer's last count, so a drop may have begun."""
    return bool(_load(mount).histories.get(observer, History()).low_since)


def observe(mount: Path, observer: str, amounts: Mapping[str, Amount], at: float | None = None) -> Drop | None:
    """Note the mail of all users who have a mailbox, and return the drop, whichever observer has seen it."""
    counted_at = time.time() if at is None else at
    with _changing(mount, may_fail=True) as marker:
        history = marker.histories.setdefault(observer, History())
        had_fallen = bool(history.falls)
        history.latest = tally(amounts)
        _compare(history, marker.fluctuating, counted_at)
        mails = {name: amount.mails for name, amount in amounts.items() if name != NOBODY}
        if history.falls:
            before = {name: peak.mails for name, peak in _user_peaks(mount, observer).items()}
            history.advice = advise(before, mails, {fall.domain for fall in history.falls})
        else:
            _note_peak(history, counted_at)
            _note_user_peaks(mount, observer, mails, _day_of(counted_at))
        if had_fallen and not history.falls:
            for other in marker.histories.values():
                other.falls = []  # An observer that still misses mail reports that again at its next count.
        return _drop_in(marker)


def accept(mount: Path, amounts: Mapping[str, Amount], *, always: bool = False) -> None:
    """End a drop, and compare later counts with `amounts`, which is what the store holds now.

    With `always`, the mails and bytes of the parts that have fallen are not compared until the next acceptance.
    """
    now = tally(amounts)
    with _changing(mount) as marker:
        drop = _drop_in(marker)
        if not always:
            marker.fluctuating = []
        elif drop:
            marker.fluctuating = sorted({*marker.fluctuating, *(fall.domain for fall in drop.falls)})
        for observer in {BACKUPS, *marker.histories}:
            # An observer may know fewer users than the caller, so its last count is the upper limit.
            latest = marker.histories.get(observer, History(latest=now)).latest
            lowest = {part: _lower(counted, now.get(part, Tally())) for part, counted in latest.items()}
            marker.histories[observer] = History(peaks={_day_of(time.time()): lowest}, latest=lowest)
            known = _user_peaks(mount, observer).keys() or amounts.keys() - {NOBODY}
            today = _day_of(time.time())
            _save_user_peaks(
                mount, observer, {name: UserPeak(amounts[name].mails, today) for name in known if name in amounts}
            )


def _compare(history: History, fluctuating: list[str], at: float) -> None:
    """Compare the latest count with the peaks, and update `history.falls` and `history.low_since`."""
    noticed_at = {fall.domain: fall.noticed_at for fall in history.falls}
    low_since = history.low_since
    history.falls = []
    history.low_since = {}
    for part, before in _highest(*history.peaks.values()).items():
        now = history.latest.get(part, Tally())
        compared = Tally(users=before.users) if part in fluctuating else before
        has_dropped = is_sharp(compared, now, is_domain=part != WHOLE_STORE)
        if not has_dropped and _is_nearly_all(compared, now):
            continue
        began_at = low_since.get(part, at)
        history.low_since[part] = began_at
        if has_dropped or part in noticed_at:
            fall = Fall(domain=part, before=before, now=now, began_at=began_at, noticed_at=noticed_at.get(part, at))
            history.falls.append(fall)


def _is_nearly_all(before: Tally, now: Tally) -> bool:
    """True if at least 90% of the users, mails and bytes are still there, with an allowance of SOME_BYTES."""
    return (
        now.users >= before.users * 0.9
        and now.mails >= before.mails * 0.9
        and now.size_bytes >= before.size_bytes * 0.9 - SOME_BYTES
    )


def _note_peak(history: History, at: float) -> None:
    today = _day_of(at)
    history.peaks = {day: peaks for day, peaks in history.peaks.items() if 0 <= today - day <= WINDOW_DAYS}
    history.peaks[today] = _highest(history.peaks.get(today, {}), history.latest)


def _user_peaks_file(mount: Path, observer: str) -> Path:
    return mount / RECORDS / f"mail-counts-of-users.{observer.replace(' ', '-')}.json"


def _user_peaks(mount: Path, observer: str) -> dict[str, UserPeak]:
    return _USER_PEAKS.read(_user_peaks_file(mount, observer)) or {}


def _save_user_peaks(mount: Path, observer: str, peaks: dict[str, UserPeak]) -> None:
    with suppress(OSError):  # They only make the advice better.
        _USER_PEAKS.write(_user_peaks_file(mount, observer), peaks)


def _note_user_peaks(mount: Path, observer: str, mails: Mapping[str, int], today: int) -> None:
    stored = _user_peaks(mount, observer)
    peaks = {name: peak for name, peak in stored.items() if 0 <= today - peak.day <= WINDOW_DAYS}
    for name, count in mails.items():
        if name not in peaks or count >= peaks[name].mails:
            peaks[name] = UserPeak(count, today)
    if peaks != stored:
        _save_user_peaks(mount, observer, peaks)


def _day_of(at: float) -> int:
    return int(at // DAY_S)


def _highest(*counts: Tallies) -> Tallies:
    highest: Tallies = {}
    for tallies in counts:
        for part, counted in tallies.items():
            so_far = highest.get(part, counted)
            highest[part] = Tally(
                users=max(so_far.users, counted.users),
                mails=max(so_far.mails, counted.mails),
                size_bytes=max(so_far.size_bytes, counted.size_bytes),
            )
    return highest


def _lower(first: Tally, second: Tally) -> Tally:
    return Tally(
        users=min(first.users, second.users),
        mails=min(first.mails, second.mails),
        size_bytes=min(first.size_bytes, second.size_bytes),
    )


def _drop_in(marker: Marker) -> Drop | None:
    """Combine the falls that all observers have seen into one Drop, or return None if there are none."""
    falls = [fall for history in marker.histories.values() for fall in history.falls]
    if not falls:
        return None
    fallen = {observer: history for observer, history in marker.histories.items() if history.falls}
    advice = max((history.advice for history in fallen.values()), key=lambda advice: advice.users_total)
    if BACKUPS in fallen:
        advice = replace(advice, before_ms=int(min(fall.began_at for fall in falls) * 1000) - 1000)
    return Drop(sorted(falls, key=lambda fall: (fall.domain, fall.began_at)), advice)


def _marker_file(mount: Path) -> Path:
    return mount / RECORDS / "mail-counts.json"


def _load(mount: Path) -> Marker:
    return _MARKER.read(_marker_file(mount)) or Marker()


@contextmanager
def _changing(mount: Path, *, may_fail: bool = False) -> Iterator[Marker]:
    """Lock and provide the marker during the block, and store its changes.

    With `may_fail`, a full disk only keeps the change from being stored. The next count then repeats it.
    """
    make_private_folder(mount / RECORDS)
    with locks.locked(mount / RECORDS, wait_s=RECORD_LOCK_WAIT_S):
        marker = _load(mount)
        stored = _MARKER.encode(marker)
        yield marker
        if _MARKER.encode(marker) == stored:
            return
        try:
            _MARKER.write(_marker_file(mount), marker)
        except OSError as error:
            if not may_fail or error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
