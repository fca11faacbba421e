"""Checks the far servers for `hamailctl doctor`, using the results of their regular tests.

A far server keeps a copy of a group's mail, and can take over after the loss of the main site.
"""

from hamail.core.model.group_parts import GroupParts
from hamail.core.model.jobs import FarFacts
from hamail.monitoring import far_copies
from hamail.services.base.checks import CheckResults, Findings, fail, ok, unknown, warn


def check_far_servers(findings: Findings) -> CheckResults:
    status = findings.status
    for name, group in sorted(findings.spec.groups.items()):
        resource = GroupParts(group).far_copy
        if resource is None:
            continue
        server = resource.parameters.get("server", "")
        reported = [job.far for job in status.jobs if job.group == name and job.far] if status else []
        if status and reported:
            yield from _judge(name, server, reported[0], status.at_ms)
        else:
            yield unknown(server, f"the active node of {name} has not reported on its far copy")


def _judge(group: str, server: str, far: FarFacts, at_ms: int) -> CheckResults:
    if far.ports_closed:
        yield fail(group, f"its mail ports are closed, because {server} takes its place", "see: hamailctl status")
    if far.mode.has_taken_over:
        yield warn(server, far_copies.describe(far, at_ms), f"hamailctl far merge --group {group}")
        return
    drill = f"hamailctl drill far-takeover {group}"
    # `unfit`, `differences` and `lacking` each describe a problem, and are "" if there is none.
    if far.unfit:
        yield fail(server, far_copies.describe_test(far, at_ms), f"fix that, and test it again: {drill}")
    elif abs(at_ms - far.tested_ms) > far_copies.UNTESTED_MS:
        yield warn(server, "it has not been tested recently whether it would serve", drill)
    else:
        yield ok(server, far_copies.describe_test(far, at_ms))
    if far.cannot_alert:
        remedy = "fix that, or add a channel that works without the main site: hamailctl notify add"
        yield warn(server, far_copies.describe_alerting(far), remedy)
    elif far.cannot_alert is not None:
        yield ok(server, far_copies.describe_alerting(far))
    if far.differences:
        yield warn(
            server, f"these files differ there: {far.differences}", "if the change is right: hamailctl sync --diff"
        )
    if far.lacking:
        yield warn(server, f"its copy lacks mail: {far.lacking}", "see: hamailctl copies")
