"""Compare this server's user and group ids with those of the first server, and explain how to correct them.

The ids must match because files on the shared storage record their owner only as a number.
"""

import contextlib
import grp
import itertools
import pwd
import re
from collections.abc import Iterator
from typing import NamedTuple

from hamail.pki.enrolment.messages import MailFolders
from hamail.services.base.setup_host import Machine
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words

FIRST_SYSTEM_ID = 500  # The search for a free id for a system account starts here.
FIRST_REGULAR_ID = 1000
# A shell function that changes the owner or group of all files with a given id. It restores each file's mode
# afterwards, because chown clears the setgid bit that Postfix's postdrop needs.
RENUMBER_SCRIPT = r"""renumber() {
  kind=$1 old=$2 new=$3; shift 3
  find / /usr /var /var/lib /var/log /var/spool /home /run "$@" -xdev -ignore_readdir_race "$kind" "$old" \
    \( -type f -perm /6000 -execdir sh -c 'm=$(stat -c %a "$1"); chown "$0" "$1"; chmod $m "$1"' "$new" {} \; \
    -o -execdir chown -h "$new" {} + \)
}"""


class IdChange(NamedTuple):
    """One step that creates a user or a group, or changes its id."""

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
    for kind, wanted_ids, local_ids, find in (
        ("group", published.groups, groups, grp.getgrnam),
        ("user", published.users, users, pwd.getpwnam),
    ):
        for name, number in sorted(wanted_ids.items()):
            # Also look up each name individually, because a directory service such as LDAP may not list all its
            # accounts.
            with contextlib.suppress(KeyError):
                local_ids[name] = find(name)[2]  # The third field of a passwd or group entry is its id.
            if local_ids.get(name) != number:
                mismatches.append(
                    f"{kind} {name} is {number} on the first server and {local_ids.get(name, 'missing')} here"
                )
        steps += plan_id_changes(kind, wanted_ids, local_ids)
    if mismatches:
        raise SetupError(
            "the owners of the mail must have the same numbers on both servers; nothing was changed",
            _fix_instructions(steps, affected_units(machine, steps), published),
            tuple(mismatches),
        )


def plan_id_changes(kind: str, wanted: dict[str, int], here: dict[str, int]) -> Iterator[IdChange]:
    """Yield the steps that give the accounts their wanted ids.

    An account that occupies a wanted id is moved away first, so that two owners never share an id.
    """
    current_ids = dict(here)
    for name, number in sorted(wanted.items()):
        if current_ids.get(name) == number:
            continue
        for other in [other for other in current_ids if current_ids[other] == number]:
            taken = {*current_ids.values(), *wanted.values()}
            lowest = FIRST_SYSTEM_ID if number < FIRST_REGULAR_ID else number
            free = next(candidate for candidate in itertools.count(lowest) if candidate not in taken)
            yield IdChange(kind, other, number, free)
            current_ids[other] = free
        yield IdChange(kind, name, current_ids.get(name), number)
        current_ids[name] = number


def affected_units(machine: Machine, steps: list[IdChange]) -> list[str]:
    """Return the systemd services that run under a user or group id that will change."""
    # Each pair is "U" or "G" with an id. The lines "Uid:", "Gid:" and "Groups:" of /proc/PID/status give the same
    # pairs.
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
        lines.append(f"trap {shell_words('systemctl start ' + shell_words(*units))} EXIT")
        lines.append(f"systemctl stop {shell_words(*units)}")
    lines += [_id_change_command(step, published) for step in steps]
    text = "\n".join(["Paste this into a root shell on this server, then repeat the join:\n", "( set -e", *lines, ")"])
    if any(step.old is None for step in steps):
        text += "\n\nIf a missing name belongs to a package, install that too. Copy the passwords of real users."
    return text


def _id_change_command(step: IdChange, published: MailFolders) -> str:
    name = shell_words(step.name)
    letter = step.kind[0]
    if step.old is not None:
        owner = f":{step.new}" if step.kind == "group" else step.new
        return f"{step.kind}mod -{letter} {step.new} {name}; renumber -{letter}id {step.old} {owner}"
    system = " --system" if step.new < FIRST_REGULAR_ID else ""
    group = f" -g {name}" if step.kind == "user" and step.name in published.groups else ""
    return f"{step.kind}add{system} -{letter} {step.new}{group} {name}"
