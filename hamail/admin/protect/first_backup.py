"""Waits for the first backup of a repository, which a switchover or a fence would interrupt."""

from hamail.admin.procedure.model import Console
from hamail.admin.protect import listing
from hamail.api.client import ControlClient
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.jobs import JobView
from hamail.monitoring.open_steps import has_good_backup
from hamail.system.errors import SetupError
from hamail.system.waiting import wait_until

START_S = 180.0  # The wait ends after this long, unless a backup is running.


def job_of(cluster: ControlClient, group: GroupSpec, resource: str) -> JobView:
    jobs = [job for job in cluster.status().jobs if (job.group, job.resource) == (group.name, resource)]
    return jobs[0] if jobs else JobView(group=group.name, resource=resource)


def wait_for_backup(cluster: ControlClient, console: Console, group: GroupSpec, resource: str) -> None:
    """Wait for as long as the backup runs. Raises SetupError if it fails, or does not begin."""
    state = cluster.state()
    old_failure = job_of(cluster, group, resource).failure
    activity = ""  # What the running backup is doing, or "" if none runs.

    def has_ended() -> bool:
        nonlocal activity
        job = job_of(cluster, group, resource)
        activity = job.backup.running if job.backup else ""
        console.progress(f"Waiting for the backup: {activity}" if activity else "Waiting for the backup")
        has_failed = bool(job.failure.error) and job.failure != old_failure
        return not activity and (has_failed or has_good_backup(state, cluster.status(), group, resource))

    while not wait_until(has_ended, START_S, listing.POLL_S):
        if not activity:  # The time is up, and no backup is running.
            break
    console.progress("")
    if not has_good_backup(state, cluster.status(), group, resource):
        cause = job_of(cluster, group, resource).failure.error or "none has begun"
        raise SetupError(f"{group.name} has no good backup: {cause}", "On the active node, run: hamailctl backup run")
