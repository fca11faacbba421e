"""What the second server has to know of the first: its links, and the numbers of the mail's owners."""

import contextlib
import grp
import pwd
import stat
from collections.abc import Container, Mapping
from pathlib import Path

import msgspec

from hamail.disk import RealDisk, write_whole
from hamail.enrol.messages import MAIL_FOLDERS_FILE, MailFolders, MailLink
from hamail.model.node_report import NodeReport
from hamail.model.survey import DovecotSurvey, unpacked
from hamail.setup.machine import Machine
from hamail.setup.mail import Folder, MailPlan
from hamail.setup.migration import links, tree
from hamail.setup.migration.plan import Plan
from hamail.setup.problem import SetupError


def load(etc: Path) -> MailFolders:
    """Raises SetupError, OSError."""
    try:
        return msgspec.json.decode((etc / MAIL_FOLDERS_FILE).read_bytes(), type=MailFolders)
    except FileNotFoundError:
        return MailFolders()
    except msgspec.MsgspecError as error:
        raise SetupError(f"{etc / MAIL_FOLDERS_FILE} is damaged: {error}") from error


def save(etc: Path, told: MailFolders) -> None:
    write_whole(RealDisk(), etc / MAIL_FOLDERS_FILE, msgspec.json.encode(told))


def publish(machine: Machine, etc: Path, plan: Plan) -> None:
    """Adds this plan to what the issuer sends to a server that joins."""
    known, folders = load(etc), plan.record.mail.folders
    paths, users, groups = dict(known.links), dict(known.users), dict(known.groups)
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
            with contextlib.suppress(KeyError):  # virtual users need no name
                names[find(number)[0]] = number
    save(etc, msgspec.structs.replace(known, links=paths, users=users, groups=groups))


def with_links(machine: Machine, mail: MailPlan, told: MailFolders) -> MailPlan:
    """The first server knows folders that cannot be found here, where there is no mail."""
    theirs = [Folder(path=path, target=link.target, what="mail") for path, link in told.links.items()]
    above = {str(parent) for path in told.links for parent in Path(path).parents}
    own = [
        folder
        for folder in mail.folders
        if not folder.link
        or not (folder.path in above or told.links.keys() & {folder.path, *map(str, Path(folder.path).parents)})
    ]
    return msgspec.structs.replace(mail, folders=(*own, *(f for f in theirs if not links.is_linked(machine, f))))


def make_homes(machine: Machine, told: MailFolders, only: Container[str] | None = None) -> None:
    for path, link in told.links.items():
        if only is None or path in only:
            tree.make(machine.path(path).parent, link.parent_uid, link.parent_gid, link.parent_mode)


def unknown_users(reports: Mapping[str, NodeReport], me: str, uids: set[int]) -> list[str]:
    """A sentence for each of these system users whom another server lacks, or knows by other numbers."""
    settings = {node: r.machine.dovecot.settings for node, r in reports.items() if r.machine and r.machine.dovecot}
    people = {node: found.people for node, each in settings.items() if (found := unpacked(each, DovecotSurvey))}
    numbers = tuple(f"{uid}:" for uid in uids)
    return [
        f"{name} ({ids}) is {theirs.get(name, 'missing')} on {node}"
        for name, ids in people.get(me, {}).items()
        for node, theirs in people.items()
        if ids.startswith(numbers) and theirs.get(name) != ids
    ]
