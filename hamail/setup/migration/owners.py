"""The storage knows owners by number only. Compares this server's numbers with those of the first one."""

import contextlib
import grp
import itertools
import pwd
import re
import shlex
from collections.abc import Iterator
from typing import NamedTuple

from hamail.enrol.messages import MailFolders
from hamail.setup.machine import Machine
from hamail.setup.problem import SetupError

FIRST_SYSTEM, FIRST_PERSON = 500, 1000
# chown clears the setgid bit, without which postdrop accepts no mail.
RENUMBER = r"""renumber() {
  find / /usr /var /var/lib /var/log /var/spool /home /run -xdev -ignore_readdir_race "$1" "$2" \
    \( -type f -perm /6000 -execdir sh -c 'm=$(stat -c %a "$1"); chown "$0" "$1"; chmod $m "$1"' "$3" {} \; \
    -o -execdir chown -h "$3" {} + \)
}"""


class Step(NamedTuple):
    kind: str  # user or group
    name: str
    old: int | None  # None: it has to be created
    new: int


def require_same(machine: Machine, told: MailFolders) -> None:
    """Raises SetupError, whose hint holds the commands that correct it."""
    groups = {one.gr_name: one.gr_gid for one in grp.getgrall()}
    users = {one.pw_name: one.pw_uid for one in pwd.getpwall()}
    wrong, steps = [], list[Step]()
    for kind, wanted, here, find in (
        ("group", told.groups, groups, grp.getgrnam),
        ("user", told.users, users, pwd.getpwnam),
    ):
        for name, number in sorted(wanted.items()):
            with contextlib.suppress(KeyError):  # a directory service need not list its users
                here[name] = find(name)[2]
            if here.get(name) != number:
                wrong.append(f"{kind} {name} is {number} on the first server and {here.get(name, 'missing')} here")
        steps += renumbering(kind, wanted, here)
    if wrong:
        raise SetupError(
            "the owners of the mail must have the same numbers on both servers; nothing was changed",
            _advice(steps, _units(machine, steps), told),
            tuple(wrong),
        )


def renumbering(kind: str, wanted: dict[str, int], here: dict[str, int]) -> Iterator[Step]:
    """An account that has a wanted number is renumbered first, so that no two owners ever share one."""
    now = dict(here)
    for name, number in sorted(wanted.items()):
        if now.get(name) == number:
            continue
        for other in [other for other in now if now[other] == number]:
            taken = {*now.values(), *wanted.values()}
            free = next(n for n in itertools.count(max(number, FIRST_SYSTEM)) if n not in taken)
            yield Step(kind, other, number, free)
            now[other] = free
        yield Step(kind, name, now.get(name), number)
        now[name] = number


def _units(machine: Machine, steps: list[Step]) -> list[str]:
    """The services that run under a number that changes."""
    changing, units = {(step.kind[0].upper(), str(step.old)) for step in steps}, set()
    for process in machine.path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            lines = re.findall(r"(?m)^([UG])(?:id|roups):(.*)", (process / "status").read_text(errors="replace"))
            if changing & {(kind, number) for kind, numbers in lines for number in numbers.split()}:
                units.update(re.findall(r"/system\.slice/.*?([^/\n]+\.service)", (process / "cgroup").read_text()))
    return sorted(units)


def _advice(steps: list[Step], units: list[str], told: MailFolders) -> str:
    lines = [RENUMBER] if any(step.old is not None for step in steps) else []
    lines += [f"trap {shlex.quote('systemctl start ' + shlex.join(units))} EXIT"] if units else []
    lines += [f"systemctl stop {shlex.join(units)}"] if units else []
    lines += [_command(step, told) for step in steps]
    text = "\n".join(["Paste this into a root shell on this server, then repeat the join:\n", "( set -e", *lines, ")"])
    if any(step.old is None for step in steps):
        text += "\n\nIf a missing name belongs to a package, install that too. Copy the passwords of real users."
    return text


def _command(step: Step, told: MailFolders) -> str:
    name, letter = shlex.quote(step.name), step.kind[0]
    if step.old is not None:
        owner = f":{step.new}" if step.kind == "group" else step.new
        return f"{step.kind}mod -{letter} {step.new} {name}; renumber -{letter}id {step.old} {owner}"
    system = " --system" if step.new < FIRST_PERSON else ""
    group = f" -g {name}" if step.kind == "user" and step.name in told.groups else ""
    return f"{step.kind}add{system} -{letter} {step.new}{group} {name}"
