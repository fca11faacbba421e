"""Decides whether Postfix serves its users, on the active node and on a spare, and which fault to report."""

import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hamail.ocf.codes import Failure, Outage
from hamail.ocf.saved_state import delete_note, read_note, read_note_time_s, write_note
from hamail.ocf.trouble import Trouble, combine, decode, encode
from hamail.ocf.unmounted_paths import is_below
from hamail.services.base.mail_agent_helpers import CRASH_LOG_WINDOW_S, ProgramRunner, is_local_host, is_taken
from hamail.services.postfix import client_view, dependency_probes, diagnose, flaws, traffic
from hamail.services.postfix.dependency_probes import Dependency, Late
from hamail.services.postfix.diagnose import POSTCONF_S, PROBE_TIMEOUT_S, RunningPostfix
from hamail.services.postfix.settings import PostfixInstance
from hamail.system import mail_client
from hamail.system.mail_client import MailSession, NoAnswer, NoAnswerKind, TlsFailed, expect_220
from hamail.system.processes import boottime_s, running_programs_below
from hamail.system.programs import read_head
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

Search = Callable[[], Iterable[Trouble]]
# The seconds for which a costly check is skipped once it has passed. "searches" runs in every other deep check.
PAUSES_S = {"handshakes": 300.0, "searches": 45.0}
FILES_S = 4.0
FLAWS_SHOWN = 5
TROUBLES_MAX = 100
ANSWERED = "answered"  # The note about a service holds this word, or the time since which it has been silent.
EDITING_S = 30.0  # The time that an administrator has for compiling a table on the active node.
SILENT_S = 50.0  # A filter or name server that has not answered any check for this long counts as dead.
# This file shows that Postfix has listened to other machines. It is in the queue, so that it moves with the mail.
LISTENED = "hamail-has-listened"
NEED_DNS = ("sender_domain", "client", "reverse_client", "helo")
# Matches the log lines of a Postfix that cannot take any mail.
BLOCKED = re.compile(r"mail_queue_enter|to subsystem|(smtpd|cleanup|rewrite|proxymap|tlsmgr): bad command startup")
# Matches the warnings that can explain a temporary error, but not those that clients cause all the time.
FAULT = re.compile(r"fatal:|error:|lookup|restriction|unavailable|denied|space|problem talking")
_LOCAL_PORT = re.compile(r"(?:inet:)?\[?(127[\d.]+|localhost|::1)\]?:(\d+)")
# Matches the resources of a group that cannot be mail filters.
_NO_FILTER = re.compile(r"hamail:\w+|heartbeat:(IPaddr2|Filesystem|LVM-activate)|\S+\.(timer|mount|path)")


def worst(searches: Sequence[Search], seconds: float) -> Trouble | None:
    """Return the first outage that a search finds, or else all other faults as one. None starts after `seconds`."""
    end_s = boottime_s() + seconds
    lesser = []
    for search in searches:
        if boottime_s() >= end_s:
            break
        with suppress(Failure, OSError, ProbeFailed, ProbeHung):  # A failed search is no evidence against Postfix.
            for trouble in search():
                if trouble.outage:
                    return trouble
                lesser.append(trouble)
    return combine(lesser, FLAWS_SHOWN) if lesser else None


def _in_child(search: Search) -> list[Trouble]:
    """Run a search that may hang on dead storage. Raises ProbeFailed or ProbeHung."""
    return decode(run_with_deadline(lambda: encode(list(search())[:TROUBLES_MAX]), FILES_S))


def file_flaws(instance: PostfixInstance, route: str, unmounted: Sequence[str], grace_s: float) -> Iterator[Trouble]:
    yield from flaws.restriction_flaws(instance)
    yield from flaws.service_flaws(instance, route, unmounted)
    yield from flaws.key_flaws(instance, unmounted)
    yield from flaws.content_rule_flaws(instance, unmounted)
    yield from flaws.table_flaws(instance, diagnose.settings_in_use(instance.folder, POSTCONF_S), unmounted, grace_s)


def searches(running: RunningPostfix, instance: PostfixInstance) -> list[Search]:
    """Return the searches for faults on the active node that need no SMTP connection."""
    if not instance.services:
        return []

    def in_files_and_queue() -> Iterator[Trouble]:
        yield from file_flaws(instance, route(), (), EDITING_S)
        yield from _stuck_manager(running)
        with suppress(Failure, OSError, ProbeFailed, ProbeHung):  # Queue files vanish, and the log can be slow.
            yield from traffic.troubles(running, instance, route())

    def route() -> str:
        """Return the route that a real user's mail takes."""
        user = client_view.known_recipient(instance)
        own_route = client_view.own_route(instance, user) if user else ""
        return own_route or _configured_route(instance)

    def in_helpers() -> Iterator[Trouble]:
        return _failing(running, instance, _helpers(instance, route()))

    return [partial(_in_child, in_files_and_queue), in_helpers]


def _configured_route(instance: PostfixInstance) -> str:
    return "" if instance.value("transport_maps") else flaws.mailbox_route(instance.settings)


class NextHop(NamedTuple):
    """A program to which Postfix passes mail on."""

    cause: str  # The cause to report if it fails.
    title: str
    outage: Outage


def _helpers(instance: PostfixInstance, route: str = "") -> dict[Dependency, Outage | None]:
    """Return the services that Postfix needs, each with the outage that follows if it fails."""
    found = {}
    # Each connection to one of these would start a program. `flaws.service_flaws` checks that it exists.
    spawned = {f"unix:private/{service.name}" for service in instance.services_running("spawn")}
    for helper in diagnose.list_dependencies(instance.folder, instance.queue):
        if helper.setting not in spawned:
            found[helper] = _outage_without(instance, helper)
    hops = {route: NextHop("delivery", "the delivery service", Outage.DELIVERY)}
    for entrance in flaws.entrances(instance):
        hops[entrance.own["content_filter"]] = NextHop("milter", "the content filter", Outage.DELIVERY)
        # A proxy filter is named without a transport.
        hops[":" + entrance.own["smtpd_proxy_filter"]] = NextHop("milter", "the proxy filter", Outage.MAIL)
        if place := entrance.saslauthd(instance):
            helper = dependency_probes.listener_dependency("configuration", "saslauthd's socket", [place])
            found[helper] = entrance.outage(Outage.SENDING)
        for zone, keys, outage in entrance.blocklists():
            found[dependency_probes.blocklist_dependency(zone, keys)] = outage
    for target, hop in hops.items():
        if listener := _local_listener(instance, target, hop):
            found[listener] = hop.outage
    return found


def _outage_without(instance: PostfixInstance, helper: Dependency) -> Outage | None:
    if helper.setting:
        return flaws.outage_without(instance, helper.setting)
    for name in NEED_DNS:  # Only the name server is not named in a setting.
        if outage := flaws.outage_without(instance, f"reject_unknown_{name}"):
            return outage
    return None


def _local_listener(instance: PostfixInstance, target: str, hop: NextHop) -> Dependency | None:
    """Return the check of a transport:nexthop, or None if the next hop is not on this machine."""
    transport, _, endpoint = target.partition(":")
    if local := _LOCAL_PORT.fullmatch(endpoint):
        host, port = local.groups()
        endpoint = f"inet:{host}:{port}"
    elif not endpoint.startswith("unix:"):
        return None
    places = dependency_probes.possible_endpoints(endpoint, instance.queue)
    if any(service.chroot for service in instance.services if service.name == transport):
        places = places[:1]  # The transport can reach only the socket inside the chroot.
    return dependency_probes.listener_dependency(hop.cause, hop.title, places, endpoint)


def _failing(
    running: RunningPostfix, instance: PostfixInstance, helpers: dict[Dependency, Outage | None]
) -> Iterator[Trouble]:
    problems = dependency_probes.failing(list(helpers), diagnose.DEPENDENCIES_TIMEOUT_S)
    for helper, outage in helpers.items():
        problem = problems.get(helper)
        is_late = isinstance(problem, Late)
        note = f"postfix-{instance.folder}.silent-{helper.name[-80:]}"
        _record_silence(note, helper, is_late=is_late)
        if not problem or (is_late and helper.cause == "configuration"):
            continue
        may_be_busy = is_late and not _counts_as_dead(running, helper, note)
        yield Trouble(_cause_of(helper, problem), problem, None if may_be_busy else outage)


def _record_silence(note: str, helper: Dependency, *, is_late: bool) -> None:
    """Note that a service has answered, or the time at which it fell silent."""
    if not is_late:
        write_note(note, ANSWERED)
        return
    last = read_note(note)
    # A policy service that has never answered the test request may be ignoring only that request.
    if last == ANSWERED or (not last and not helper.name.startswith("the policy")):
        write_note(note)


def _counts_as_dead(running: RunningPostfix, helper: Dependency, note: str) -> bool:
    """A slow service may merely be busy. It counts as dead once it stays silent, or Postfix has given up on it."""
    if helper.cause in {"milter", "resolver"}:
        silent_since_s = read_note_time_s(note)
        if silent_since_s and boottime_s() - silent_since_s > SILENT_S:
            return True
    logged_as = re.sub(r"^(inet|unix):", "", helper.setting)
    return bool(logged_as and last_error(running, re.escape(logged_as)))


def _cause_of(helper: Dependency, problem: str) -> str:
    if "unsupported dictionary type" in problem:
        return "configuration"  # A missing driver is a fault of this node, not of the database.
    if helper.cause == "delivery":
        return cause_of_dead_socket()
    return helper.cause


def cause_of_dead_socket() -> str:
    """Return why a socket of Dovecot does not answer. If Dovecot is down, its own agent decides about a move."""
    return "configuration" if running_programs_below("/usr/lib/dovecot", unit="dovecot*") else "temporary-failure"


def last_error(running: RunningPostfix, pattern: str | re.Pattern[str]) -> str:
    """Return the latest recent warning of Postfix that matches, as the end of a message, or ""."""
    with suppress(Failure, OSError, ProbeFailed, ProbeHung):
        for line in reversed(diagnose.recent_warnings(running, CRASH_LOG_WINDOW_S)):
            if re.search(pattern, line):
                return f"; its log shows: {line}"
    return ""


def explain(running: RunningPostfix, trouble: Trouble) -> Trouble:
    """Add Postfix's own last error to a fault that a test connection has met."""
    detail = last_error(running, "TLS|certificate|private key" if trouble.cause == "tls" else "SASL:|no SASL")
    return trouble.extended(detail, trouble.outage)


def is_due(folder: str, check: str) -> bool:
    """True if a check from PAUSES_S should run: now and then, and every time after a change or a fault."""
    passed_s = read_note_time_s(f"postfix-{folder}.{check}")
    pause_s = PAUSES_S[check]
    changed = max((path.stat().st_mtime for path in Path(folder).glob("ma*.cf") if path.exists()), default=0)
    return passed_s is None or boottime_s() - passed_s > pause_s or time.time() - changed < pause_s


def make_all_due(folder: str) -> None:
    for check in PAUSES_S:
        delete_note(f"postfix-{folder}.{check}")


def check_other_listeners(running: RunningPostfix, instance: PostfixInstance, checked: str) -> list[Search]:
    """Return a search for each listener, other than the endpoint `checked`, which tries TLS and the offer to log in."""

    def visit(entrance: flaws.Entrance) -> Iterator[Trouble]:
        listener = entrance.listener
        login = entrance.outage(Outage.SENDING)
        if problem := dependency_probes.dovecot_problem(listener.sasl, instance.queue):
            yield Trouble(cause_of_dead_socket(), problem, None if isinstance(problem, Late) else login)
        if problem or not is_due(instance.folder, "handshakes"):
            return
        try:
            with MailSession(listener.endpoint, PROBE_TIMEOUT_S, proxy=listener.proxy, tls=listener.tls) as talk:
                expect_220(talk)
                client_view.greet(talk, entrance)
                talk.quit("QUIT")
        except Trouble as trouble:
            yield explain(running, trouble)
        except TlsFailed as error:
            yield explain(running, Trouble("tls", str(error), entrance.outage(Outage.TLS)))
        except NoAnswer as error:
            # A listener that is silent or turns clients away may be busy. It is dead only if its smtpd keeps dying.
            if error.kind is NoAnswerKind.SAID or not last_error(running, diagnose.THROTTLED):
                return
            if fatal := last_error(running, "fatal:"):
                yield Trouble("configuration", f"{error}{fatal}", login)

    usable = (entrance for entrance in flaws.entrances(instance) if not entrance.is_on("smtpd_tls_req_ccert"))
    return [partial(visit, entrance) for entrance in usable if entrance.listener.endpoint != checked]


def unheard_addresses(instance: PostfixInstance, floating: Sequence[str]) -> Iterator[Trouble]:
    """Find a Postfix that listens on no floating address, and has no proxy in front of it that does.

    A server that has never listened to other machines is healthy, because a program such as fetchmail may feed it.
    """
    has_mailboxes = bool(flaws.mailbox_route(instance.settings))
    is_open = any(flaws.entrances(instance))
    here = _floating_endpoints(instance, floating)
    unheard = bool(here) and not any(map(is_taken, here))
    mark = Path(instance.queue, LISTENED)
    note = f"postfix-{instance.folder}.listened"
    if unheard and not is_open:
        delete_note(note)
        if run_with_deadline(lambda: "yes" if mark.exists() else "", FILES_S):
            remedy = f"check inet_interfaces and master.cf, or delete {mark} if that is intended"
            yield Trouble("configuration", f"nothing listens at {here[0]} any more: {remedy}", Outage.MAIL)
    elif unheard and has_mailboxes:
        yield Trouble("configuration", f"nothing listens at {here[0]}: set inet_interfaces = all", Outage.MAIL)
    elif (is_open or (here and has_mailboxes)) and not read_note(note):
        run_with_deadline(lambda: str(mark.write_text("")), FILES_S)
        write_note(note)


def _floating_endpoints(instance: PostfixInstance, floating: Sequence[str]) -> list[str]:
    """Return Postfix's ports at the floating addresses that this node has, or [] if it listens at every address."""
    listeners = instance.listeners()
    if not instance.services or any(listener.everywhere for listener in listeners):
        return []
    ports = {flaws.SMTP_PORT}
    for listener in listeners:
        _, port = mail_client.split_endpoint(listener.endpoint)
        ports.add(port)
    return [
        mail_client.join_endpoint(address, port)
        for address in filter(is_local_host, floating)
        for port in sorted(ports)
    ]


def _stuck_manager(running: RunningPostfix) -> Iterator[Trouble]:
    managers = [process for process in running.processes if process.exe().endswith("qmgr")]
    if any(manager.is_stopped() for manager in managers):
        yield Trouble("delivery", "its queue manager qmgr was halted by a signal", Outage.DELIVERY)
    if managers:
        return
    if throttled := last_error(running, "qmgr: bad command startup"):
        logged = last_error(running, "fatal:") or throttled
        yield Trouble("delivery", f"its queue manager dies{logged}", Outage.DELIVERY)


def check_spare(instance: PostfixInstance, unmounted: Sequence[str], resources: Sequence[str]) -> None:
    """Raise one Trouble with everything that would keep a Postfix on this node from serving all users.

    `resources` are the agents and units of the group. Filters are tested only if none of these could be one.
    """
    found: list[Trouble] = []
    with suppress(ProbeFailed, ProbeHung):
        found += _in_child(partial(file_flaws, instance, _configured_route(instance), unmounted, 0))
    if resources and all(map(_NO_FILTER.fullmatch, resources)):
        chroot = any(service.chroot for service in instance.services_running("smtpd"))
        filters = {
            helper: outage
            for helper, outage in _helpers(instance).items()
            if _LOCAL_PORT.fullmatch(helper.setting) or (re.match(r"(unix|local):/", helper.setting) and not chroot)
        }
        for helper, problem in dependency_probes.failing(list(filters), diagnose.DEPENDENCIES_TIMEOUT_S).items():
            if not _starts_with_group(instance, helper.setting, unmounted):
                found.append(Trouble("milter", problem, None if isinstance(problem, Late) else filters[helper]))
    if found:
        raise combine(sorted(found, key=lambda trouble: not trouble.outage), FLAWS_SHOWN)


def _starts_with_group(instance: PostfixInstance, endpoint: str, unmounted: Sequence[str]) -> bool:
    """True if the socket is on the storage, or belongs to Postfix or Dovecot, as that of a quota service does."""
    if is_below(endpoint.partition(":")[2], [instance.queue, *unmounted]):
        return True
    folders = {Path(instance.folder), *Path("/etc").glob("postfix*")}
    text = "\n".join(read_head(folder / "master.cf") for folder in folders)
    with suppress(Failure):
        text += "\n" + ProgramRunner(POSTCONF_S)("doveconf", "-n")
    name = re.escape(re.split(r"[:/]", endpoint)[-1])
    return bool(re.search(rf"(?m)^([^#\s]*:)?{name}\s+inet|port = {name}$|listener (\S*/)?{name} ", text))
