"""Builds the alerts about what a group has lost since its last good state (ADR 90)."""

from collections.abc import Iterator

from hamail.core.model.alerts import Alert
from hamail.core.model.client_access import describe_ports
from hamail.core.model.good_state import SIGNED_BY, Evidence, Feature, PlaceKind, describe_missing, port_of
from hamail.core.model.status import GroupView, Status
from hamail.core.wording.render import format_time
from hamail.monitoring.alerts.kinds import make_alert
from hamail.system.text import lists

PLACES_SHOWN_MAX = 3


def good_state_alerts(group: GroupView, owner: str, status: Status) -> Iterator[Alert]:
    record = next((record for record in status.good_states if record.group == group.name), None)
    if record is None or record.node != owner:  # An active node with hamail 0.5.0 reports only ports.
        if group.clients and (numbers := group.clients.access.lost):
            why = f"{describe_ports(numbers)} answered before {group.name} moved, but not on {owner}"
            yield make_alert("ports-lost", group.name, why, node=owner)
        return
    of_mail = record.lost(PlaceKind.MAIL)
    lost_by_alert = {
        "site-lost": record.lost(PlaceKind.SITE),
        "signature-lost": [feature for feature in of_mail if _is_unsigned(feature)],
        "header-lost": [feature for feature in of_mail if not _is_unsigned(feature)],
    }
    for name, lost in lost_by_alert.items():
        if lost:
            yield make_alert(name, group.name, _describe(lost), node=owner, plan=_plan(group, lost))
    if ports := record.lost(PlaceKind.PORT):
        numbers = tuple(sorted(port_of(feature.place) for feature in ports))
        nobody = "no check" if group.is_single else "no other node"
        why = f"{nobody} has reached {describe_ports(numbers)} on {owner} since {_since(ports)}"
        yield make_alert("ports-lost", group.name, why, node=owner)


def _is_unsigned(lost: Feature) -> bool:
    """True if a test mail has really lacked this signature."""
    return lost.trait.startswith(SIGNED_BY) and lost.evidence is not Evidence.UNTRIED


def _describe(lost: list[Feature]) -> str:
    return f"since {_since(lost)}, {'; '.join(lists.first_lines(describe_missing(lost), PLACES_SHOWN_MAX))}"


def _since(lost: list[Feature]) -> str:
    return format_time(min(feature.missing_ms for feature in lost))


def _plan(group: GroupView, lost: list[Feature]) -> str:
    """Name a spare whose last rehearsal has shown these features. Return "" without one."""
    known_ms = max(feature.since_ms for feature in lost)
    for spare in group.candidates:
        has_shown = spare.proof and spare.proof.rehearsed_ms > known_ms and not spare.flaws
        if has_shown and spare.can_take_over and spare.node != group.owner:
            return (
                f"hamail leaves {group.name} on {group.owner}, because the change may be intended; it worked in the "
                f"last rehearsal on {spare.node}, so a switchover may help"
            )
    return ""
