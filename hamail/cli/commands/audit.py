"""`hamailctl audit` shows and verifies this node's audit trail. It reads the file directly and needs no hamaild."""

import sys
from collections import deque
from pathlib import Path

import click
from msgspec import Struct

from hamail.api.client import ControlError
from hamail.cli.app import App, ExitCode
from hamail.cli.option_values import AUDIT_FILE
from hamail.cli.views.text_formatting import format_local_time
from hamail.monitoring.audit_trail import DamagedTrail, Entry, encode_entry, existing_files, unverified_entries
from hamail.monitoring.audit_trail import verify as check


class AuditShowDocument(Struct, frozen=True, kw_only=True):
    entries: tuple[Entry, ...]


class AuditVerifyDocument(Struct, frozen=True, kw_only=True):
    result: str
    entries_to: int  # The sequence number of the last entry in the file.
    # The sequence number of this node's last audit entry according to the cluster's state, or 0 if unknown.
    known_to: int


def show(app: App, last: int, file: Path) -> None:
    newest_entries = deque(_read_entries(app, file), maxlen=last)
    app.print_json(AuditShowDocument(entries=tuple(newest_entries)))
    app.time_converter.exempt_user_texts(list(newest_entries))
    for entry in newest_entries:
        who = f" by {entry.actor}" if entry.actor else ""
        because = f" ({entry.reason})" if entry.reason else ""
        app.print(
            f"{format_local_time(entry.at_ms)}  {entry.sequence:>6}  {entry.kind:8} "
            f"{entry.what}{who}{because}: {entry.result or '-'}"
        )


def export(app: App, output: Path | None, file: Path) -> None:
    with app.abort_on_file_error(output):
        stream = sys.stdout.buffer if output is None else output.open("xb")
    with stream:
        for entry in _read_entries(app, file):
            stream.write(encode_entry(entry))


def verify(app: App, file: Path, node: str | None) -> None:
    sequence, digest, cluster_note = _last_entry_known_to_cluster(app, node)
    try:
        last = check(file, sequence, digest, live=file == Path(AUDIT_FILE))
    except DamagedTrail as error:
        app.abort(ExitCode.FAILED, f"the audit trail is not intact: {error}")
    except OSError as error:
        _abort_unreadable(app, file, error)
    if app.json:
        app.print_json(AuditVerifyDocument(result="whole", entries_to=last.sequence if last else 0, known_to=sequence))
        return
    if last is None:
        app.print(f"{file}: there is no entry yet")
        return
    oldest_file = existing_files(file)[0]
    _, first_entry = next(unverified_entries(oldest_file, alone=True))
    first = first_entry.sequence
    app.print(
        f"{file} is intact from entry {first} up to entry {last.sequence}; {cluster_note}",
        "green" if sequence else "yellow",
    )


def _last_entry_known_to_cluster(app: App, node: str | None) -> tuple[int, str, str]:
    """Return (sequence number, digest, message for the user) for the node's last audit entry that the cluster knows.

    If the cluster knows no entry, the number is 0 and the message gives the reason.
    """
    try:
        client = app.client
        name = node or client.status().node
        head = client.state().audit.get(name)
    except ControlError as error:
        return 0, "", f"cannot check whether its end was cut off: {error.reason}"
    if head is None:
        return 0, "", f"the cluster has not yet recorded the length of the trail of {name}"
    return head.sequence, head.digest, f"the cluster has recorded it up to entry {head.sequence}"


def _read_entries(app: App, file: Path) -> list[Entry]:
    entries = []
    try:
        for _, entry in unverified_entries(file):
            entries.append(entry)
    except DamagedTrail as error:
        click.echo(f"hamailctl: {error}; see hamailctl audit verify", err=True)
    except OSError as error:
        _abort_unreadable(app, file, error)
    if not entries and not file.exists():
        app.abort(ExitCode.REFUSED, f"there is no audit trail {file} here")
    return entries


def _abort_unreadable(app: App, file: Path, error: OSError) -> None:
    advice = ["only root may read it: use sudo"] if isinstance(error, PermissionError) else []
    app.abort(ExitCode.REFUSED, f"{file} cannot be read: {error.strerror}", advice)
