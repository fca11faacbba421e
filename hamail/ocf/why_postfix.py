"""Finds out why a running Postfix answers late or with temporary errors, by checking what it depends on."""

import os
import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from hamail.ocf import clues, helpers
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import named_values, need, run
from hamail.ocf.deadline import run_with_deadline
from hamail.ocf.postconf import services
from hamail.ocf.postfix_check import settings_in_use
from hamail.ocf.process import PROC, Process, boottime_s, kernel_text
from hamail.ocf.search import NOTHING, Found, first
from hamail.ocf.space import full_disk, space_of

ASK_S = 3.0
SPACE_S = 1.0
POSTCONF_S = 5.0
HELPERS_S = 6.5  # two sockets of one helper may have to be asked
DEFAULT_MAX = 100
MESSAGE_SIZE = 10_240_000
MILTERS = re.compile(r"\b(?:inet|unix|local):[^\s,{}]+")
TABLES = re.compile(r"\b(?:mysql|pgsql|ldap|tcp|socketmap|memcache|mongodb):[^\s,{}()]+")
POLICIES = re.compile(r"check_policy_service\s+\{?\s*((?:inet|unix):[^\s,{}]+)")
ASKED_MAX = 16
THROTTLED = re.compile(r"/(smtpd|postscreen): bad command startup")


@dataclass(frozen=True)
class Instance:
    folder: str  # of its configuration
    queue: str
    unit: str
    processes: tuple[Process, ...]
    on_storage: bool = True  # its queue is on storage of the group, not on a disk of this node


def hidden_trouble(instance: Instance, seconds: float) -> Found:
    """What its greeting does not show: a full disk, or a program or table that it asks and that does not answer."""
    return first((full_disk, lambda: _helper_trouble(instance)), seconds)


def trouble(instance: Instance, seconds: float) -> Found:
    """What explains late or temporary answers."""
    searches = (
        lambda: _full(instance),
        lambda: _helper_trouble(instance),
        lambda: _used_up(instance),
        full_disk,
        lambda: clues.explained(clues.warnings(instance.unit)),
    )
    return first(searches, seconds)


def refuse_unfit(instance: Instance, seconds: float) -> None:
    """Call after a greeting has failed. Raises Failure where a mistake on this node lets no SMTP server start."""
    cause, words = first((lambda: _unfit(instance),), seconds)
    if cause:
        raise Failure(Code.GENERIC, f"Postfix cannot serve any client: {words}", cause)


def _unfit(instance: Instance) -> Found:
    if any(Path(process.exe()).name == "smtpd" for process in instance.processes):
        return NOTHING  # it may be serving a client
    age_s = boottime_s() - min(process.start_ticks for process in instance.processes) / os.sysconf("SC_CLK_TCK")
    since_s = min(age_s, clues.FRESH_S)  # what an earlier master has said does not count
    file = run([need("postconf"), "-c", instance.folder, "-xh", "maillog_file"], POSTCONF_S).answer
    in_file = file and not file.startswith("/dev/")
    lines = clues.warnings_in(file, since_s) if in_file else clues.warnings(instance.unit, since_s)
    fatal = clues.own_fault(lines) if any(map(THROTTLED.search, lines)) else ""
    if not fatal or _full(instance)[0] or full_disk()[0]:
        return NOTHING
    return "configuration", f"its SMTP server dies at every start: {fatal}"


def _helper_trouble(instance: Instance) -> Found:
    return helpers.first_silent(_helpers(instance), HELPERS_S)


def _helpers(instance: Instance) -> list[helpers.Helper]:
    settings = settings_in_use(instance.folder, POSTCONF_S)
    text = "\n".join(settings.values())
    milters = set(MILTERS.findall(" ".join(value for name, value in settings.items() if name.endswith("_milters"))))
    place = {spec: helpers.places(spec, instance.queue) for spec in (*milters, *POLICIES.findall(text))}
    postmap = need("postmap")
    found = helpers.name_servers(ASK_S)  # first: without names many others cannot be found
    found += [helpers.milter(place[spec], ASK_S) for spec in sorted(milters)]
    found += [helpers.policy_service(place[spec], ASK_S) for spec in sorted(set(POLICIES.findall(text)))]
    found += [helpers.table(postmap, instance.folder, name, ASK_S) for name in sorted(set(TABLES.findall(text)))]
    return found[:ASKED_MAX]


def _full(instance: Instance) -> Found:
    """Postfix takes no mail unless there is room for one and a half messages of the greatest size."""
    words = [need("postconf"), "-c", instance.folder, "message_size_limit", "queue_minfree"]
    values, _ = named_values(words, POSTCONF_S)
    numbers = {name: int(value) for name, value in values.items() if value.isdigit()}
    least = max(numbers.get("queue_minfree", 0), numbers.get("message_size_limit", MESSAGE_SIZE) * 3 // 2)

    def look() -> str:
        space = space_of(instance.queue)
        return space.full or ("too little space is left for a message" if space.free_bytes <= least else "")

    lacking = run_with_deadline(look, SPACE_S)
    if not lacking:
        return NOTHING
    cause, where = ("storage-full", "the storage") if instance.on_storage else ("disk-full", "the disk of this node")
    return cause, f"there is no room for mail: on {where} with its queue {instance.queue} {lacking}"


def _used_up(instance: Instance) -> Found:
    """Which service has as many processes as it may have?"""
    limits = _limits(instance)
    running = Counter(_service(process) for process in instance.processes)
    for (name, program), limit in limits.items():
        if program == "smtpd" and limit and running[name, program] >= limit:
            return "busy", (
                f"all {limit} processes of its service {name} are taken by clients; further clients have to wait. "
                "Check where they come from, or raise default_process_limit"
            )
    return NOTHING


def _limits(instance: Instance) -> dict[tuple[str, str], int]:
    """(service, program) -> most processes, 0 for no limit."""
    postconf = [need("postconf"), "-c", instance.folder]
    stock = named_values([*postconf, "default_process_limit"], POSTCONF_S)[0].get("default_process_limit", "")
    default = int(stock) if stock.isdigit() else DEFAULT_MAX
    return {
        (service.name, service.command): int(service.process_limit) if service.process_limit.isdigit() else default
        for service in services(run([*postconf, "-M"], POSTCONF_S).answer)
    }


def _service(process: Process) -> tuple[str, str]:
    """Name in master.cf and program; the master passes the name on only where it is not the program's."""
    try:
        words = kernel_text(PROC / str(process.pid) / "cmdline").split("\0")
    except OSError:
        return "", ""
    program = Path(words[0]).name
    return words[words.index("-n") + 1] if "-n" in words[:-1] else program, program
