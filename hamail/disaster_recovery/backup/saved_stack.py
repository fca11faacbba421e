"""Adds to a backup what a mail server in containers needs besides its mail: its containers and their other data."""

from hamail.admin.mail_store.store import Store
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.backup.mailboxes import last_manifest
from hamail.disaster_recovery.backup.manifest import Manifest, SavedService
from hamail.services.docker import api, blueprint, members
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS
from hamail.system.host import Host, is_below


def describe(store: Store, manifest: Manifest) -> None:
    """Complete `manifest.stack`, if there is one. The users must be known. Raises HamailError or OSError."""
    stack = manifest.stack
    if stack is None:
        return
    host = Host()
    containers = members.of_mail_server(host, GroupParts(store.group).further_projects)
    if not containers:
        manifest.problems.append("no container publishes a mail port, so the stack could not be created again")
    mail = {path for user in manifest.mailboxes().values() for path in user.paths}
    mail.update(user.settings[ATTACHMENTS] for user in manifest.users.values() if ATTACHMENTS in user.settings)
    writable = {host.real_path(mount.source) for one in containers for mount in one.mounts if mount.is_writable}
    stack.mail_folders = sorted(folder for folder in writable if any(is_below(path, folder) for path in mail))
    for folders in members.data_folders(host, containers, mail):
        places = {path: path for path in folders.paths if manifest.storage.holds(path)}
        stack.data[folders.title] = SavedService(units=folders.units, places=places)
    for place in store.found.elsewhere:
        manifest.problems.append(f"the containers keep data in {place}, which is on none of the group's disks")
    try:
        stack.blueprint = blueprint.describe(members.meant_to_run(containers))
    except api.DockerError:
        earlier = last_manifest(store).stack  # No container can have changed while Docker is down.
        if earlier is None or not earlier.blueprint.containers:
            raise
        stack.blueprint = earlier.blueprint
