"""Judges Postfix by what becomes of real mail, which the queue and the log show. It hangs if the storage is dead."""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from math import inf
from pathlib import Path

from hamail.ocf.codes import Outage
from hamail.ocf.saved_state import delete_note, read_note, read_note_time_s, write_note
from hamail.ocf.trouble import Trouble
from hamail.services.postfix import client_view, diagnose, firewall, flaws
from hamail.services.postfix.dependency_probes import possible_endpoints
from hamail.services.postfix.settings import PostfixInstance, split_list_value
from hamail.system.mail_socket import connect
from hamail.system.processes import boottime_s

Log = Sequence[tuple[float, str]]  # The time and the text of each line, the newest first.
# Delivery is stuck if the log of the last STUCK_WINDOW_S ends in nothing but failures, for at least STUCK_S.
STUCK_WINDOW_S = 120
STUCK_S = 30
SENDING_WINDOW_S = 600
FILTERED_S = 5  # The milters are suspected only if no mail has passed for this long.
MILTER_S = 2.0
RELAY_S = 1.5
MILTER_RETRY_S = 3600  # How often a milter that has never accepted the harmless mail is shown it again.
ACCEPTED = "accepted"  # The note about a milter holds this word, or the time of the last try.
HELD_S = 60  # The time that a scanner such as MailScanner has for taking mail out of the hold queue.
_ATTEMPT = re.compile(r"(\w+): to=<(.+?)>.*? delay=(\d+).*? status=(sent|deferred|bounced) ")
# Matches the results that one recipient or one mail can cause: most bounces, except for loops and broken transports.
_PERSONAL = re.compile(r"dsn=(4\.2\.2|5\.(?!3\.[05]|4\.[046]))|quota|mailbox.*full|spam|virus|forwarding loop", re.I)
# A client, a sender and some headers, which only a rule for all mail would match.
_ANY_MAIL = ("198.41.0.4", "a@example.org", "From: a@example.org", "Subject: Hello", "Received: from mail.example.org")
_UNREACHED = re.compile(r"\(connect to \S*\[([\da-f.:]+)\]:(\d+): ")
_MILTER_REFUSAL = re.compile(r"(?m)^(\w+): milter-(reject|discard): .*")


def troubles(running: diagnose.RunningPostfix, instance: PostfixInstance, route: str) -> Iterator[Trouble]:
    def quiet_s(name: str) -> float:
        folder = Path(instance.queue, name)
        return time.time() - max(each.stat().st_mtime for each in (folder, *folder.glob("?")))

    if quiet_s("hold") < (nothing_passed_s := quiet_s("active")):
        yield from _all_held(instance, nothing_passed_s)
    named = " ".join(one.own["smtpd_milters"] for one in flaws.entrances(instance))
    milters = sorted(set(diagnose.MILTERS.findall(named)))
    filtered = milters and nothing_passed_s > FILTERED_S
    if filtered or quiet_s("defer") < SENDING_WINDOW_S or quiet_s("bounce") < STUCK_WINDOW_S:
        log = diagnose.recent_log(running, SENDING_WINDOW_S)[::-1]
        yield from _all_filtered(instance, milters, log)
        yield from _none_delivered(instance, route, [one for one in log if time.time() - one[0] < STUCK_WINDOW_S])
        yield from _none_sent(instance, log)
    for milter in milters:
        _remember_verdict(instance, milter)


def _all_held(instance: PostfixInstance, nothing_passed_s: float) -> Iterator[Trouble]:
    files = islice(diagnose.queue_files(f"{instance.queue}/hold"), diagnose.OPENED_MAX)
    if sum(HELD_S <= time.time() - Path(file).stat().st_mtime < nothing_passed_s for file in files) < 2:
        return
    reached = (word for one in flaws.entrances(instance) for _, words in one.restrictions() for word in words)
    for table in {*split_list_value(instance.value("header_checks")), *reached}:
        general = table.startswith(("static:", "regexp:", "pcre:", "cidr:"))
        if general and any(
            one.lower().startswith("hold") for one in flaws.look_up(instance, table, _ANY_MAIL).values()
        ):
            yield Trouble("configuration", f"{table} holds all mail, and nothing releases it", Outage.DELIVERY)


def _all_filtered(instance: PostfixInstance, milters: Sequence[str], log: Log) -> Iterator[Trouble]:
    """Find a milter that lets nothing pass.

    Refused mail may all be spam. So it has to come from several users who logged in, or the milter has to refuse a
    harmless mail that it used to accept.
    """
    text = "\n".join(line for _, line in log).partition("(queue active)")[0]
    senders = dict(re.findall(r"(?m)^(\w+): client=.*sasl_username=([^\s,]+)", text))
    if len(refused := list(_MILTER_REFUSAL.finditer(text))) < 2:
        return
    logged = f"lets no mail pass; its log shows: {refused[0][0][:300]}"
    for milter in milters:
        if read_note(_milter_note(instance, milter)) == ACCEPTED and _milter_accepts(instance, milter) is False:
            yield Trouble("configuration", f"the milter {milter} {logged}", Outage.MAIL)
    users = [senders[one[1]] for one in refused if one[1] in senders]
    if len(users) > 2 and len(set(users)) > 1:
        yield Trouble("configuration", f"a milter {logged}", Outage.MAIL)


def _remember_verdict(instance: PostfixInstance, milter: str) -> None:
    """Find out once whether the milter accepts the harmless mail. Otherwise a later refusal would prove nothing."""
    note = _milter_note(instance, milter)
    if read_note(note) != ACCEPTED and boottime_s() - (read_note_time_s(note) or -inf) > MILTER_RETRY_S:
        write_note(note)
        if _milter_accepts(instance, milter):
            write_note(note, ACCEPTED)


def _milter_note(instance: PostfixInstance, milter: str) -> str:
    return f"postfix-{instance.folder}.verdict-{milter[-80:]}"


def _milter_accepts(instance: PostfixInstance, milter: str) -> bool | None:
    from hamail.services.postfix.milter_trial import accepts_mail  # The import is slow, and rarely needed.

    host = instance.value("myhostname")
    for place in possible_endpoints(milter, instance.queue):
        with suppress(OSError):
            return accepts_mail(place, host, client_view.known_recipient(instance) or f"postmaster@{host}", MILTER_S)
    return None


def _none_delivered(instance: PostfixInstance, route: str, log: Log) -> Iterator[Trouble]:
    """Find out whether all mail for the mailboxes fails. One broken mailbox or one bad mail is not enough."""
    failures: list[tuple[float, str, str]] = []
    filters = {"]:" + one.own["content_filter"].rpartition(":")[2] + "," for one in flaws.entrances(instance)}
    for moment, line in log:
        if not (attempt := _ATTEMPT.match(line)) or _PERSONAL.search(line.replace(attempt[2], "")):
            continue
        # Skip mail for other servers or mailing lists, and mail that a filter has only passed on.
        passed_on = "queued as" in line and not route.startswith(("smtp:", "relay:"))
        # A transport that needs no next hop gets the recipient's domain instead.
        same = (route, f"{route.partition(':')[0]}:{attempt[2].partition('@')[2].lower()}")
        if passed_on or (client_view.own_route(instance, attempt[2]) or None) not in same:
            continue
        if attempt[4] == "sent":
            break
        # A content filter treats all recipients alike, so there it is enough that several mails fail.
        failures.append((moment, attempt[1] if any(port in line for port in filters) else attempt[2].lower(), line))
        delete_note(f"postfix-{instance.folder}.searches")  # Look again in the next deep check.
        if len({what for _, what, _ in failures}) > 1 and len(failures) > 2 and failures[0][0] - moment >= STUCK_S:
            reason = f"no mail reaches a mailbox; {_quote_failure(failures[0][2])}"
            yield Trouble("temporary-failure", reason, Outage.DELIVERY)
            return


def _quote_failure(line: str) -> str:
    """Return the recipient and the error from a log line. The rest would push the error out of an alert."""
    found = re.search(r"to=(<.*?>).*? status=\w+ \((?:host \S+ said: )?(.*?)\)?$", line)
    return f"for {found[1]}: {found[2][:300]}" if found else line[:300]


def _none_sent(instance: PostfixInstance, log: Log) -> Iterator[Trouble]:
    """Find a refused password or a blocked port. Bounces and old mail often go to dead servers, so they are skipped."""
    bounces = {line.partition(":")[0] for _, line in log if ": from=<>," in line}
    domains = set[str]()
    for attempt in (found for _, line in log if (found := _ATTEMPT.match(line)) and "[127.0.0.1]" not in line):
        if not client_view.resolve(instance, attempt[2]).flags & client_view.FOREIGN_DOMAIN:
            continue
        if attempt[4] == "sent":
            return
        if "(connect to " in attempt.string and attempt[1] not in bounces and int(attempt[3]) < SENDING_WINDOW_S:
            if not domains and (obstacle := _obstacle_for_all(instance, attempt[2], attempt.string)):
                yield Trouble("temporary-failure", f"{obstacle}; {_quote_failure(attempt.string)}", Outage.SENDING)
                return
            domains.add(attempt[2].partition("@")[2].lower())
        if len(domains) > 2 or "(SASL authentication failed" in attempt.string:
            personal = len(domains) <= 2 and instance.value("smtp_sender_dependent_authentication") == "yes"
            reason = f"outgoing mail is stuck; {_quote_failure(attempt.string)}"
            yield Trouble("temporary-failure", reason, None if personal else Outage.SENDING)
            return


def _obstacle_for_all(instance: PostfixInstance, recipient: str, line: str) -> str:
    """Return why the failed connection in this log line would fail for any other domain too, or "" if it might not."""
    by_sender = any(instance.value(f"sender_dependent_{name}_maps") for name in ("relayhost", "default_transport"))
    if by_sender or not (unreached := _UNREACHED.search(line)):
        return ""
    address = unreached[1]
    port = int(unreached[2])
    usual = client_view.resolve(instance, "postmaster@any.invalid").target
    if client_view.resolve(instance, recipient).target != usual.replace("any.invalid", recipient.partition("@")[2]):
        return ""
    if ":" not in address and (chain := firewall.blocking_chain(port)):
        return f"this node's firewall blocks all outgoing connections to port {port} in the chain {chain}"
    if "any.invalid" in usual:
        return ""
    try:
        connect((address, port), RELAY_S).close()  # The relay may have been down for only a moment.
    except OSError:
        return "the relay for all outgoing mail cannot be reached"
    return ""
