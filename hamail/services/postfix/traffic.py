"""Judges Postfix by what becomes of real mail, which the queue and the log show. It hangs if the storage is dead."""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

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
_MILTER_REFUSAL = re.compile(r"(?m)^(?P<queue_id>\w+): milter-(reject|discard): .*")


class Attempt(NamedTuple):
    """A log line about an attempt to deliver a mail."""

    queue_id: str
    recipient: str
    delay_s: int  # The mail's age.
    was_sent: bool

    @property
    def domain(self) -> str:
        return self.recipient.partition("@")[2].lower()


class FailedDelivery(NamedTuple):
    at_s: float
    subject: str  # What has failed: a recipient, or a mail in the content filter.
    line: str


def _parse_attempt(line: str) -> Attempt | None:
    found = _ATTEMPT.match(line)
    if found is None:
        return None
    queue_id, recipient, delay, status = found.groups()
    return Attempt(queue_id, recipient, delay_s=int(delay), was_sent=status == "sent")


def troubles(running: diagnose.RunningPostfix, instance: PostfixInstance, route: str) -> Iterator[Trouble]:
    def quiet_s(name: str) -> float:
        folder = Path(instance.queue, name)
        return time.time() - max(path.stat().st_mtime for path in (folder, *folder.glob("?")))

    hold_quiet_s = quiet_s("hold")
    nothing_passed_s = quiet_s("active")
    if hold_quiet_s < nothing_passed_s:
        yield from _all_held(instance, nothing_passed_s)
    named = " ".join(entrance.own["smtpd_milters"] for entrance in flaws.entrances(instance))
    milters = sorted(set(diagnose.MILTERS.findall(named)))
    filtered = milters and nothing_passed_s > FILTERED_S
    if filtered or quiet_s("defer") < SENDING_WINDOW_S or quiet_s("bounce") < STUCK_WINDOW_S:
        log = diagnose.recent_log(running, SENDING_WINDOW_S)[::-1]
        yield from _all_filtered(instance, milters, log)
        newest = [(at_s, line) for at_s, line in log if time.time() - at_s < STUCK_WINDOW_S]
        yield from _none_delivered(instance, route, newest)
        yield from _none_sent(instance, log)
    for milter in milters:
        _remember_verdict(instance, milter)


def _all_held(instance: PostfixInstance, nothing_passed_s: float) -> Iterator[Trouble]:
    """Find a table that puts every mail on hold, if several mails have been held since the last one passed."""
    files = islice(diagnose.queue_files(f"{instance.queue}/hold"), diagnose.OPENED_MAX)
    ages_s = [time.time() - Path(file).stat().st_mtime for file in files]
    held = [age_s for age_s in ages_s if HELD_S <= age_s < nothing_passed_s]
    if len(held) < 2:
        return
    tables = set(split_list_value(instance.value("header_checks")))
    for entrance in flaws.entrances(instance):
        for _, words in entrance.restrictions():
            tables.update(words)
    for table in tables:
        if not table.startswith(("static:", "regexp:", "pcre:", "cidr:")):
            continue  # Other kinds of tables cannot match all mail.
        actions = flaws.look_up(instance, table, _ANY_MAIL).values()
        if any(action.lower().startswith("hold") for action in actions):
            yield Trouble("configuration", f"{table} holds all mail, and nothing releases it", Outage.DELIVERY)


def _all_filtered(instance: PostfixInstance, milters: Sequence[str], log: Log) -> Iterator[Trouble]:
    """Find a milter that lets nothing pass.

    Refused mail may all be spam. So it has to come from several users who logged in, or the milter has to refuse a
    harmless mail that it used to accept.
    """
    # Use only what was logged after the last mail that has passed.
    text, _, _ = "\n".join(line for _, line in log).partition("(queue active)")
    senders = dict(re.findall(r"(?m)^(\w+): client=.*sasl_username=([^\s,]+)", text))
    refusals = list(_MILTER_REFUSAL.finditer(text))
    if len(refusals) < 2:
        return
    logged = f"lets no mail pass; its log shows: {refusals[0].group()[:300]}"
    for milter in milters:
        if read_note(_milter_note(instance, milter)) == ACCEPTED and _milter_accepts(instance, milter) is False:
            yield Trouble("configuration", f"the milter {milter} {logged}", Outage.MAIL)
    users = [senders[refusal["queue_id"]] for refusal in refusals if refusal["queue_id"] in senders]
    if len(users) > 2 and len(set(users)) > 1:
        yield Trouble("configuration", f"a milter {logged}", Outage.MAIL)


def _remember_verdict(instance: PostfixInstance, milter: str) -> None:
    """Find out once whether the milter accepts the harmless mail. Otherwise a later refusal would prove nothing."""
    note = _milter_note(instance, milter)
    if read_note(note) == ACCEPTED:
        return
    tried_s = read_note_time_s(note)
    if tried_s and boottime_s() - tried_s <= MILTER_RETRY_S:
        return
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
    failures: list[FailedDelivery] = []
    filter_ports = {entrance.own["content_filter"].rpartition(":")[2] for entrance in flaws.entrances(instance)}
    for at_s, line in log:
        attempt = _parse_attempt(line)
        if attempt is None or _PERSONAL.search(line.replace(attempt.recipient, "")):
            continue
        if not _goes_to_mailbox(instance, route, attempt, line):
            continue
        if attempt.was_sent:
            return
        # A content filter treats all recipients alike, so there it is enough that several mails fail.
        failed_in_filter = any(f"]:{port}," in line for port in filter_ports)
        subject = attempt.queue_id if failed_in_filter else attempt.recipient.lower()
        failures.append(FailedDelivery(at_s, subject, line))
        delete_note(f"postfix-{instance.folder}.searches")  # Look again in the next deep check.
        newest = failures[0]
        subjects = {failure.subject for failure in failures}
        if len(subjects) > 1 and len(failures) > 2 and newest.at_s - at_s >= STUCK_S:
            reason = f"no mail reaches a mailbox; {_quote_failure(newest.line)}"
            yield Trouble("temporary-failure", reason, Outage.DELIVERY)
            return


def _goes_to_mailbox(instance: PostfixInstance, route: str, attempt: Attempt, line: str) -> bool:
    """False for mail to other servers or mailing lists, and for mail that a filter has only passed on."""
    if "queued as" in line and not route.startswith(("smtp:", "relay:")):
        return False
    taken = client_view.own_route(instance, attempt.recipient)
    transport, _, _ = route.partition(":")
    # A transport that needs no next hop gets the recipient's domain instead.
    return bool(taken) and taken in (route, f"{transport}:{attempt.domain}")


def _quote_failure(line: str) -> str:
    """Return the recipient and the error from a log line. The rest would push the error out of an alert."""
    found = re.search(r"to=(<.*?>).*? status=\w+ \((?:host \S+ said: )?(.*?)\)?$", line)
    return f"for {found[1]}: {found[2][:300]}" if found else line[:300]


def _none_sent(instance: PostfixInstance, log: Log) -> Iterator[Trouble]:
    """Find a refused password or a blocked port. Bounces and old mail often go to dead servers, so they are skipped."""
    bounces = {line.partition(":")[0] for _, line in log if ": from=<>," in line}
    domains: set[str] = set()  # The domains that could not be reached.
    for _, line in log:
        attempt = _parse_attempt(line)
        if attempt is None or "[127.0.0.1]" in line:
            continue
        if not client_view.resolve(instance, attempt.recipient).flags & client_view.FOREIGN_DOMAIN:
            continue
        if attempt.was_sent:
            return
        if "(connect to " in line and attempt.queue_id not in bounces and attempt.delay_s < SENDING_WINDOW_S:
            obstacle = "" if domains else _obstacle_for_all(instance, attempt.recipient, line)
            if obstacle:
                yield Trouble("temporary-failure", f"{obstacle}; {_quote_failure(line)}", Outage.SENDING)
                return
            domains.add(attempt.domain)
        if len(domains) > 2 or "(SASL authentication failed" in line:
            personal = len(domains) <= 2 and instance.value("smtp_sender_dependent_authentication") == "yes"
            reason = f"outgoing mail is stuck; {_quote_failure(line)}"
            yield Trouble("temporary-failure", reason, None if personal else Outage.SENDING)
            return


def _obstacle_for_all(instance: PostfixInstance, recipient: str, line: str) -> str:
    """Return why the failed connection in this log line would fail for any other domain too, or "" if it might not."""
    by_sender = any(instance.value(f"sender_dependent_{name}_maps") for name in ("relayhost", "default_transport"))
    unreached = _UNREACHED.search(line)
    if by_sender or not unreached:
        return ""
    address = unreached[1]
    port = int(unreached[2])
    usual = client_view.resolve(instance, "postmaster@any.invalid").target
    if client_view.resolve(instance, recipient).target != usual.replace("any.invalid", recipient.partition("@")[2]):
        return ""
    chain = firewall.blocking_chain(port) if ":" not in address else ""
    if chain:
        return f"this node's firewall blocks all outgoing connections to port {port} in the chain {chain}"
    if "any.invalid" in usual:
        return ""
    try:
        connect((address, port), RELAY_S).close()  # The relay may have been down for only a moment.
    except OSError:
        return "the relay for all outgoing mail cannot be reached"
    return ""
