"""`hamailctl restore --all --secret FILE` makes a bare machine the mail server that `init` or `join` expects.

1. `choice` chooses the backup, and `node_files` unpacks the files of the old node's own disk.
2. `old_machine` creates the accounts and installs the settings. The databases are loaded.
3. `storage` unpacks the mail, `service_data` restores the other services, and `mending` repairs what is damaged.
4. `new_cluster` works out the `init` that the administrator runs next.

These steps can all be repeated from the beginning, so a repeated command needs no journal. `bare_single` has what
differs for the backup of a single server.
"""

from pathlib import Path

from hamail.admin.mail_store import databases as live_databases
from hamail.admin.mail_store.store import Store
from hamail.admin.node_provisioning import FileLayout, require_not_set_up
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.setup.migration import service_control
from hamail.config.cluster import parse_cluster
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.unfinished_work import RESTORE, work_on_group
from hamail.disaster_recovery.backup import databases, whole_backup
from hamail.disaster_recovery.backup.manifest import CONFIGURATION, FOLDER, Dump, Manifest
from hamail.disaster_recovery.backup.repositories.catalogue import ID_CHARACTERS, Backup
from hamail.disaster_recovery.backup.repositories.repository import Repository, read_secret
from hamail.disaster_recovery.backup.setting_up import secret as secret_files
from hamail.disaster_recovery.backup.whole_backup import RoomGuard, describe_backup
from hamail.disaster_recovery.far_copy import restores as far_copy
from hamail.disaster_recovery.restore.all_mail import (
    bare_single,
    mending,
    new_cluster,
    node_files,
    restored_databases,
    restored_stack,
    service_data,
    storage,
)
from hamail.disaster_recovery.restore.all_mail.choice import Choice, choose_backup, require_mailboxes, warnings_about
from hamail.disaster_recovery.restore.all_mail.journal import WORK, Journal
from hamail.disaster_recovery.restore.all_mail.old_machine import OldMachine
from hamail.disaster_recovery.restore.all_mail.request import RestoreAllDocument, RestoreRequest
from hamail.disaster_recovery.restore.all_mail.storage import StorageSwap
from hamail.disaster_recovery.set_aside import entries
from hamail.services.backup.settings import secret_file
from hamail.services.base.setup_host import Machine
from hamail.services.docker import blueprint, engine
from hamail.services.dovecot import uid_raise
from hamail.services.filesystem.setup import describe_claim, non_system_file_names
from hamail.services.postfix import commands as postfix_commands
from hamail.system import holds
from hamail.system.errors import SetupError
from hamail.system.packages.dpkg import installed_packages
from hamail.system.text import lists
from hamail.system.text.shell import shell_words
from hamail.system.text.times import format_time

PLACES_SHOWN = 4


class BareRestore(Procedure[RestoreAllDocument]):
    """The procedure `restore --all --secret FILE` on a machine that is not a node of any cluster yet."""

    name = RESTORE
    detached = True
    _repository: Repository
    _journal: Journal
    _dumps: list[Dump]
    _old_machine: OldMachine
    _spec: ClusterSpec | None = None  # It stays None if the backup has lost cluster.toml.
    _unpacked: Path  # It holds secrets, so it is removed when the procedure ends.

    def __init__(self, context: Context, request: RestoreRequest) -> None:
        super().__init__(context)
        assert request.secret
        self._request = request
        self._secret = request.secret.absolute()
        self._guard = RoomGuard(self.console.progress)
        self._warnings: list[str] = []
        self._problems: list[str] = []
        self._commands: list[str] = []

    @property
    def command(self) -> str:
        request = self._request
        words = ["hamailctl", "restore", "--all", "--secret", str(self._secret)]
        if request.group:
            words += ["--group", request.group]
        if request.name:
            words += ["--backup", request.name]
        if request.at_ms is not None:
            words += ["--at", format_time(request.at_ms)]
        if request.queue:
            words.append("--queue")
        if request.exact:
            words.append("--exact")
        if request.without_mail:
            words.append("--without-mail")
        return shell_words(*words)

    @property
    def _public_files_folder(self) -> Path:
        """The folder for the old machine's files that are not private."""
        return whole_backup.FILES / self._journal.stamp

    def check(self) -> Plan:
        require_not_set_up(FileLayout(), self.machine)
        self._repository = Repository(read_secret(self._secret), self._guard)
        backup, manifest, self._warnings, self._problems = _choose(self._repository, self._request)
        _require_packages(manifest)
        restored_stack.require_no_containers(self.machine, manifest)
        with_mail = not self._request.without_mail
        # Without the mail, only the databases that each node has for itself are loaded.
        self._dumps = [dump for dump in manifest.dumps if with_mail or dump.place == "node"]
        self._journal = Journal(
            backup=backup,
            manifest=manifest,
            repository="",
            stamp=entries.new_name(),
            exact=self._request.exact,
            uses_mark=True,
            queue=self._request.queue,
            untouched=[str(folder) for folder in storage.queue_folders(map(Path, manifest.queues))],
        )
        steps = [
            Step("Unpacking accounts and settings", self._unpack_machine),
            Step("Restoring accounts and settings", self._restore_machine, no_return=True),
        ]
        stopping = f"stop Postfix and Dovecot, which {'you start' if manifest.is_plain else 'hamail starts'} later"
        actions = [
            "restart Docker" if manifest.stack else stopping,
            "create the accounts that own mail, and replace the settings and keys of the mail services",
            *(f"load the databases of {dump.resource}, in place of any with the same names" for dump in self._dumps),
        ]
        if with_mail:
            self._check_storage(backup, manifest)
            self._warnings += warnings_about(backup, manifest)
            if manifest.stack:
                steps.append(Step("Pulling the images", self._pull_images))
            steps.append(Step("Restoring the mail", self._restore_mail))
            where = lists.some_of([str(place) for place in manifest.storage], PLACES_SHOWN)
            mounting = "" if manifest.is_plain else ", and mount the mail folders from there"
            actions.append(f"unpack the mail to {where}{mounting}")
            if manifest.local_services:
                actions.append(f"replace the data of {', '.join(manifest.local_services)}")
            if manifest.stack:
                actions.append("pull the images that the containers had, and create and start the containers")
                steps.append(Step("Starting the containers", self._start_containers))
        steps.append(Step("Removing the unpacked secrets", self._keep_public_files))
        if with_mail:
            steps.append(Step("Preparing the configuration", self._prepare_next_commands))
        return Plan(
            steps=steps,
            heading=f"Restoring {describe_backup(backup, manifest)}:",
            actions=actions,
            warnings=list(self._warnings),
            question="Make this machine a mail server of that cluster?",
        )

    def _check_storage(self, backup: Backup, manifest: Manifest) -> None:
        if manifest.is_plain:
            bare_single.choose_disks(self._journal)
            bare_single.require_no_mail(self.machine, self._journal)
        mounts = [Path(mount) for mount in self._journal.mounts or manifest.mounts]
        for mount in () if manifest.is_plain else mounts:
            _require_empty_disk(self.machine, mount, mounts)
        size, files = self._repository.totals(backup)
        left_over = sum(storage.used_bytes(mount / WORK) for mount in mounts)
        whole_backup.require_room(mounts, size, files, left_over)

    def _unpack_machine(self) -> None:
        manifest = self._journal.manifest
        paths = [*map(Path, manifest.files), manifest.dumps_folder(), node_files.configuration_in_backup(manifest)]
        unpacked = self.resources.enter_context(
            node_files.unpacked_for_now(self._repository, self._guard, self._journal.backup, paths, whole_backup.FILES)
        )
        self._unpacked = unpacked.root
        self._problems += [f"{path} is damaged in the backup, and is lost" for path in unpacked.lost]
        self._old_machine = OldMachine(unpacked.root, manifest)
        configuration = unpacked.root / node_files.configuration_in_backup(manifest).relative_to("/")
        if configuration.exists():
            self._spec = parse_cluster(configuration.read_text(), f"{FOLDER}/{CONFIGURATION} in the backup")
        else:
            self._warn("The cluster's configuration is lost. Set up the cluster again, beginning with hamailctl init.")
        self._public_files_folder.mkdir(0o700, exist_ok=True)
        for dump in list(self._dumps):
            if damage := restored_databases.damage_of(dump, manifest.dumps_folder(unpacked.root)):
                self._problems.append(damage)
                self._dumps.remove(dump)
            else:
                kept = self._public_files_folder / node_files.REPLACED / dump.file
                live_databases.dump(dump.kind, dump.parameters, kept, self.console.progress)

    def _restore_machine(self) -> None:
        service_control.stop_mail(self.machine)
        units = bare_single.boot_units(self._journal.manifest)
        if self._journal.is_plain and units:  # A reboot must not start mail on a half-restored machine.
            self.machine.systemd.disable(*units)
        self._old_machine.create_accounts(self.machine)
        for path in self._old_machine.install_settings(self.machine, self._public_files_folder / node_files.REPLACED):
            self._warn(f"The backup lacks {path}.")
        for dump in self._dumps:
            databases.load(dump, self._journal.manifest.dumps_folder(self._unpacked), self.console.progress)
        if self._journal.is_plain:
            replaced = self._public_files_folder / node_files.REPLACED
            manifest = self._journal.manifest
            self._problems += bare_single.install_services(self.machine, self._old_machine, manifest, replaced)
        self._install_secret()

    def _install_secret(self) -> None:
        """Store the given secret as that of the group's only repository, or warn of the secrets that are missing.

        A backup holds no repository's secret. With several repositories, it is unknown which one the given secret
        belongs to.
        """
        group = self._spec.groups.get(self._journal.manifest.group) if self._spec else None
        resources = GroupParts(group).backups if group else []
        missing = [secret_file(resource.name) for resource in resources if not secret_file(resource.name).exists()]
        if len(resources) == 1 and missing:
            secret_files.write(missing[0], read_secret(self._secret))
        elif missing:
            self._warn(f"Before the last step, copy each repository's secret to: {', '.join(map(str, missing))}")

    def _warn(self, warning: str) -> None:
        self._warnings.append(warning)
        self.console.warn(warning)

    def _pull_images(self) -> None:
        """Start Docker with the old machine's settings. A missing image then shows before the long unpacking."""
        manifest = self._journal.manifest
        assert manifest.stack is not None
        StorageSwap(self._journal).make_folders()
        service_control.stop_mail(self.machine, is_stack=True)
        if not manifest.is_plain:
            self._old_machine.mount_mail_folders(self.machine)
            links = self._old_machine.folders.links.values()
            restored_stack.make_linked_folders(manifest, (link.target for link in links))
        self.machine.systemd.start(engine.SERVICE)
        self._warnings += blueprint.fetch_images(manifest.stack.blueprint.images, self.console.progress)

    def _start_containers(self) -> None:
        manifest = self._journal.manifest
        restored_stack.start_containers(manifest, self.console.progress)
        if self._spec:
            restored_stack.wait_for_accounts(self._store(), manifest, self.console.progress)

    def _restore_mail(self) -> None:
        swap = StorageSwap(self._journal)
        instances = self._old_machine.postfix_instances()
        swap.make_folders()
        # The mark keeps mail down if the administrator goes on with `init` although this command was interrupted.
        holds.write_mark(swap.mounts[0], work_on_group(RESTORE, self._journal.manifest.group))
        swap.unpack(self._repository, self._guard)
        self._tell_far_copy()
        swap.save(unpacked=True)
        swap.swap()
        service_data.stop_on_bare_machine(self.machine, self._journal.manifest)
        service_data.restore(swap)
        self._problems += service_data.start_on_bare_machine(self.machine, self._journal.manifest)
        mending.mend(swap, self.console.progress)
        self._journal = swap.journal
        if not self._journal.is_plain:
            self._old_machine.mount_mail_folders(self.machine)
        for folder in instances:
            self.machine.run_checked(*postfix_commands.check(folder))  # This creates the folders of the queue.
        if self._journal.queue:
            swap.hold_queued_mail(self.machine, instances)
        for mount in swap.mounts:
            # After an error, Dovecot's agent tries again.
            uid_raise.raise_uids(str(mount), self.console.progress)
        storage.remove_unpacked(swap.mounts)
        storage.remove_journal(swap.mounts[0])
        swap.flush()
        holds.remove_mark(swap.mounts[0])

    def _store(self) -> Store:
        manifest = self._journal.manifest
        unknown = GroupSpec(name=manifest.group, nodes=(), resources=())
        group = self._spec.groups[manifest.group] if self._spec else unknown
        return Store(cluster=manifest.cluster, group=group, mounts=tuple(StorageSwap(self._journal).mounts), source="")

    def _tell_far_copy(self) -> None:
        store = self._store()
        far_copy.note_restore(store, exact=self._request.exact)
        self._warnings += far_copy.warn_of_replaced_settings(store.group)
        self._warnings += far_copy.advice_after_restore(store)

    def _keep_public_files(self) -> None:
        node_files.keep_public_files(self._unpacked, self._journal.manifest, self._public_files_folder)

    def _prepare_next_commands(self) -> None:
        spec = self._spec
        if spec is None:
            return
        manifest = self._journal.manifest
        file = self._public_files_folder / CONFIGURATION
        apply_command = shell_words("hamailctl", "config", "apply", str(file))
        if manifest.is_plain:
            self._commands = [*new_cluster.single_commands(spec, bare_single.boot_units(manifest)), apply_command]
            if self._journal.mounts != manifest.mounts:
                disks = ", ".join(self._journal.mounts)
                self._warn(f"The mail's disks are now {disks}. Correct the hamail:filesystem resources in {file}.")
            return
        source = file.read_text()
        old_disk, new_disk = new_cluster.old_and_new_disk(self.machine, spec.groups[manifest.group], manifest.mounts[0])
        if not old_disk.device.startswith("/dev/drbd"):
            file.write_text(source.replace(f'"{old_disk.device}"', f'"{new_disk.device}"'))
        init_command = new_cluster.init_command(spec, manifest.group, new_disk, self._old_machine.tunnel)
        self._commands = [init_command, apply_command]

    def planned(self) -> RestoreAllDocument:
        return RestoreAllDocument(result="planned", backup=self._journal.backup, warnings=self._warnings)

    def result(self) -> RestoreAllDocument:
        return RestoreAllDocument(
            backup=self._journal.backup,
            databases=[dump.resource for dump in self._dumps],
            unpacked=str(self._public_files_folder),
            exact=self._request.exact,
            lost=[loss.mail for loss in self._journal.losses or ()],
            problems=[*self._problems, *self._journal.problems],
            warnings=[*self._warnings, *self._journal.advice],
            commands=self._commands,
            is_single=self._journal.is_plain,
        )


def _choose(repository: Repository, request: RestoreRequest) -> Choice:
    """Choose the backup to restore, and raise SetupError if it is unclear which group is meant.

    A repository may be shared, and nothing on this machine shows which cluster it belongs to.
    """
    good_backups = (backup for backup in repository.backups("", request.group) if backup.is_usable)
    newest = {(backup.cluster, backup.group): backup for backup in good_backups}
    if len(newest) > 1 and not request.name:
        listed = tuple(
            f"{backup.id[:ID_CHARACTERS]}: {backup.group} of {backup.cluster}, from {format_time(backup.at_ms)}"
            for backup in newest.values()
        )
        raise SetupError("the repository has backups of several groups", "Choose with --group or --backup", listed)
    choice = choose_backup(repository, "", request)
    if choice.manifest.users or any(package.startswith("dovecot") for package in choice.manifest.packages):
        require_mailboxes(choice, request)
    return choice


def _require_packages(manifest: Manifest) -> None:
    installed = installed_packages()
    missing = tuple(name for name in manifest.packages if name not in installed)
    if installed and missing:
        hint = f"First run: DEBIAN_FRONTEND=noninteractive apt install {shell_words(*missing)}"
        raise SetupError("this machine lacks packages that the old server had; nothing was changed", hint, missing)


def _require_empty_disk(machine: Machine, mount: Path, all_mounts: list[Path]) -> None:
    if str(mount.resolve()) not in machine.mounts():
        hint = f"Make a file system on the new mail disk, and then: mount --mkdir DEVICE {shell_words(mount)}"
        raise SetupError(f"no disk is mounted at {mount}", f"{hint}\nOn the second server, add --without-mail")
    inner_mounts = {other.name for other in all_mounts if other.parent == mount}
    has_files = bool(set(non_system_file_names(mount)) - inner_mounts)
    is_from_earlier_run = (mount / WORK).exists()
    has_served_mail = bool(describe_claim(mount))
    if has_served_mail or (has_files and not is_from_earlier_run):
        hint = "Is it the right disk? If the mail has survived on it, add --without-mail"
        raise SetupError(f"{mount} is not empty; nothing was changed", hint)
