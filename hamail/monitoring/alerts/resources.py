"""Builds the alerts about a group that runs with a failed or degraded resource.

A resource is one part of a group, such as its storage, Postfix or an address. A `Trouble` is the active node's report
that a resource needs attention: it is `down`, or it runs but is degraded.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from hamail.core.model import resource_reports as reports
from hamail.core.model.alerts import Alert
from hamail.core.model.reason import as_reason
from hamail.core.model.resource_reports import Trouble
from hamail.core.model.state import Phase, Severity
from hamail.core.model.status import GroupView, Status
from hamail.core.wording.render import quote
from hamail.monitoring.alerts import clients
from hamail.monitoring.alerts.kinds import make_alert
from hamail.monitoring.alerts.maintenance import MAINTENANCE_PLAN, maintenance_reason, step_to_end_for

FAILED_STATES = ("failed", "down")
# The alerts about resources that do not run, the worst first.
FAILURE_ALERTS = ("service-down", "gave-up", "service-missing", "service-failed")
# Each of these causes of a resource's fault is also the name of its alert.
STORAGE_FULL = "storage-full"
ADDRESS_ELSEWHERE = "address-elsewhere"
CAUSES_WITH_OWN_ALERT = (
    STORAGE_FULL,
    reports.CAUSE_STORAGE_CLAIM,
    reports.CAUSE_STORAGE_RESTORED,
    reports.CAUSE_ADDRESS_CONFLICT,
    reports.CAUSE_OPEN_RELAY,
)
PASSING_CAUSES = ("restarting", "starting")  # Problems with these causes normally end without help.
NAME_STEP = "fix that; if the name has another holder, run hamailctl claim-name --help"
# The next step for a degraded resource. For any other cause, the executor's log has the details.
STEP_BY_CAUSE = {
    reports.CAUSE_MAIL_OUTSIDE: "run hamailctl storage adopt",
    reports.CAUSE_NAME_SERVER: NAME_STEP,
    "overloaded": "run top",
    **dict.fromkeys(("storage-slow", "storage-errors"), clients.KERNEL_LOG_STEP),
    "resolver": "check that the name servers in /etc/resolv.conf run; to see failed services, run systemctl --failed",
    **dict.fromkeys(("busy", "logins-used-up"), clients.BUSY_STEP),
    **dict.fromkeys(("disk-full", "storage-nearly-full"), "make room on the disk; to see the space, run df -h"),
    **dict.fromkeys(
        ("configuration", "database", "delivery", "milter", "permissions", "temporary-failure", "tls"),
        clients.MAIL_LOG_STEP,
    ),
}
# The same for a mail server in containers.
STACK_STEP_BY_CAUSE = {
    reports.CAUSE_MAIL_OUTSIDE: "copy that data into a volume or a folder on the storage, and only then mount it there",
    "stack-set-up": "correct that before the next move; to check it, run hamailctl doctor",
    **dict.fromkeys(("container", "temporary-failure"), clients.CONTAINER_LOG_STEP),
}


def resource_alerts(group: GroupView, status: Status) -> Iterator[Alert]:
    """Yield alerts for the resources of an active group, if the node that runs the group is reachable."""
    owner = group.owner
    if group.phase is not Phase.ACTIVE or owner is None or not status.is_alive(owner) or group.denied:
        return
    yield from clients.client_alerts(group, owner, status)
    yield from _missing_resource_alerts(group, owner)
    yield from _failed_resource_alerts(group, owner, status)
    yield from _degraded_resource_alerts(group, owner)


def failed_storage_resource(group: GroupView) -> str:
    """Return the name of the failed storage resource that keeps the group from serving, or "" if there is none."""
    # `without_storage` maps each resource whose storage has failed to the name of that storage resource.
    return next((storage for name, storage in group.without_storage.items() if name not in group.optional), "")


def stopped_resources(group: GroupView) -> list[str]:
    """Return the resources that an administrator has stopped. They have not failed, and hamail leaves them alone."""
    return [name for name, trouble in group.troubles.items() if trouble.cause == reports.CAUSE_STOPPED]


def _missing_resources(group: GroupView) -> list[str]:
    """Return the resources that are still down despite restarts, so that the group runs without those resources."""
    return [
        name
        for name, trouble in group.troubles.items()
        if trouble.given_up or (trouble.down and name not in group.optional)
    ]


def _own_error(resource: str, trouble: Trouble) -> str:
    """Return a resource's error without the resource's name.

    The trouble's summary is preferred to its text, which may begin with words such as "Postfix runs, but" that would
    only repeat the alert.
    """
    return reports.without_resource_name(trouble.summary or trouble.text, resource)


def _errors_by_resource_names(troubles: Mapping[str, Trouble]) -> dict[str, str]:
    """Group the resources that have the same error, as in {"postfix and dovecot": '"no space left"'}."""
    resources: dict[str, list[str]] = {}
    for name, trouble in troubles.items():
        resources.setdefault(_own_error(name, trouble), []).append(name)
    return {_join_names(names): quote(error) for error, names in resources.items()}


def _why_degraded(troubles: Mapping[str, Trouble]) -> str:
    return "; ".join(
        f"the check of {names} reports {error}" for names, error in _errors_by_resource_names(troubles).items()
    )


def _why_down(group: GroupView, down: list[str]) -> str:
    """Return a sentence with the error of each resource that is down, as one may point to another as the cause."""
    errors = _errors_by_resource_names({name: group.troubles[name] for name in down if name in group.troubles})
    why = "; ".join(f"the error of {names} is {error}" for names, error in errors.items())
    return why or f"the last check of {_join_names(down)} has failed"


def _missing_resource_alerts(group: GroupView, owner: str) -> Iterator[Alert]:
    given_up = [name for name, trouble in group.troubles.items() if trouble.given_up]
    if given_up:
        alert = make_alert(
            "gave-up", group.name, _why_down(group, given_up), node=owner, resource=_join_names(given_up)
        )
        yield replace(alert, severity=Severity.WARNING) if set(given_up) <= set(group.optional) else alert
    lost = [name for name in _missing_resources(group) if name not in given_up]
    if not lost:
        return
    impact = ""
    # If the storage has failed, name only the storage, because the other failures follow from it.
    if (storage := failed_storage_resource(group)) in group.troubles:
        lost = [storage]
        impact = f"{group.name} is down on {owner}"
    step = f"fix that on {owner}, then run hamailctl restart {group.name} {lost[0]}"
    why = _why_down(group, lost)
    yield make_alert(
        "service-missing", group.name, why, impact=impact, step=step, node=owner, resource=_join_names(lost)
    )


def _failed_resource_alerts(group: GroupView, owner: str, status: Status) -> Iterator[Alert]:
    maintenance = maintenance_reason(group)
    covered = [*group.without_storage, *stopped_resources(group)]  # These are reported by other alerts.
    if not maintenance:
        covered += _missing_resources(group)
    down = {name for name, trouble in group.troubles.items() if trouble.down}  # hamail may be starting these again.
    failed = (name for name, state in group.resources.items() if state in FAILED_STATES or name in down)
    broken = [name for name in failed if name not in covered]
    if not broken:
        return
    are_all_optional = set(broken) <= set(group.optional)
    # During maintenance, hamail repairs nothing, so a required resource that has failed stays down.
    is_down = bool(maintenance) and not are_all_optional
    yield make_alert(
        "service-down" if is_down else "service-failed",
        group.name,
        _why_down(group, broken),
        as_reason(maintenance) if is_down else None,
        plan=MAINTENANCE_PLAN if maintenance else "",
        node=owner,
        resource=_join_names(broken),
        command=step_to_end_for(group, status),
    )


def _degraded_resource_alerts(group: GroupView, owner: str) -> Iterator[Alert]:
    """Yield the alerts about resources that run with a problem, at most one of each kind."""
    left_out = (reports.CAUSE_NAME_MOVING, reports.CAUSE_PAUSED)
    degraded = {
        name: trouble for name, trouble in group.troubles.items() if not trouble.down and trouble.cause not in left_out
    }
    misplaced_addresses = [
        name for name, trouble in degraded.items() if trouble.cause == ADDRESS_ELSEWHERE and name not in group.optional
    ]
    misplaced_names = [name for name, trouble in degraded.items() if trouble.cause == reports.CAUSE_NAME_ELSEWHERE]
    misplaced = misplaced_addresses + misplaced_names
    if misplaced:
        why = _why_degraded({name: degraded.pop(name) for name in misplaced})
        impact = "" if misplaced_addresses else "the DNS name may send clients elsewhere"
        step = "" if misplaced_addresses else f"on {owner}, {NAME_STEP}"
        yield make_alert(ADDRESS_ELSEWHERE, group.name, why, impact=impact, step=step, node=owner)
    for cause in CAUSES_WITH_OWN_ALERT:
        if names := [name for name, trouble in degraded.items() if trouble.cause == cause]:
            # They all report the same fault, and the resource closest to it needs the fewest words.
            name = min(names, key=lambda resource: len(_own_error(resource, degraded[resource])))
            yield make_alert(cause, group.name, _why_degraded({name: degraded[name]}), node=owner)
    rest = {
        name: trouble
        for name, trouble in degraded.items()
        # An outage gets its own alert once it has lasted, and needs none before.
        if trouble.cause not in CAUSES_WITH_OWN_ALERT and (not trouble.outage or name in group.optional)
    }
    if rest:
        yield _degraded_alert(group, owner, rest)


def _degraded_alert(group: GroupView, owner: str, troubles: dict[str, Trouble]) -> Alert:
    names = _join_names(list(troubles))
    lasting = {name: trouble for name, trouble in troubles.items() if trouble.cause not in PASSING_CAUSES}
    impact = plan = step = ""
    if not lasting:
        impact = f"users may have to wait a moment for {names} on {owner}"
        plan = f"hamail waits for {names} to start"
        step = f"wait; if this lasts, on {owner}, run systemctl list-jobs"
    elif stopped := [name for name in stopped_resources(group) if name in lasting]:
        plan = f"hamail leaves {_join_names(stopped)} stopped"
        step = clients.start_again_step(group, stopped[0])
    elif known := _known_steps(group, lasting):
        step = f"on {owner}, {known[0]}"
    if group.is_single:
        plan = plan or f"hamail keeps checking, and does not restart {names} for this"
    why = _why_degraded(troubles)
    impact = impact or f"{names} on {owner} may not serve all users"
    return make_alert("service-degraded", group.name, why, impact=impact, plan=plan, step=step, node=owner)


def _known_steps(group: GroupView, troubles: Mapping[str, Trouble]) -> list[str]:
    steps = []
    for name, trouble in troubles.items():
        step_by_cause = STEP_BY_CAUSE | STACK_STEP_BY_CAUSE if name == group.stack else STEP_BY_CAUSE
        if trouble.cause in step_by_cause:
            steps.append(step_by_cause[trouble.cause])
    return steps


def _join_names(names: list[str]) -> str:
    return " and ".join(names)
