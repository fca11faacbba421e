"""Lists what a machine needs in order to replace this one, for a backup. These are the items that a twin gets."""

from collections.abc import Collection

from hamail.admin import local_databases
from hamail.admin.node_provisioning import ETC, load_mail_folders
from hamail.admin.twin import doubts, job_credentials
from hamail.admin.twin.file_survey import FileSurvey
from hamail.admin.twin.messages import Scope
from hamail.admin.twin.original import DATABASE_FOLDERS
from hamail.admin.twin.running_services import RunningServices
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.services.base.setup_host import Machine
from hamail.services.companions.model import all_folders, companions_in
from hamail.system.packages import dpkg


def needed_paths(
    machine: Machine, groups: Collection[GroupSpec], settings: Collection[str], places: Collection[str] = ()
) -> list[str]:
    """Return the files and folders that no package would bring back, and the list of the packages.

    The mail, the databases and the credentials that nothing uses are left out. `settings` are the files of the mail
    services, which may name further ones. `places` are the mail folders on a plain disk.
    """
    storage = [disk.directory for group in groups for disk in GroupParts(group).file_systems if not disk.is_plain]
    companions = companions_in(groups)
    left_out = {*settings, *places, *load_mail_folders(machine.path(str(ETC))).links, *all_folders(companions)}
    # hamail's own folders lie in the mount point of a plain disk, such as /home.
    plain = [disk.directory for group in groups for disk in GroupParts(group).file_systems if disk.is_plain]
    left_out.update(machine.name(own) for mount in plain for own in machine.path(mount).glob(".hamail*"))
    left_out.update(DATABASE_FOLDERS.values())
    for resource in (resource for group in groups for resource in group.resources):
        if database := local_databases.database_from_resource(resource):
            left_out.add(database.parameters.get("datadir") or DATABASE_FOLDERS[database.kind])
    credentials = job_credentials.find(machine, storage).named
    survey = FileSurvey(machine, Scope(storage=storage, left_out=sorted(left_out), credentials=sorted(credentials)))
    paths = survey.paths(RunningServices(machine), [companion.kind.user for companion in companions])
    used = (path for path in paths if survey.doubt_about(path) != doubts.UNUSED_SECRET)
    return sorted({*used, dpkg.STATUS})
