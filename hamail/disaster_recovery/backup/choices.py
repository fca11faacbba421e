"""Chooses the group and the repository that a command means, and puts such choices back into a command line."""

from pathlib import Path

from hamail.admin.mail_store.store import Progress
from hamail.admin.mail_store.store import choose_group as choose_group  # noqa: PLC0414 - Backups import it from here.
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.backup.repositories.repository import Repository, read_secret
from hamail.services.backup.settings import FIRST, Policy, read_policy, secret_file
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words
from hamail.system.trusted_files import trusted_path


def choose_resource(group: GroupSpec, resource: str) -> tuple[str, Policy]:
    """Return the name and policy of the named repository, or else of the group's first one."""
    repositories = {backup.name: backup.parameters for backup in GroupParts(group).backups}
    if not repositories:
        # Backups stay within reach after their resource was removed, but nothing says any longer which may expire.
        return resource or FIRST, read_policy({"expire": "false"})
    if not resource:
        resource = FIRST if FIRST in repositories else next(iter(repositories))
    if resource not in repositories:
        raise SetupError(f"{group.name} has no repository {resource!r}; repositories: {', '.join(repositories)}")
    return resource, read_policy(repositories[resource])


def command_line(*words: str, **options: str | Path | bool | None) -> str:
    """Return a hamailctl command line with the options that are set, such as "hamailctl backup run --group mail"."""
    line = ["hamailctl", *words]
    for name, value in options.items():
        option = "--" + name.replace("_", "-")
        if value is True:
            line.append(option)
        elif value:
            line += [option, str(value)]
    return shell_words(*line)


def open_repository(resource: str, progress: Progress, group: GroupSpec | None = None) -> Repository:
    """Open the named repository. With a `group`, it must be one of that group's, and the name may be empty."""
    if group:
        resource, _ = choose_resource(group, resource)
    file = secret_file(resource or FIRST)
    secret = read_secret(file)
    trusted_path(file)  # Refuse a file that others can change. It can name a command, which restic would run as root.
    return Repository(secret, progress)
