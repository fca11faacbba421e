"""The job that runs a suite's own backup command for a mail server in containers.

It reports each success with `hamailctl backup done`, like an administrator's own tool.
"""

from collections.abc import Iterable

from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.group_parts import GroupParts

UNIT = "mail-stack-backup"  # The systemd service that runs the suite's command.
SETUP_COMMAND = "hamailctl backup setup --command COMMAND --destination FOLDER"


def job_in(group: GroupSpec) -> ResourceSpec | None:
    """Return the job that runs the suite's backup command, if the group has it."""
    jobs = GroupParts(group).jobs
    return next((job for job in jobs if job.parameters.get("unit", "").removesuffix(".service") == UNIT), None)


def groups_without_backups(groups: Iterable[GroupSpec], *, is_reported: bool) -> list[GroupSpec]:
    """Return the groups with storage that no backup covers. The reports of a suite's job cover only its own group."""
    stored = [group for group in groups if GroupParts(group).file_systems]
    reported = ([group for group in stored if job_in(group)] or stored) if is_reported else []
    return [group for group in stored if not GroupParts(group).backups and group not in reported]
