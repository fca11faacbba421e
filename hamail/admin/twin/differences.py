"""Lists what the original (the machine that is copied) has and this machine lacks, and what can be done about it.

This runs on a spare, or on a server that `join` builds. An "item" is a file or a whole folder that is compared. In this
file, `theirs` is always the original's item, and `ours` this machine's. A difference is "dismissed" if the
administrator has accepted it.
"""

import re
import time
from collections.abc import Collection, Iterable, Iterator
from itertools import filterfalse
from pathlib import PurePosixPath

from msgspec.structs import replace

from hamail.admin import own_parts
from hamail.admin.twin import changes, dismissals, empty_places, firewall, host_names, installing, jobs, software, stack
from hamail.admin.twin.changes import Pasts
from hamail.admin.twin.file_reader import FileReader
from hamail.admin.twin.file_survey import FileSurvey
from hamail.admin.twin.messages import HOST, MOUNT, PACKAGE, UNIT, Difference, Inventory, Item, Remedy
from hamail.admin.twin.original import DATABASE_FOLDERS, DATABASE_USERS
from hamail.admin.twin.package_parts import PackageParts
from hamail.admin.twin.survey import PROGRAM_FOLDERS
from hamail.admin.twin.users import Users
from hamail.services.base import companion_table
from hamail.services.base.setup_host import Machine
from hamail.system import mounts as mount_table
from hamail.system.host import is_below
from hamail.system.packages.dpkg import installed_packages
from hamail.system.text import lists
from hamail.system.text.shell import shell_words

OTHER_DISKS = ("/mnt", "/media")
# Matches a folder that probably holds backups, such as /var/backups/mysql or /srv/mail-snapshots.
BACKUP_FOLDER = re.compile(r"/var/backups(/.*)?|.*/[^/]*(backup|snapshot)s?", re.IGNORECASE)
DYNAMIC_USER_FOLDERS = "/var/lib/private"  # systemd creates these folders and their owners at each start.
RECENT_S = 30 * 86400  # Data that has changed within this time counts as being in use.
SEED_BYTES_MAX = 50 << 20  # A larger data folder in /var/lib is not copied for rehearsals.
NAMES_SHOWN_MAX = 3


def find(
    machine: Machine, original: Inventory, *, is_new: bool = False, pasts: Pasts | None = None
) -> list[Difference]:
    """Return the differences between this machine and the original, except for the dismissed ones.

    A machine that `is_new` has only what its installation has brought, so none of its files counts as newer.
    `pasts` tell who has changed which item.
    """
    pasts = pasts or {}
    original = replace(original, items=original.items | changes.former_items(original, pasts))
    reader = FileReader(machine, original.scope)
    own_items = {path: reader.item(path) for path in original.items}
    reader.keep_digests()
    survey = FileSurvey(machine, original.scope)
    own_changes = [*survey.changed_settings(), *reader.children(jobs.CRONTABS)]  # No package has brought these.
    differences = [
        *_package_differences(original),
        *_withdrawn_software(machine, original, pasts),
        *Users(machine, original, pasts).differences(),
        *_unit_differences(machine, original),
    ]
    differences += _host_differences(machine, original, pasts)
    differences += _mount_differences(original)
    differences += _ban_differences(original)
    installed = set(original.installed)
    comparable = []  # The settings of a package that only this machine has are not compared.
    for path in own_changes:
        packages = survey.packages_of(path)
        if not packages or packages & installed:
            comparable.append(path)
    differences += _changes_of_spare(comparable, reader, original)
    # A "place" is a folder that a service needs, but whose content is not copied, such as /var/log/rspamd.
    for place in filter(empty_places.is_worth_listing, original.places):
        if not reader.status(place.path) and place.path not in original.items:
            differences.append(
                Difference(name=place.path, detail="is missing, and is created empty", remedy=Remedy.COPY)
            )
    firewall_files = [path for path in own_items if own_parts.FIREWALL_FILES.fullmatch(path)]
    for path in sorted(own_items.keys() - firewall_files):
        # Nobody has changed this setting here, so a copy would overwrite no work of the administrator.
        is_untouched = is_below(path, "/etc") and not any(_overlap(path, own) for own in own_changes)
        is_untouched |= path in pasts and pasts[path].changed_on == "original"
        theirs = original.items[path]
        ours = own_items[path]
        if theirs.doubt and theirs.digest != ours.digest:
            differences.append(Difference(name=path, detail=theirs.doubt, remedy=Remedy.ASK))
        elif jobs.is_job(path) or theirs.is_unguarded_job:
            differences += _job_differences(path, theirs, ours, reader.job_text(path), is_untouched=is_untouched)
        elif path in original.scope.unnamed_keys and theirs.digest != ours.digest:
            detail = "may be the key with which a job logs in elsewhere. Without it, that job fails on the spare"
            differences.append(Difference(name=path, detail=detail, remedy=Remedy.ASK))
        else:
            # A data folder inside a program's folder is "set apart", and compared as an item of its own.
            is_apart = path in original.scope.apart
            differences += _item_differences(path, theirs, ours, is_new=is_new or is_untouched, is_apart=is_apart)
    # The firewall is one difference as a whole. `own_rules` are its files that only this machine has changed.
    has_same_rules = all(own_items[path].digest == original.items[path].digest for path in firewall_files)
    own_rules = [path for path in own_changes if own_parts.FIREWALL_FILES.fullmatch(path) and path not in own_items]
    own_units = software.firewall_units(machine)
    if original.firewall != own_units or (own_units and (own_rules or not has_same_rules)):
        differences.append(_firewall_difference(machine, original.firewall, own_rules if own_units else []))
    parts = PackageParts(machine, survey, pasts, installed_packages())
    differences = changes.judge(list(map(parts.guarded, differences)), original, pasts, own_items)
    differences = _open_differences(machine, original, differences, is_new=is_new)
    # A new machine keeps the inner folders in the list, because it gets a first copy of the data in each of them.
    return differences if is_new else _without_inner_folders(differences)


def _open_differences(
    machine: Machine, original: Inventory, found: list[Difference], *, is_new: bool
) -> list[Difference]:
    """Add a stack's differences in front, and drop the dismissed ones. An essential one is never dropped."""
    dismissed = [*original.dismissed, *dismissals.read(machine)]

    def still_open(differences: Iterable[Difference]) -> list[Difference]:
        return [each for each in differences if each.is_essential or not dismissals.covers(dismissed, each.name)]

    kept = still_open(found)
    return [*still_open(stack.differences(machine, original.stack, kept, is_new=is_new)), *kept]


def _without_inner_folders(differences: list[Difference]) -> list[Difference]:
    """Drop each folder to move that lies inside another folder to move, which takes it along."""
    moving = {move.name: move for move in differences if move.remedy is Remedy.MOVE}

    def is_inner(difference: Difference) -> bool:
        outer = (moving.get(str(folder)) for folder in PurePosixPath(difference.name).parents)
        return difference.remedy is Remedy.MOVE and any(outer)

    return list(filterfalse(is_inner, differences))


def _firewall_difference(machine: Machine, units: list[str], own_rules: list[str]) -> Difference:
    detail = "has other rules on the spare"
    why = firewall.why_not_copied(machine, units)
    if not why and own_rules:
        why = f"only the spare has changed {own_rules[0]}"
    if why:
        return Difference(name=firewall.NAME, detail=f"{detail}, and {why}", remedy=Remedy.BY_HAND)
    detail += ". A copy is taken back at once if it locks the cluster out"
    return Difference(name=firewall.NAME, detail=detail, remedy=Remedy.ASK)


def _overlap(path: str, other: str) -> bool:
    return is_below(path, other) or is_below(other, path)


def _changes_of_spare(paths: list[str], reader: FileReader, original: Inventory) -> Iterator[Difference]:
    """Yield the settings that only this spare has changed. The original has them as packaged, or not at all."""
    for path in paths:
        is_compared = any(_overlap(path, item) for item in original.items)
        # The path exists, but holds nothing that is compared.
        is_generated = reader.status(path) and not any(reader.walk(path))
        is_own = own_parts.FIREWALL_FILES.fullmatch(path) or own_parts.PACKAGE_SOURCES.fullmatch(path)
        if not (is_compared or is_generated or is_own):
            detail = "was added, changed or removed only on the spare, which a copy undoes"
            is_harmless = is_below(path, "/etc") and not own_parts.ACCESS_FILES.fullmatch(path)
            yield Difference(name=path, detail=detail, remedy=Remedy.ASK, is_change_of_spare=is_harmless)


def _package_differences(original: Inventory) -> Iterator[Difference]:
    for name in sorted(set(original.packages) - installed_packages()):
        yield Difference(name=PACKAGE + name, detail="is not installed", remedy=Remedy.COPY)


def _withdrawn_software(machine: Machine, original: Inventory, pasts: Pasts) -> Iterator[Difference]:
    """Yield the packages and units that the original has given up, and the homemade timers that it lacks."""
    removed = {name for name, past in pasts.items() if past.is_removal}
    for name in sorted(name for name in installed_packages() if PACKAGE + name in removed):
        if installing.is_never_removed(machine, name, original.group_units):
            detail = "is installed only on the spare, where mail or logins may need it. If not, remove it there"
            yield Difference(name=PACKAGE + name, detail=detail, remedy=Remedy.BY_HAND)
        else:
            yield Difference(name=PACKAGE + name, detail="is installed only on the spare", remedy=Remedy.COPY)
    for unit in software.shared_units(software.enabled_units(machine).difference(original.units), original.group_units):
        is_own_timer = unit.endswith(".timer") and machine.path(f"/etc/systemd/system/{unit}").is_file()
        if UNIT + unit in removed or is_own_timer:
            remedy = Remedy.COPY if UNIT + unit in removed else Remedy.ASK
            yield Difference(name=UNIT + unit, detail="starts at boot only on the spare", remedy=remedy)


def _host_differences(machine: Machine, original: Inventory, pasts: Pasts) -> Iterator[Difference]:
    own_hosts = host_names.read(machine)
    for name in sorted({*original.hosts, *own_hosts}):
        theirs = original.hosts.get(name, [])
        is_changed = HOST + name in pasts and pasts[HOST + name].changed_on != "here"
        ours = own_hosts.get(name, [])
        if not ours:
            yield Difference(name=HOST + name, detail=f"is missing in {host_names.FILE}", remedy=Remedy.COPY)
        elif theirs and not host_names.lead_to_same_host(theirs, ours, original.scope.addresses):
            detail = f"is {theirs[0]} in the active node's {host_names.FILE}, but {ours[0]} in the spare's"
            yield Difference(name=HOST + name, detail=detail, remedy=Remedy.COPY if is_changed else Remedy.BY_HAND)
        elif is_changed and not theirs:
            yield Difference(name=HOST + name, detail=f"is only in the spare's {host_names.FILE}", remedy=Remedy.COPY)


def _mount_differences(original: Inventory) -> Iterator[Difference]:
    for point in sorted(set(original.mounts) - {mount.point for mount in mount_table.mounts()}):
        detail = "is a network file system that the settings name. Mount it on the spare too"
        yield Difference(name=MOUNT + point, detail=detail, remedy=Remedy.BY_HAND)


def _ban_differences(original: Inventory) -> Iterator[Difference]:
    for unit in sorted(own_parts.BANS.keys() & original.units):
        detail = "holds the bans, which stay behind in a move. The spare bans an attacker only after new attempts"
        yield Difference(name=own_parts.BANS[unit], detail=detail, remedy=Remedy.BY_HAND)


def _unit_differences(machine: Machine, original: Inventory) -> Iterator[Difference]:
    disabled = set(original.units) - software.enabled_units(machine)
    stopped = set(original.running) - software.running_services(machine) if original.running else set()
    # Such a worker is settled together with its folder.
    to_move = {item.unit for item in original.items.values() if item.is_of_worker}
    for unit in sorted((disabled | stopped) - to_move):
        detail = "does not start at boot" if unit in disabled else "does not run"
        if unit in original.workers:
            detail += ". It waits for no client, so two copies might do its work twice"
        yield Difference(
            name=UNIT + unit, detail=detail, remedy=Remedy.ASK if unit in original.workers else Remedy.COPY
        )


def _job_differences(
    path: str, theirs: Item, ours: Item, our_text: bytes, *, is_untouched: bool
) -> Iterator[Difference]:
    """Yield the difference in a scheduled job, if any. `theirs` is the original's item, and `ours` this machine's."""
    if theirs.digest == ours.digest and not theirs.is_unguarded_job:
        return
    our_lines = set(jobs.line_checksums(our_text))
    if theirs.is_unguarded_job and theirs.needs_guard_by_hand:
        advice = f"It needs `hamailctl is-active`, or the comment `# {jobs.EVERY_NODE.decode()}`"
        yield Difference(name=path, detail=f"is a job that cannot be given a guard. {advice}", remedy=Remedy.BY_HAND)
    elif not is_untouched and not our_lines <= set(theirs.job_lines):
        yield Difference(name=path, detail="has other lines on the spare, which a copy removes", remedy=Remedy.ASK)
    elif theirs.runs_at_boot and not our_lines >= set(theirs.boot_lines or theirs.job_lines):
        yield Difference(name=path, detail="runs a command at boot. A copy could lock you out", remedy=Remedy.ASK)
    elif theirs.is_unguarded_job:
        yield Difference(name=path, detail="is a job that does not follow the mail yet", remedy=Remedy.COPY)
    else:
        yield Difference(name=path, detail="differs" if ours.digest else "is missing", remedy=Remedy.COPY)


def _item_differences(path: str, theirs: Item, ours: Item, *, is_new: bool, is_apart: bool) -> Iterator[Difference]:
    """Yield the difference in a file or folder, if any. `theirs` is the original's item, and `ours` this machine's."""
    is_equal = theirs.digest == ours.digest and not theirs.is_too_large
    is_in_data_folder = is_apart or not any(is_below(path, folder) for folder in PROGRAM_FOLDERS)
    is_in_use = is_in_data_folder and theirs.changed_s > time.time() - RECENT_S
    is_on_other_disk = any(is_below(path, folder) for folder in OTHER_DISKS)
    has_name_of_backup = is_in_data_folder and bool(BACKUP_FOLDER.fullmatch(path))
    has_diverged = ours.digest and not is_equal and is_in_data_folder and not is_new
    if has_name_of_backup or (is_on_other_disk and not theirs.writer):
        detail = "may be a backup, and stays on its server. A copy replaces what the spare has there"
        if is_in_use and theirs.is_folder:
            detail = "may be a backup. Unless it moves with the mail, each server has only those that it has made"
            yield Difference(name=path, detail=detail, remedy=Remedy.MOVE, command=command_to_move(path, theirs))
        elif not is_equal:
            yield Difference(name=path, detail=detail, remedy=Remedy.BY_HAND if theirs.is_too_large else Remedy.ASK)
    elif theirs.is_of_worker:
        detail = f"belongs to {theirs.unit}, which should run only once, because it waits for no client"
        yield _data_difference(path, theirs, detail)
    elif theirs.writer and (is_in_use or has_diverged):
        detail = f"is written by {theirs.unit or theirs.writer}, and stays behind in a move"
        yield _data_difference(path, theirs, detail)
    elif theirs.is_too_large:
        detail = "is too large to be compared or copied"
        yield Difference(name=path, detail=detail, remedy=Remedy.BY_HAND, command=command_to_move(path, theirs))
    elif is_equal:
        return
    elif own_parts.ACCESS_FILES.fullmatch(path):
        yield Difference(name=path, detail="differs. A copy could lock you out", remedy=Remedy.ASK)
    elif not theirs.digest:
        yield Difference(name=path, detail="was removed on the active node", remedy=Remedy.COPY)
    elif not ours.digest:
        yield Difference(name=path, detail="is missing", remedy=Remedy.COPY)
    elif ours.changed_s > theirs.changed_s and not is_new:
        yield Difference(name=path, detail="differs, and is newer on the spare", remedy=Remedy.ASK)
    else:
        command = command_to_move(path, theirs) if theirs.writer else ""
        yield Difference(name=path, detail="differs", remedy=Remedy.COPY, command=command)


def brought_by_packages(before: Collection[str], after: list[Difference]) -> list[str]:
    """Return the differences that an installation has just caused. Nobody can have decided on them."""
    new = (difference for difference in after if difference.name not in before)
    return [difference.name for difference in new if difference.remedy is Remedy.COPY or difference.is_change_of_spare]


def _data_difference(path: str, item: Item, detail: str) -> Difference:
    """Return the difference for a data folder that should move with the mail.

    It is copied once (`is_seeded`), because a rehearsal needs some data. In /var/lib, large folders are not, and
    neither are those that databases and the services of `companion_table` create themselves.
    """
    makes_its_own = (
        companion_table.kind_of(item.unit) in companion_table.KINDS or item.writer in DATABASE_USERS.values()
    )
    makes_its_own |= is_below(path, DYNAMIC_USER_FOLDERS)
    is_seeded = not is_below(path, "/var/lib") or (item.size <= SEED_BYTES_MAX and not makes_its_own)
    command = command_to_move(path, item)
    return Difference(name=path, detail=detail, remedy=Remedy.MOVE, command=command, is_seeded=is_seeded)


def command_to_move(path: str, item: Item) -> str:
    """Return the hamailctl command that makes this folder move with the mail."""
    for kind, folder in DATABASE_FOLDERS.items():
        if is_below(path, folder):
            return f"hamailctl database add {kind}"
    known = companion_table.kind_of(item.unit)
    if known in companion_table.KINDS and any(is_below(folder, path) for folder in known.folders):
        return f"hamailctl storage adopt --service {known.name}"
    # A web server is known to need no restart for a folder. Any other service may have its files open.
    unit = item.unit.removesuffix(".service") if known is not companion_table.ROUNDCUBE else ""
    unit = unit or f"{companion_table.FOLDER_UNIT}@{re.sub(r'[^A-Za-z0-9]+', '-', path).strip('-')}"
    return shell_words("hamailctl", "storage", "adopt", "--service", f"{unit}={path}")


def summary(differences: list[Difference]) -> str:
    return lists.some_of([difference.name for difference in differences], NAMES_SHOWN_MAX)
