"""`hamailctl drill restore` unpacks a whole backup beside the live mail, reads it, and measures the time."""

import stat
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec import Struct

from hamail.admin.backup import databases, mailboxes, restore_all, unpacked
from hamail.admin.backup.choices import choose_resource, open_repository
from hamail.admin.backup.manifest import Manifest
from hamail.admin.backup.repository import Backup, RepositoryError
from hamail.admin.backup.restore_all import describe_backup
from hamail.admin.drills.report import FAILED, PASSED
from hamail.admin.mail_store.store import Store
from hamail.cli.app import App, ExitCode
from hamail.cli.backup_options import working_on_store
from hamail.core.model.cluster_spec import Objectives
from hamail.core.wording.render import format_bytes, format_elapsed, format_two_units
from hamail.services.backup.settings import load_record, save_record
from hamail.system.errors import SetupError

PROBLEMS_SHOWN = 10


class RestoreDrillDocument(Struct, kw_only=True):
    verdict: str = FAILED
    backup: Backup
    age_ms: int
    size: int
    restore_ms: int | None = None  # The time for unpacking, or None if that has failed.
    users: int = 0
    mails: int = 0
    databases: list[str] = []  # Those whose dumps are intact.
    problems: list[str] = []


def run(app: App, group: str, resource: str, into: Path | None, yes: bool) -> None:
    with working_on_store(app, "drill restore", group) as (store, progress):
        guard = restore_all.RoomGuard(progress)
        resource = choose_resource(store.group, resource)[0]
        repository = open_repository(resource, guard)
        backup = repository.choose(store.cluster, store.group.name)
        manifest = repository.manifest(backup)
        (size, files) = repository.totals(backup)
        result = RestoreDrillDocument(backup=backup, age_ms=max(0, round(time.time() * 1000) - backup.at_ms), size=size)
        with _scratch_folder(store, into, size, files) as root:
            progress("")
            app.print(f"This unpacks {describe_backup(backup, manifest)}, reads all its mail, and removes it again.")
            app.confirm(f"Unpack {format_bytes(size)} into {root.parent}? Live mail is not touched.", yes)
            began_s = time.monotonic()
            try:
                with guard.watching(root):
                    repository.restore(backup, [], root)
                restore_all.sync(root)
            except RepositoryError as error:
                if error.kind == "full":
                    raise
                result.problems.append(error.reason)
            else:
                result.restore_ms = round((time.monotonic() - began_s) * 1000)
                _verify_dumps(manifest, root, result)
                reading = mailboxes.read_all(manifest, root, manifest.users, progress, store)
                result.users = reading.users
                result.mails = reading.mails
                result.problems += reading.problems
                result.problems += [] if reading.mails else ["Dovecot has found no mail in the backup"]
            progress("Cleaning up")
        if result.restore_ms is not None:
            with store.locked(progress):
                record = load_record(store.mounts[0], resource)
                record.restore_s = result.restore_ms / 1000
                save_record(store.mounts[0], resource, record)
    result.problems += _missed_objectives(result, app.client.state().spec.objectives)
    result.verdict = FAILED if result.problems else PASSED
    _print_result(app, result)


@contextmanager
def _scratch_folder(store: Store, into: Path | None, size: int, files: int) -> Iterator[Path]:
    if into is None:
        with unpacked.scratch_folder(store.mounts, size + files * restore_all.OVERHEAD_BYTES) as root:
            yield root
        return
    into = into.resolve()
    if any(into.is_relative_to(mount.resolve()) for mount in (*store.mounts, *store.other_mounts)):
        raise SetupError(f"{into} is on the storage, where it would get into backups", "Leave --into out")
    if closed := [folder for folder in (into, *into.parents) if not folder.stat().st_mode & stat.S_IXOTH]:
        raise SetupError(f"the owners of the mail cannot pass through {closed[0]}", "Choose a folder such as /var/tmp")
    restore_all.require_room([into], size, files)
    with tempfile.TemporaryDirectory(prefix="hamail-drill-", dir=into) as folder:
        yield Path(folder)


def _verify_dumps(manifest: Manifest, root: Path, result: RestoreDrillDocument) -> None:
    for dump in manifest.dumps:
        try:
            databases.verify(dump, restore_all.dumps_in(root, manifest))
        except SetupError as error:
            result.problems.append(error.reason)
        else:
            result.databases.append(dump.resource)


def _missed_objectives(result: RestoreDrillDocument, objectives: Objectives) -> Iterator[str]:
    for what, found_ms, limit_ms in (
        ("the restore took", result.restore_ms or 0, objectives.restore_time_ms),
        ("the backup's age is", result.age_ms, objectives.backup_age_ms),
    ):
        if limit_ms and found_ms > limit_ms:
            yield f"{what} {format_elapsed(found_ms)}, and the objective is {format_elapsed(limit_ms)}"


def _print_result(app: App, result: RestoreDrillDocument) -> None:
    app.print_json(result, "drill-restore")
    app.print(f"drill restore: {result.verdict}", "bold red" if result.problems else "bold green")
    app.print(f"  {'age of the backup':22} {format_two_units(result.age_ms)}")
    if result.restore_ms is not None:
        app.print(f"  {'unpacked':22} {format_bytes(result.size)} in {format_elapsed(result.restore_ms)}")
        app.print(f"  {'read through Dovecot':22} {result.mails:,} mails of {result.users:,} users")
        app.print(f"  {'intact database dumps':22} {', '.join(result.databases) or 'none'}")
    more = len(result.problems) - PROBLEMS_SHOWN
    app.warn([*result.problems[:PROBLEMS_SHOWN], *([f"and {more} more; --json lists them"] if more > 0 else [])])
    if result.problems:
        raise SystemExit(int(ExitCode.FAILED))
