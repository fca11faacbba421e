"""Helpers for the tests in which mail comes back from the far server's history."""

import time
from pathlib import Path

from hamail.disaster_recovery.far_copy import link
from hamail.disaster_recovery.far_copy.history.file_kinds import kind_of
from hamail.disaster_recovery.far_copy.remote_history import RemoteHistory
from hamail.services.mail import losses
from hamail.system.text.times import format_time
from tests.unit.disaster_recovery.backup.room import MOUNT
from tests.unit.disaster_recovery.far_copy.two_rooms import SERVER, TwoRooms
from tests.unit.disaster_recovery.far_copy.usual_server import only


def settled(sites: TwoRooms) -> None:
    facts = sites.settle()
    assert not (facts.error or facts.waiting), facts


def between_two_seconds() -> str:
    """Return a time that is later than all states so far, and earlier than all to come. It is typed in seconds."""
    now_s = int(time.time()) + 1
    time.sleep(now_s + 1 - time.time())
    return format_time(now_s * 1000)


def delete(sites: TwoRooms, user: str, *tokens: str) -> None:
    """Delete mails as a client does, and free their space."""
    for token in tokens:
        sites.main.doveadm("expunge", "-u", user, "mailbox", "*", *only(token))
    sites.main.doveadm("purge", "-u", user)


def mail_files(folder: Path, token: str = "") -> list[Path]:
    files = [file for file in folder.rglob("*") if file.is_file() and kind_of(str(file)).holds_mail]
    return [file for file in files if not token or f"TOKEN-{token}".encode() in file.read_bytes()]


def open_holds(sites: TwoRooms) -> dict[str, list[str]]:
    """Return the kinds of the holds that the far server lists for each unit."""
    with link.connect(sites.main.store, SERVER) as session:
        heads = RemoteHistory(session).heads().states
    return {unit: [hold.kind for hold in head.label.holds] for unit, head in heads.items() if head.label.holds}


def lost_users() -> set[str]:
    return {loss.key for loss in losses.current(MOUNT)}
