"""Make a joining mail server match the cluster's first mail server.

The first server publishes its symbolic links to the shared storage, and the ids of the users and groups that own mail.
The joining server compares its own links and ids with those.
"""

import contextlib
import grp
import itertools
import pwd
import re
import shlex
import stat
from collections.abc import Container, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from hamail.admin.setup.migration import symlinks
from hamail.admin.setup.migration.plan import MigrationPlan
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.machine_facts import DovecotSurvey, unpack_survey
from hamail.core.model.node_report import NodeReport
from hamail.pki.enrolment.messages import MAIL_FOLDERS_FILE, MailFolders, MailLink
from hamail.services.base.setup_host import Machine
from hamail.services.drbd import setup
from hamail.services.mail.setup import FolderMove, MailPlan
from hamail.system import safe_walk
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import SetupError


def load_mail_folders(etc: Path) -> MailFolders:
    """Load this server's list of mail folder links and of mail owners' ids, which is sent to servers that join.

    Raises SetupError, OSError.
    """
    try:
        return msgspec.json.decode((etc / MAIL_FOLDERS_FILE).read_bytes(), type=MailFolders)
    except FileNotFoundError:
        return MailFolders()
    except msgspec.MsgspecError as error:
        raise SetupError(f"{etc / MAIL_FOLDERS_FILE} is damaged: {error}") from error


def save_mail_folders(etc: Path, published: MailFolders) -> None:
    write_atomically(RealDisk(), etc / MAIL_FOLDERS_FILE, msgspec.json.encode(published))


def update_disk_size(machine: Machine, etc: Path, spec: ClusterSpec) -> None:
    """Update the saved minimum size of the DRBD disk that a joining server must have.

    This is needed because this server's disk may have grown since `hamailctl init`.
    """
    names = [mirror.parameters["resource"] for group in spec.groups.values() for mirror in GroupParts(group).mirrors]
    if not names:
        return
    published = load_mail_folders(etc)
    if published.disk_bytes:
        size = max(published.disk_bytes, setup.mirrored_bytes(machine, names[0]))
        save_mail_folders(etc, msgspec.structs.replace(published, disk_bytes=size))


def save_links_and_owners_for_joiners(machine: Machine, etc: Path, plan: MigrationPlan) -> None:
    """Save the symbolic links that the migration creates, and the users and groups that own the mail.

    The certificate issuer service later sends this information to servers that join.
    """
    known = load_mail_folders(etc)
    folders = plan.record.mail.folders
    paths = dict(known.links)
    users = dict(known.users)
    groups = dict(known.groups)
    for name, target in (plan.record.mail.linked | {f.path: f.target for f in folders if f.link}).items():
        home = next(path for path in machine.path(name).parents if path.exists()).stat()
        paths[name] = MailLink(target, home.st_uid, home.st_gid, stat.S_IMODE(home.st_mode))
    uids = {folder.uid for folder in folders}.union(*(found.uids for found in plan.surveys.values()))
    gids = {folder.gid for folder in folders}.union(*(found.gids for found in plan.surveys.values()))
    for queue in (machine.path(folder.target) / "maildrop" for folder in folders if not folder.link):
        if queue.exists():
            uids.add(queue.stat().st_uid)
            gids.add(queue.stat().st_gid)
    for numbers, names, find in ((uids, users, pwd.getpwuid), (gids, groups, grp.getgrgid)):
        for number in numbers:
            # Skip an id that has no name on this machine, which is normal for virtual mail users.
            with contextlib.suppress(KeyError):
                names[find(number)[0]] = number
    save_mail_folders(etc, msgspec.structs.replace(known, links=paths, users=users, groups=groups))


def with_first_server_links(machine: Machine, mail: MailPlan, published: MailFolders) -> MailPlan:
    """Extend a joining server's plan by the mail folders that the first server has linked to the shared storage.

    The joining server cannot discover these folders itself, because it has no mail yet.
    """
    theirs = [FolderMove(path=path, target=link.target, what="mail") for path, link in published.links.items()]
    above = {str(parent) for path in published.links for parent in Path(path).parents}
    own = [
        folder
        for folder in mail.folders
        if not folder.link
        or not (folder.path in above or published.links.keys() & {folder.path, *map(str, Path(folder.path).parents)})
    ]
    return msgspec.structs.replace(mail, folders=(*own, *(f for f in theirs if not symlinks.is_linked(machine, f))))


def make_link_parent_folders(machine: Machine, published: MailFolders, only: Container[str] | None = None) -> None:
    for path, link in published.links.items():
        if only is None or path in only:
            safe_walk.make_folder(machine.path(path).parent, link.parent_uid, link.parent_gid, link.parent_mode)


def mismatched_users(reports: Mapping[str, NodeReport], me: str, uids: set[int]) -> list[str]:
    """Return a message for each local user in `uids` that is missing on another server, or has different ids there."""
    settings = {node: r.machine.dovecot.settings for node, r in reports.items() if r.machine and r.machine.dovecot}
    people = {node: found.people for node, each in settings.items() if (found := unpack_survey(each, DovecotSurvey))}
    numbers = tuple(f"{uid}:" for uid in uids)
    return [
        f"{name} ({ids}) is {theirs.get(name, 'missing')} on {node}"
        for name, ids in people.get(me, {}).items()
        for node, theirs in people.items()
        if ids.startswith(numbers) and theirs.get(name) != ids
    ]


# The functions below make this server's user and group ids match those of the first server. The ids must match because
# files on the shared storage record their owner only as a number.

FIRST_SYSTEM_ID = 500
FIRST_REGULAR_ID = 1000
# A shell function that changes the owner or group of all files with a given id. It restores each file's mode
# afterwards, because chown clears the setgid bit that Postfix's postdrop needs.
RENUMBER_SCRIPT = r"""renumber() {
  find / /usr /var /var/lib /var/log /var/spool /home /run -xdev -ignore_readdir_race "$1" "$2" \
    \( -type f -perm /6000 -execdir sh -c 'm=$(stat -c %a "$1"); chown "$0" "$1"; chmod $m "$1"' "$3" {} \; \
    -o -execdir chown -h "$3" {} + \)
}"""


class IdChange(NamedTuple):
    kind: str  # Either "user" or "group".
    name: str
    old: int | None  # The current id, or None if the account must be created.
    new: int


def require_same_ids(machine: Machine, published: MailFolders) -> None:
    """Raise SetupError if the users and groups that own mail have different ids here than on the first server.

    The error's hint contains shell commands that correct the ids.
    """
    groups = {group.gr_name: group.gr_gid for group in grp.getgrall()}
    users = {user.pw_name: user.pw_uid for user in pwd.getpwall()}
    mismatches = []
    steps = list[IdChange]()
    for kind, wanted, here, find in (
        ("group", published.groups, groups, grp.getgrnam),
        ("user", published.users, users, pwd.getpwnam),
    ):
        for name, number in sorted(wanted.items()):
            # Also look up each name individually, because a directory service such as LDAP may not list all its
            # accounts.
            with contextlib.suppress(KeyError):
                here[name] = find(name)[2]
            if here.get(name) != number:
                mismatches.append(f"{kind} {name} is {number} on the first server and {here.get(name, 'missing')} here")
        steps += plan_id_changes(kind, wanted, here)
    if mismatches:
        raise SetupError(
            "the owners of the mail must have the same numbers on both servers; nothing was changed",
            _fix_instructions(steps, _affected_units(machine, steps), published),
            tuple(mismatches),
        )


def plan_id_changes(kind: str, wanted: dict[str, int], here: dict[str, int]) -> Iterator[IdChange]:
    """Yield the steps that give the accounts their wanted ids.

    An account that occupies a wanted id is moved away first, so that two owners never share an id.
    """
    now = dict(here)
    for name, number in sorted(wanted.items()):
        if now.get(name) == number:
            continue
        for other in [other for other in now if now[other] == number]:
            taken = {*now.values(), *wanted.values()}
            free = next(n for n in itertools.count(max(number, FIRST_SYSTEM_ID)) if n not in taken)
            yield IdChange(kind, other, number, free)
            now[other] = free
        yield IdChange(kind, name, now.get(name), number)
        now[name] = number


def _affected_units(machine: Machine, steps: list[IdChange]) -> list[str]:
    """Return the systemd services that run under a user or group id that will change."""
    changing = {(step.kind[0].upper(), str(step.old)) for step in steps}
    units = set()
    for process in machine.path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            lines = re.findall(r"(?m)^([UG])(?:id|roups):(.*)", (process / "status").read_text(errors="replace"))
            if changing & {(kind, number) for kind, numbers in lines for number in numbers.split()}:
                units.update(re.findall(r"/system\.slice/.*?([^/\n]+\.service)", (process / "cgroup").read_text()))
    return sorted(units)


def _fix_instructions(steps: list[IdChange], units: list[str], published: MailFolders) -> str:
    lines = [RENUMBER_SCRIPT] if any(step.old is not None for step in steps) else []
    if units:
        lines.append(f"trap {shlex.quote('systemctl start ' + shlex.join(units))} EXIT")
        lines.append(f"systemctl stop {shlex.join(units)}")
    lines += [_id_change_command(step, published) for step in steps]
    text = "\n".join(["Paste this into a root shell on this server, then repeat the join:\n", "( set -e", *lines, ")"])
    if any(step.old is None for step in steps):
        text += "\n\nIf a missing name belongs to a package, install that too. Copy the passwords of real users."
    return text


def _id_change_command(step: IdChange, published: MailFolders) -> str:
    name = shlex.quote(step.name)
    letter = step.kind[0]
    if step.old is not None:
        owner = f":{step.new}" if step.kind == "group" else step.new
        return f"{step.kind}mod -{letter} {step.new} {name}; renumber -{letter}id {step.old} {owner}"
    system = " --system" if step.new < FIRST_REGULAR_ID else ""
    group = f" -g {name}" if step.kind == "user" and step.name in published.groups else ""
    return f"{step.kind}add{system} -{letter} {step.new}{group} {name}"
