"""`hamailctl restore --all --secret FILE` makes a bare machine the mail server that `init` or `join` expects."""

import shlex
import shutil
import time
from pathlib import Path

from hamail.admin.backup import bare_machine, databases, restore_all
from hamail.admin.backup.bare_machine import OldMachine
from hamail.admin.backup.manifest import CONFIGURATION, FOLDER, TREE, Manifest
from hamail.admin.backup.repository import ID_CHARACTERS, Backup, Repository, read_secret
from hamail.admin.backup.restore_all import Journal, Restore, RoomGuard
from hamail.admin.mail_store.packages import installed_packages
from hamail.admin.mail_store.store import Progress
from hamail.admin.setup.migration import service_control
from hamail.admin.setup.node_provisioning import FileLayout, require_not_set_up
from hamail.cli.app import App
from hamail.cli.backup_options import progress_line
from hamail.cli.commands.restore_all import Options, RestoreAllDocument, confirm_plan, describe_backup, warnings_about
from hamail.cli.root_command_helpers import running_as_root
from hamail.cli.views.text_formatting import format_local_time
from hamail.config.cluster import parse_cluster
from hamail.services.base.setup_host import Machine
from hamail.services.filesystem import restore_detection
from hamail.services.filesystem.setup import describe_claim, non_system_file_names
from hamail.system import safe_walk
from hamail.system.errors import SetupError


def run(app: App, options: Options) -> None:
    assert options.secret
    with running_as_root(app, "restore --all"), progress_line(app) as progress:
        restore = BareRestore(options, options.secret, progress)
        backup = restore.backup
        manifest = restore.manifest
        plan = [
            "stop Postfix and Dovecot, which hamail starts later",
            "create the accounts that own mail, and replace the settings and keys of the mail services",
            *(f"load the databases of {dump.resource}, in place of any with the same names" for dump in restore.dumps),
        ]
        if not options.without_mail:
            plan.append(f"unpack the mail to {', '.join(manifest.mounts)}, and link the mail folders to it")
        warnings = [] if options.without_mail else warnings_about(backup, manifest)
        progress("")
        app.print(f"Restoring {describe_backup(backup, manifest)}:", "bold")
        confirm_plan(app, options, backup, plan, warnings, "Make this machine a mail server of that cluster?")
        lacking = [f"The backup lacks {path}." for path in restore.restore_machine()]
        commands = [] if options.without_mail else restore.restore_mail()
    document = RestoreAllDocument(
        backup=backup,
        databases=[dump.resource for dump in restore.dumps],
        unpacked=str(restore.root),
        warnings=warnings + lacking,
        commands=commands,
    )
    app.print_json(document, "restore-all")
    app.warn(lacking)
    _print_next_steps(app, document, options.secret)


class BareRestore:
    """Creating it checks everything and changes nothing. Its steps can be repeated, so it needs no journal on disk."""

    def __init__(self, options: Options, secret: Path, progress: Progress) -> None:
        self._machine = service_control.machine_with_long_timeouts()
        self._guard = RoomGuard(progress)
        require_not_set_up(FileLayout(), self._machine)
        self._repository = Repository(read_secret(secret), self._guard)
        self._progress = progress
        self.backup = _choose(self._repository, options)
        self.manifest = manifest = self._repository.manifest(self.backup)
        _require_packages(manifest)
        self.dumps = [dump for dump in manifest.dumps if dump.place == "node" or not options.without_mail]
        if not options.without_mail:
            _require_empty_storage(self._machine, manifest)
            left = sum(restore_all.used_bytes(Path(mount, restore_all.WORK)) for mount in manifest.mounts)
            restore_all.require_room([*map(Path, manifest.mounts)], *self._repository.totals(self.backup), left)
        self._journal = Journal(
            backup=self.backup,
            manifest=manifest,
            repository="",
            stamp=time.strftime("%Y%m%d-%H%M%S"),
            queue=options.queue,
            untouched=[str(folder) for folder in restore_all.queue_folders(map(Path, manifest.queues))],
        )
        self.root = restore_all.FILES / self._journal.stamp

    def restore_machine(self) -> list[str]:
        """Restore accounts, settings and databases. Return the files of the mail services that the backup lacks."""
        restore_all.unpack_files(self._repository, self._guard, self._journal, everything=True)
        self._old = OldMachine(self.root, self.manifest)
        saved = restore_all.dumps_in(self.root, self.manifest)
        shutil.copy(saved.parent / CONFIGURATION, self.root / CONFIGURATION)
        for dump in self.dumps:
            databases.verify(dump, saved)
            databases.dump(dump.kind, dump.parameters, self.root / "replaced" / dump.file, self._progress)
        self._progress("Restoring accounts and settings")
        service_control.stop_mail(self._machine)
        self._old.create_accounts(self._machine)
        lacking = self._old.install_settings(self._machine)
        for dump in self.dumps:
            databases.load(dump, saved, self._progress)
        return lacking

    def restore_mail(self) -> list[str]:
        """Return the commands that make this machine the first node of the old cluster."""
        restore = Restore(self._journal)
        instances = self._old.postfix_instances()
        restore.make_folders()
        restore.unpack(self._repository, self._guard)
        for mount in restore.mounts:
            with safe_walk.open_folder(restore.unpacked(mount) / TREE) as tree, safe_walk.open_folder(mount) as top:
                safe_walk.copy_attributes(tree, top)
        restore.make_queues()
        restore.swap(())
        self._old.make_links(self._machine)
        for folder in instances:
            self._machine.run_checked("postfix", "-c", folder, "check")  # This creates the folders of the queue.
        if self._journal.queue:
            restore.hold_queued_mail(instances)
        for mount in restore.mounts:
            restore_detection.raise_uids(str(mount), self._progress)  # After an error, Dovecot's agent tries again.
        restore.clean_up()
        return _next_commands(self._machine, self.root / CONFIGURATION, self.manifest)


def _choose(repository: Repository, options: Options) -> Backup:
    """A repository may be shared, and nothing on this machine shows which cluster it belongs to."""
    newest = {(one.cluster, one.group): one for one in repository.backups("", options.group) if one.good}
    if len(newest) > 1 and not options.name:
        listed = (
            f"{one.id[:ID_CHARACTERS]}: {one.group} of {one.cluster}, from {format_local_time(one.at_ms)}"
            for one in newest.values()
        )
        raise SetupError("the repository has backups of several groups", "Choose with --group or --backup", (*listed,))
    return repository.choose("", options.group, options.at_ms, options.name)


def _require_packages(manifest: Manifest) -> None:
    installed = installed_packages()
    if missing := [name for name in manifest.packages if installed and name not in installed]:
        hint = f"First run: DEBIAN_FRONTEND=noninteractive apt install {shlex.join(missing)}"
        raise SetupError("this machine lacks packages that the old server had; nothing was changed", hint, (*missing,))


def _require_empty_storage(machine: Machine, manifest: Manifest) -> None:
    for mount in map(Path, manifest.mounts):
        if str(mount.resolve()) not in machine.mounts():
            hint = f"Make a file system on the new mail disk, and then: mount --mkdir DEVICE {shlex.quote(str(mount))}"
            raise SetupError(f"no disk is mounted at {mount}", f"{hint}\nOn the second server, add --without-mail")
        inner = {Path(other).name for other in manifest.mounts if Path(other).parent == mount}
        # WORK shows that an earlier run of this command has filled the disk. A claim shows that it has served since.
        is_filled = set(non_system_file_names(mount)) - inner and not (mount / restore_all.WORK).exists()
        if is_filled or describe_claim(mount):
            hint = "Is it the right disk? If the mail has survived on it, add --without-mail"
            raise SetupError(f"{mount} is not empty; nothing was changed", hint)


def _next_commands(machine: Machine, file: Path, manifest: Manifest) -> list[str]:
    source = file.read_text()
    spec = parse_cluster(source, f"{FOLDER}/{CONFIGURATION} in the backup")
    old, new = bare_machine.old_and_new_disk(machine, spec.groups[manifest.group], manifest.mounts[0])
    if not old.device.startswith("/dev/drbd"):
        file.write_text(source.replace(f'"{old.device}"', f'"{new.device}"'))
    return [
        bare_machine.init_command(spec, manifest.group, new),
        shlex.join(["hamailctl", "config", "apply", str(file)]),
    ]


def _print_next_steps(app: App, document: RestoreAllDocument, secret: Path) -> None:
    app.print(f"This machine is restored. The old /etc and other files are in {document.unpacked}.", "bold green")
    if not document.commands:
        app.print("It is ready for hamailctl init or join.")
        return
    second = ["hamailctl", "restore", "--all", "--secret", str(secret), "--backup", document.backup.id[:ID_CHARACTERS]]
    steps = (
        ("Prepare the second server:", shlex.join([*second, "--without-mail"])),
        ("Here, correct any address that has changed, run this, and join the other two:", document.commands[0]),
        ("Make the same corrections in this file, and bring back fencing, backups and alerts:", document.commands[1]),
    )
    for number, (what, command) in enumerate(steps, 1):
        app.print(f"{number}. {what}", "bold")
        app.print(f"  {command}")
