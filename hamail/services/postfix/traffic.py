"""Judges Postfix by what becomes of real mail, which the queue and the log show. It hangs if the storage is dead."""

import re
import time
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

from hamail.ocf.codes import Outage
from hamail.ocf.commands import require_program, run
from hamail.ocf.trouble import Trouble
from hamail.services.postfix import client_view, diagnose, flaws
from hamail.services.postfix.settings import PostfixInstance, split_list_value

Log = Sequence[tuple[float, str]]  # The time and the text of each line, the newest first.
# Delivery is stuck if the log of the last STUCK_WINDOW_S ends in nothing but failures, for at least STUCK_S.
STUCK_WINDOW_S, STUCK_S = 120, 30
SENDING_WINDOW_S = 600
HELD_S = 60  # The time that a scanner such as MailScanner has for taking mail out of the hold queue.
_ATTEMPT = re.compile(r"(\w+): to=<(.+?)>.*? delay=(\d+).*? status=(sent|deferred|bounced) ")
# Matches the results that one recipient or one mail can cause: most bounces, except for loops and broken transports.
_PERSONAL = re.compile(r"dsn=(4\.2\.2|5\.(?!3\.[05]|4\.[046]))|quota|mailbox.*full|spam|virus|forwarding loop", re.I)
# A client, a sender and some headers, which only a rule for all mail would match.
_ANY_MAIL = b"198.41.0.4\na@example.org\nFrom: a@example.org\nSubject: Hello\nReceived: from mail.example.org\n"


def troubles(running: diagnose.RunningPostfix, instance: PostfixInstance, route: str) -> Iterator[Trouble]:
    def quiet_s(name: str) -> float:
        folder = Path(instance.queue, name)
        return time.time() - max(each.stat().st_mtime for each in (folder, *folder.glob("?")))

    if quiet_s("hold") < (nothing_passed_s := quiet_s("active")):
        yield from _all_held(instance, nothing_passed_s)
    filtered = nothing_passed_s > STUCK_S and any(one.own["smtpd_milters"] for one in flaws.entrances(instance))
    if filtered or quiet_s("defer") < SENDING_WINDOW_S or quiet_s("bounce") < STUCK_WINDOW_S:
        log = diagnose.recent_log(running, SENDING_WINDOW_S)[::-1]
        yield from _all_filtered(log)
        yield from _none_delivered(instance, route, [one for one in log if time.time() - one[0] < STUCK_WINDOW_S])
        yield from _none_sent(instance, log)


def _all_held(instance: PostfixInstance, nothing_passed_s: float) -> Iterator[Trouble]:
    files = islice(diagnose.queue_files(f"{instance.queue}/hold"), diagnose.OPENED_MAX)
    if sum(HELD_S <= time.time() - Path(file).stat().st_mtime < nothing_passed_s for file in files) < 2:
        return
    reached = (word for one in flaws.entrances(instance) for _, words in one.restrictions() for word in words)
    for table in {*split_list_value(instance.value("header_checks")), *reached}:
        if table.startswith(("static:", "regexp:", "pcre:", "cidr:")):
            query = (require_program("postmap"), "-c", instance.folder, "-q", "-", table)
            if "\thold" in run(query, client_view.LOOKUP_S, _ANY_MAIL).stdout.lower():
                yield Trouble("configuration", f"{table} holds all mail, and nothing releases it", Outage.DELIVERY)


def _all_filtered(log: Log) -> Iterator[Trouble]:
    """Find a milter that lets nothing pass. Only mail from users who logged in counts, because the rest may be spam."""
    text = "\n".join(line for _, line in log).partition("(queue active)")[0]
    senders = dict(re.findall(r"(?m)^(\w+): client=.*sasl_username=([^\s,]+)", text))
    refused = [one for one in re.finditer(r"(?m)^(\w+): milter-(reject|discard): .*", text) if one[1] in senders]
    if len(refused) > 2 and len({senders[one[1]] for one in refused}) > 1:
        yield Trouble("configuration", f"a milter lets no mail pass; its log shows: {refused[0][0][:300]}", Outage.MAIL)


def _none_delivered(instance: PostfixInstance, route: str, log: Log) -> Iterator[Trouble]:
    failures: list[tuple[float, str, str]] = []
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
        failures.append((moment, attempt[2].lower(), line))
        if len({user for _, user, _ in failures}) > 1 and len(failures) > 2 and failures[0][0] - moment >= STUCK_S:
            reason = f"no mail reaches a mailbox; its log shows: {failures[0][2][:300]}"
            yield Trouble("temporary-failure", reason, Outage.DELIVERY)
            return


def _none_sent(instance: PostfixInstance, log: Log) -> Iterator[Trouble]:
    """Find a refused password or a blocked port. Bounces and old mail often go to dead servers, so they are skipped."""
    bounces, domains = {line.partition(":")[0] for _, line in log if ": from=<>," in line}, set()
    for attempt in (found for _, line in log if (found := _ATTEMPT.match(line)) and "[127.0.0.1]" not in line):
        if not client_view.resolve(instance, attempt[2]).flags & client_view.FOREIGN_DOMAIN:
            continue
        if attempt[4] == "sent":
            return
        if "(connect to " in attempt.string and attempt[1] not in bounces and int(attempt[3]) < SENDING_WINDOW_S:
            domains.add(attempt[2].partition("@")[2].lower())
        if len(domains) > 2 or "(SASL authentication failed" in attempt.string:
            yield Trouble("temporary-failure", f"outgoing mail is stuck; its log shows: {attempt.string[:300]}")
            return
