"""Changes the IDs of this machine's accounts and their files, so that the owners of mail can have the right ones.

Debian numbers the accounts of packages in the order of their installation. So on a new machine, the ID of `postfix`
often belongs to `sshd` or `messagebus`. Between the change of an account and that of its files, only a journal knows
whose files they are.
"""

import contextlib
import re
from collections.abc import Mapping, Sequence

from msgspec import Struct

from hamail.admin.setup.migration.owner_ids import RENUMBER_SCRIPT, IdChange, affected_units, plan_id_changes
from hamail.admin.twin import accounts
from hamail.services.base.setup_host import Machine
from hamail.system.errors import SetupError
from hamail.system.mounts import NETWORK_FILE_SYSTEMS, parse_line
from hamail.system.programs import read_head
from hamail.system.stored_records import EssentialRecord
from hamail.system.text.shell import shell_words

JOURNAL = "/var/lib/hamail-renumbering.json"


class Journal(Struct):
    """The saved progress of a renumbering, with which an interrupted run is finished."""

    changes: list[IdChange]  # Those that are not finished yet.
    affected: list[str]  # The units that run with an old ID.
    running: list[str]  # The services to start again afterwards, because a restart of D-Bus ends others too.
    disks: list[str] = []  # The mount points that are searched besides the usual ones.


_JOURNAL = EssentialRecord(
    Journal, "Some files may still have the former IDs of their owners. Install this machine again"
)


def plan(machine: Machine, uids: Mapping[str, int], gids: Mapping[str, int]) -> list[IdChange]:
    """Return the changes to existing accounts. Raises SetupError if one would take the files of a logged-in user."""
    users = {name: account.uid for name, account in accounts.read_users(machine.root).items()}
    changes = [
        *plan_id_changes("group", dict(gids), accounts.read_groups(machine.root)),
        *plan_id_changes("user", dict(uids), users),
    ]
    # A change without an old ID would create an account, which is not this module's job.
    changes = [change for change in changes if change.old is not None]
    if changes:
        _require_own_homes(machine)
    active_uids = _uids_of_processes(machine)
    for change in changes:
        if change.old == 0:
            raise SetupError(f"an owner of mail has the ID of the {change.kind} {change.name}; nothing was changed")
        if change.kind == "user" and change.old in active_uids and change.old >= accounts.FIRST_PERSON:
            raise SetupError(
                f"{change.name} needs another user ID than {change.old}, but is logged in or runs programs",
                "Mail belongs to numbers, which must be equal on all servers. "
                f"End the sessions of {change.name}, log in as root or as another user, and repeat the command",
            )
    return changes


def _require_own_homes(machine: Machine) -> None:
    """Refuse if /home is a network share.

    The files with an old ID there belong to the users of the first server, who would lose them.
    """
    for mount in map(parse_line, read_head(machine.path("/proc/self/mountinfo")).splitlines()):
        if mount and mount.point == "/home" and mount.fstype.startswith(NETWORK_FILE_SYSTEMS):
            raise SetupError(
                f"some IDs must change on this server, but it shares /home with other machines ({mount.source})",
                "Unmount /home until this server has joined, so that the files there keep their owners",
            )


def _uids_of_processes(machine: Machine) -> set[int]:
    uids = set[int]()
    for status in machine.path("/proc").glob("[0-9]*/status"):
        with contextlib.suppress(OSError):
            uids.update(map(int, re.findall(r"(?m)^Uid:\s+(\d+)", status.read_text(errors="replace"))))
    return uids


def apply(machine: Machine, uids: Mapping[str, int], gids: Mapping[str, int], disks: Sequence[str] = ()) -> None:
    """Finish an interrupted renumbering, and then change the existing accounts as `plan` says."""
    _finish(machine)
    changes = plan(machine, uids, gids)
    if changes:
        units = machine.systemd.loaded_units(states=["running"], check=True)
        running = [unit for unit in units if unit.endswith(".service") and "@" not in unit]
        _save(machine, Journal(changes, affected_units(machine, changes), running, list(disks)))
        _finish(machine)


def _save(machine: Machine, journal: Journal) -> None:
    _JOURNAL.write(machine.path(JOURNAL), journal)


def _finish(machine: Machine) -> None:
    """Carry out the changes in the journal, restart the affected services, and delete the journal."""
    file = machine.path(JOURNAL)
    journal = _JOURNAL.read(file)
    if journal is None:
        return
    while journal.changes:
        change = journal.changes.pop(0)
        # With a prefix, usermod accepts an account that a service is using. Stopping the service first would not do,
        # because a socket may start it again, and because the network or this very login may depend on it.
        option = "--gid" if change.kind == "group" else "--uid"
        prefix = f"{machine.root}/."
        machine.run_checked(f"{change.kind}mod", "--prefix", prefix, f"{option}={change.new}", "--", change.name)
        _change_files(machine, change, journal.disks)
        _save(machine, journal)
    if journal.affected:
        machine.systemd.restart_if_running(*journal.affected)
        machine.systemd.start(*journal.running, check=False)
    file.unlink()


def _change_files(machine: Machine, change: IdChange, disks: Sequence[str]) -> None:
    """Give all files that have the old ID the new one."""
    is_group = change.kind == "group"
    find_test = "-gid" if is_group else "-uid"
    owner = f":{change.new}" if is_group else str(change.new)
    renumber = shell_words("renumber", find_test, str(change.old), owner, *disks)
    sync = shell_words("sync", "-f", "/", "/var/lib", "/home", *disks)
    machine.run(["sh", "-c", f"{RENUMBER_SCRIPT}\n{renumber} && {sync}"]).check()
