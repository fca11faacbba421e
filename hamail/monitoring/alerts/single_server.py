"""Adapts the alerts to a single server, which has no spare, and whose mail keeps running without hamail."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from hamail.core.model.alerts import Alert, join_parts
from hamail.core.model.status import Status


class Wording(NamedTuple):
    """The parts of an alert that differ on a single server. They may contain `{subject}` and `{node}`."""

    impact: str = ""
    plan: str = ""
    step: str = ""
    why: str = ""


# These alerts would only report that the server is alone.
ONLY_FOR_PAIRS = ("no-standby", "failovers-used-up")
NOT_WATCHED = "mail on {node} is neither checked nor repaired"
LEFT_TO_SYSTEMD = "hamail leaves the mail server to systemd until that is fixed"
MAKE_ROOM = "on {node}, delete something or enlarge the disk; to see the space, run df -h"
MAY_BE_INTENDED = Wording(plan="hamail only reports this, because the change may be intended")
OWN_CERTIFICATE = Wording("a second server could not connect to {node}", "hamail keeps trying to renew the certificate")
WORDINGS = {
    "fail-stop": Wording(NOT_WATCHED, LEFT_TO_SYSTEMD),
    "no-majority": Wording(NOT_WATCHED, LEFT_TO_SYSTEMD),
    "no-coordinator": Wording(NOT_WATCHED, LEFT_TO_SYSTEMD, "if this lasts, run journalctl -u hamaild"),
    "node-not-ready": Wording(NOT_WATCHED, LEFT_TO_SYSTEMD, "on {node}, run journalctl -u hamaild -u hamail-executor"),
    "deadman-suspended": Wording(
        NOT_WATCHED,
        LEFT_TO_SYSTEMD,
        "if this lasts, on {node}, run systemctl status hamaild hamail-executor",
        why="maintenance is off, but hamail-executor has not confirmed that yet",
    ),
    "state-disk-low": Wording("hamail will stop watching mail on {node} once its disk is full"),
    "storage-full": Wording(plan="hamail deletes no mail, and waits for room", step=MAKE_ROOM),
    "storage-low": Wording(plan="hamail deletes no mail", step=MAKE_ROOM),
    "site-lost": MAY_BE_INTENDED,
    "signature-lost": MAY_BE_INTENDED,
    "header-lost": MAY_BE_INTENDED,
    "ports-lost": MAY_BE_INTENDED,
    "ports-unchecked": Wording(plan="hamail keeps trying, and still checks the services themselves"),
    "mail-paused": Wording(
        plan="hamail leaves the queue alone",
        step="when the mail may go, undo the setting and reload Postfix; then, on {node}, run postqueue -f",
    ),
    "mail-certificate-expires": Wording(
        step="on {node}, renew the certificate, and restart its container or run systemctl reload postfix dovecot"
    ),
    "node-overloaded": Wording(plan="hamail only reports this"),
    "gateway-lost": Wording(plan="hamail keeps pinging the gateway"),
    "gateway-unchecked": Wording(plan="hamail keeps trying to ping the gateway"),
    "change-pending-long": Wording(plan="hamail applies the changes at the next start of {subject}"),
    "certificate-expires": OWN_CERTIFICATE,
    "certificate-expired": OWN_CERTIFICATE,
    "notify-failed": Wording(plan="hamail queues unsent messages, and keeps trying"),
}


def adapted(alerts: Iterable[Alert], status: Status) -> Iterator[Alert]:
    """Yield the alerts that apply to this cluster, each in the words that fit it."""
    for alert in alerts:
        if not status.is_single:
            yield alert
        elif alert.name not in ONLY_FOR_PAIRS:
            yield _reworded(alert, WORDINGS.get(alert.name, Wording()), status)


def _reworded(alert: Alert, wording: Wording, status: Status) -> Alert:
    impact, plan, step, why = (part.format(subject=alert.subject, node=status.node) for part in wording)
    impact = impact or alert.impact
    plan = plan or alert.plan
    why = why or alert.why
    text = join_parts(impact, why, plan)
    return replace(alert, impact=impact, why=why, plan=plan, text=text, next_step=step or alert.next_step)
