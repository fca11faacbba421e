"""Fetches far mail that the main site has lost, before the far server's copy is removed."""

from collections import Counter, defaultdict
from collections.abc import Collection
from typing import NamedTuple

from hamail.admin.far import protocol
from hamail.admin.far.dsync import Mail
from hamail.admin.far.mirror.comparison import Folders
from hamail.admin.far.mirror.messages import WANTED, Folder
from hamail.admin.far.mirror.sides import Sides
from hamail.admin.mail_store.store import Store
from hamail.admin.mailbox import mail_reader
from hamail.admin.mailbox.mail_reader import Mailbox, queries_for
from hamail.admin.mailbox.missing_mail import MissingMail
from hamail.admin.set_aside.keeping import receiving
from hamail.system.errors import SetupError

REASON = "only the far copy still had it"


class Rescue(NamedTuple):
    set_aside: int
    brought_home: int
    unreadable: list[Mail]  # These are damaged on the far server, and so are lost on both sides.


def rescue(
    store: Store,
    sides: Sides,
    mails: Collection[Mail],
    far_folders: Folders,
    *,
    bring_home: bool,
    on_both_sides: Collection[mail_reader.Mail] = (),
) -> Rescue:
    """Set these far mails aside, or add them to the mailbox. Raises HamailError or OSError unless all are safe.

    The mails `on_both_sides` need not be read in the search for what the mailbox has already.
    """
    by_folder = defaultdict(list)
    for mail in sorted(mails):
        by_folder[mail.folder].append(mail)
    unreadable = []
    brought_home = 0
    with receiving(store, sides.name, sides.user, REASON, lambda _: None) as box:
        for guid, chosen in by_folder.items():
            unreadable += _fetch(sides, box, far_folders[guid], chosen)
        fetched = _keep_only(box, set(mails) - set(unreadable))
        if bring_home and fetched:
            missing = MissingMail(sides.our_mailbox(), ignored=set(on_both_sides) - fetched)
            comparison = missing.compare(box)
            missing.check_room()
            brought_home = missing.add()
            _expunge(box, fetched - comparison.absent)
            fetched &= comparison.absent
    return Rescue(set_aside=len(fetched), brought_home=brought_home, unreadable=unreadable)


def _fetch(sides: Sides, box: Mailbox, folder: Folder, mails: list[Mail]) -> list[Mail]:
    """Return the mails that the far server cannot read. One with 0.3.0 has to send the whole folder."""
    if sides.is_old:
        sides.sync.fetch_folder("copy", box, folder.guid)
        return []
    answer = sides.repair(protocol.MARK_WANTED, sides.name, folder, [mail.uid for mail in mails])
    unreadable = set(answer)
    sides.sync.fetch_folder("copy", box, folder.guid, "-O", WANTED)
    return [mail for mail in mails if mail.uid in unreadable]


def _keep_only(box: Mailbox, mails: Collection[Mail]) -> set[mail_reader.Mail]:
    """Check that these mails have arrived, remove all others, and return what is left."""
    awaited = Counter((mail.folder, mail.guid) for mail in mails)
    kept = set()
    arrived = box.guids()
    for mail, guid in arrived.items():
        key = (mail.folder_id, guid.decode(errors="replace"))
        if awaited[key]:
            awaited[key] -= 1
            kept.add(mail)
    if awaited.total():
        raise SetupError(f"{awaited.total()} of the mails that only the far server has cannot be fetched")
    _expunge(box, arrived.keys() - kept)
    box.change("flags remove", WANTED, "keyword", WANTED)
    return kept


def _expunge(box: Mailbox, mails: Collection[mail_reader.Mail]) -> None:
    for query in queries_for(mails):
        box.change("expunge", *query)
