"""Plans and applies the changes that Postfix and Dovecot need for failover. The plan can be reviewed as a diff.

The effective settings come from `postconf` and `doveconf`. These programs also test the changed files before anything
is proposed.
"""

import difflib
import ipaddress
import os
import re
import shutil
import time
from collections.abc import Collection, Container, Iterator
from datetime import datetime
from pathlib import Path

from msgspec import Struct

from hamail import registry
from hamail.core.wording import render_remedy, render_statement
from hamail.services import dovecot_commands
from hamail.services.base.config_proposal import ConfigProposal, read_latin1
from hamail.services.base.setup_host import Machine
from hamail.services.dovecot import facts as dovecot_facts
from hamail.services.dovecot import folder_discovery, stray_mail
from hamail.services.dovecot import setup as dovecot_setup
from hamail.services.dovecot.mailbox_paths import UserListing
from hamail.services.dovecot.settings import ConfigBlock
from hamail.services.postfix import commands as postfix_commands
from hamail.services.postfix import facts as postfix_facts
from hamail.services.postfix import setup as postfix_setup
from hamail.services.postfix.settings import CONFIG, PostfixInstance
from hamail.system import safe_walk
from hamail.system.disk import Owner, RealDisk, write_atomically
from hamail.system.errors import SetupError
from hamail.system.host import Host, is_below
from hamail.system.patience import stretched_s
from hamail.system.programs import ProgramError
from hamail.system.systemd import systemctl
from hamail.system.text.shell import shell_words

UNITS = (postfix_commands.UNIT, postfix_commands.MAIN_INSTANCE_UNIT, *registry.BY_NAME["dovecot"].units)
# The folder for backups of changed files. It is outside the configuration folders, because all files in those folders
# are read and compared between the nodes.
BACKUP_FOLDER = "/var/backups/hamail"
FILTER_START_S = 10.0  # How long to wait for mail filters to listen.
CONFIG_MIN_AGE_S = 2  # Every Postfix program delays its start until main.cf has been unchanged for this many seconds.


class FileChange(Struct, frozen=True, kw_only=True):
    """The old and new text of one file, with one character per byte (Latin-1) whatever the file's encoding is."""

    path: Path
    old: str
    new: str

    def diff(self) -> str:
        lines = difflib.unified_diff(
            self.old.encode("latin-1").decode(errors="replace").splitlines(keepends=True),
            self.new.encode("latin-1").decode(errors="replace").splitlines(keepends=True),
            fromfile=str(self.path),
            tofile=f"{self.path} (proposed)",
        )
        return "".join(line if line.endswith("\n") else f"{line}\n\\ No newline at end of file\n" for line in lines)


class FolderMove(Struct, frozen=True, kw_only=True):
    """A folder with mail data (`path`), and its destination on the storage (`target`).

    If `path` equals `target`, the folder is already configured on the storage and only has to exist. If `link` is True,
    `path` shows `target` afterwards, usually by a bind mount. `link` is False for a Postfix queue, whose setting is
    changed instead. `uid`, `gid` and `mode` are used only if the folder has to be created.
    """

    path: str
    target: str
    what: str
    link: bool = True
    uid: int = 0
    gid: int = 0
    mode: int = 0o755
    # True for a folder of Docker or its containers. Its links and owners have a meaning only inside them.
    of_containers: bool = False

    def is_overruled_by(self, links: Collection[str]) -> bool:
        """True if the first server has already decided about this folder, about one in it, or about one above it."""
        return self.link and any(is_below(self.path, link) or is_below(link, self.path) for link in links)


class MailPlan(Struct, frozen=True, kw_only=True):
    """All planned changes to the mail setup. `reasons` explains them. `by_hand` lists the administrator's tasks."""

    changes: tuple[FileChange, ...] = ()
    disable: tuple[str, ...] = ()  # The systemd units that must no longer start at boot.
    reasons: tuple[str, ...] = ()
    by_hand: tuple[str, ...] = ()
    folders: tuple[FolderMove, ...] = ()
    instances: tuple[str, ...] = ()  # The configuration folders of additional Postfix instances.
    # The systemd units to restart because their settings change, such as mail filters outside the resource group.
    restart: tuple[str, ...] = ()
    blockers: tuple[str, ...] = ()  # The problems that forbid applying the plan, each with its remedy.
    linked: dict[str, str] = {}  # The mail folders that already lead to the storage, each with its place there.
    containers: tuple[str, ...] = ()  # A line for each container that moves, with its mounts.

    @property
    def is_empty(self) -> bool:
        return not (self.changes or self.disable or any(folder.link for folder in self.folders))


class MailPlanner:
    """Plans the changes to the mail configuration.

    `vips` are the floating addresses with their prefix lengths. `users_to_come` is True if the user database has not
    been copied to this machine yet.
    """

    def __init__(
        self,
        machine: Machine,
        mount: str,
        vips: tuple[str, ...],
        users_to_come: bool = False,
        other_instances: tuple[str, ...] = (),
    ) -> None:
        self._other_instances = other_instances
        self._users_to_come = users_to_come
        self._machine = machine
        self._mount = mount.rstrip("/")
        self._vips = [ipaddress.ip_interface(vip) for vip in vips]
        self._users: UserListing | None = None
        self._linked: dict[str, str] = {}

    def plan(self) -> MailPlan:
        """Return the plan without applying it. Raises SetupError if a program cannot read its configuration."""
        if not self._mount.isascii():
            self._require_plain_mount()
        self._users = None
        proposal = self._new_proposal()
        plan = self._build_plan(proposal, self._read_postfix_instances(proposal))
        if plan.changes:
            self._require_plain_mount()
        return plan

    def _require_plain_mount(self) -> None:
        """Raise SetupError if the mount point's path has special characters that Postfix or Dovecot would misread."""
        if special := re.search(r"[^A-Za-z0-9/._+@-]", self._mount):
            raise SetupError(
                f"{self._mount} cannot be written into the mail settings, because it contains {special[0]!r}",
                "Choose a mount point made of ASCII letters, digits and . _ + @ -, such as /srv/mail",
            )

    def verify(self, decided: Collection[str] = (), running: Collection[str] | None = None) -> list[str]:
        """Return a message for each change that is still not in effect after the plan was applied.

        `decided` has the links of the first server. They overrule this machine's own idea of the same folders.
        If the units of the `running` filters are given, no other has to listen. It may run only on the active node.
        """
        proposal = self._new_proposal()
        instances = self._read_postfix_instances(proposal)
        plan = self._build_plan(proposal, instances)

        def silent_filters() -> list[postfix_setup.KnownFilter]:
            filters = postfix_setup.filters_not_listening(proposal, instances)
            return [
                mail_filter for mail_filter in filters if running is None or f"{mail_filter.unit}.service" in running
            ]

        end = time.monotonic() + stretched_s(FILTER_START_S)
        while (silent := silent_filters()) and time.monotonic() < end:
            # Wait and check again, because systemd reports some mail filters as started before they listen.
            time.sleep(0.1)
        outside = [folder for folder in plan.folders if folder.link and not folder.is_overruled_by(decided)]
        return [
            *(f"not in effect: {reason}" for reason in plan.reasons),
            *(f"{folder.path} ({folder.what}) is not on the storage" for folder in outside),
            *(
                f"{mail_filter.unit} does not listen on 127.0.0.1:{mail_filter.port}: "
                f"systemctl status {shell_words(mail_filter.unit)}"
                for mail_filter in silent
            ),
            *plan.blockers,
        ]

    def _new_proposal(self) -> ConfigProposal:
        return ConfigProposal(
            Host(self._machine.root, self._run_program), self._mount, self._vips, self._other_instances
        )

    def _run_program(self, *words: str, codes: Container[int] = (0,)) -> str:
        done = self._machine.run(words)
        if done.code not in codes:
            raise ProgramError(" ".join(done.stderr.split())[-300:] or f"{words[0]} exited with {done.code}")
        return done.stdout

    def _read_postfix_instances(self, proposal: ConfigProposal) -> list[PostfixInstance]:
        if not self._machine.has_program(postfix_commands.POSTCONF):
            proposal.remarks.append("Postfix is not installed: apt install postfix")
            return []
        try:
            return postfix_facts.read_instances(proposal.host)
        except ProgramError as error:
            raise SetupError(f"Postfix cannot read its configuration: {error}", "postfix check") from error

    def _read_dovecot_config(self, proposal: ConfigProposal) -> ConfigBlock | None:
        if not self._machine.has_program(dovecot_commands.DOVECONF):
            proposal.remarks.append("Dovecot is not installed: apt install dovecot-imapd dovecot-lmtpd")
            return None
        try:
            return dovecot_facts.read_config(proposal.host)
        except ProgramError as error:
            raise SetupError(f"Dovecot cannot read its configuration: {error}", "doveconf -n") from error

    def _build_plan(self, proposal: ConfigProposal, instances: list[PostfixInstance]) -> MailPlan:
        config = self._read_dovecot_config(proposal)
        self._linked = {}
        try:
            postfix_setup.plan_changes(
                proposal, instances, dovecot_facts.absolute_socket_paths(config) if config else []
            )
            if config:
                # The name must be the same on both servers, but without a floating address myhostname may differ.
                name = instances[0].value("myhostname") if instances else "mail"
                common = ".".join(["mail", *name.split(".")[1:]])
                dovecot_setup.plan_changes(proposal, config, name if self._vips else common)
            folders = (*self._mailbox_moves(proposal, config, instances), *_queue_moves(proposal, instances))
        except ProgramError as error:
            raise SetupError(
                f"the changed mail settings would not be accepted: {error}",
                "Change them by hand; see /usr/share/doc/hamail/docs/07-what-moves.md",
            ) from error
        further = (unit for instance in instances[1:] for unit in postfix_facts.unit_names(instance.folder))
        disable = tuple(unit for unit in (*UNITS, *further) if self._starts_at_boot(unit))
        if disable:
            proposal.reasons.append(f"{' and '.join(disable)}: started by hamail, no longer at boot")
        changed = [path for path in proposal.old if proposal.old[path] != proposal.new[path]]
        return MailPlan(
            changes=tuple(FileChange(path=path, old=proposal.old[path], new=proposal.new[path]) for path in changed),
            disable=disable,
            reasons=tuple(dict.fromkeys(proposal.reasons)),
            by_hand=tuple(dict.fromkeys(proposal.remarks)),
            folders=folders,
            instances=tuple(instance.folder for instance in instances[1:]),
            restart=tuple(dict.fromkeys(proposal.restart)),
            blockers=tuple(dict.fromkeys(proposal.blockers)),
            linked=self._linked,
        )

    def _starts_at_boot(self, unit: str) -> bool:
        """True if the systemd unit is enabled to start at boot.

        The state "enabled-runtime" does not count. On Debian 12 it only means that a generator has tied the unit to
        postfix.service.
        """
        done = self._machine.run(systemctl.command("is-enabled", unit))
        return done.code == 0 and done.stdout.strip() not in (
            "enabled-runtime",
            "static",
            "indirect",
            "generated",
        )

    def _mailbox_moves(
        self, proposal: ConfigProposal, config: ConfigBlock | None, instances: list[PostfixInstance]
    ) -> Iterator[FolderMove]:
        host = proposal.host

        def users() -> UserListing:
            # Do not list users before their database has been copied here. Dovecot would wait a minute for the tables.
            if self._users_to_come:
                return UserListing(problem="the database has not been copied yet")
            self._users = self._users or dovecot_setup.list_users(host, config or ConfigBlock())
            return self._users

        discovered = folder_discovery.find_mail_folders(host, [host.real_path(self._mount)], config, instances, users)
        unknown = None if self._users_to_come else discovered.unknown
        proposal.blockers += [
            f"{render_statement(why)}. {render_remedy(why)}" for why in (*discovered.obstacles, unknown) if why
        ]
        if not (discovered.listed or unknown or self._users_to_come):
            proposal.remarks.append(
                "`doveadm user '*'` cannot list all users, so the mail folders were taken from Dovecot's settings. "
                "Check that no user has mail elsewhere"
            )
        if discovered.local_state:
            proposal.remarks.append(stray_mail.local_state_problem(discovered.local_state, self._mount))
        if rules := folder_discovery.personal_rule_files(host, discovered.people, [host.real_path(self._mount)]):
            proposal.remarks.append(
                f"homes stay on each server: copy {', '.join(rules[:3])}{' and the like' if rules[3:] else ''} "
                "to the other one (`hamailctl doctor` compares them)"
            )
        for folder in discovered.folders:
            is_stored = proposal.is_on_storage(folder.real)
            if not is_stored and self._is_mounted_from_storage(host, folder.real):
                self._linked[folder.real] = self._mount + folder.real
            elif not is_stored or is_below(folder.path, self._mount):
                yield FolderMove(
                    path=folder.real,
                    target=folder.real if is_stored else self._mount + folder.real,
                    what=folder.what,
                    link=not is_stored,
                    uid=folder.owner.uid,
                    gid=folder.owner.gid,
                    # If this folder is the mount point itself, use mode 0755, so that Postfix can reach its queue
                    # there.
                    mode=0o755 if folder.real == self._mount else folder.mode,
                )
            elif host.path(folder.path).is_symlink():
                self._linked[folder.path] = folder.real

    def _is_mounted_from_storage(self, host: Host, folder: str) -> bool:
        """True if /etc/fstab mounts the folder from its place on the storage, as it does after `dissolve`."""
        status = host.status(folder)
        stored = host.status(self._mount + folder)
        return status is not None and stored is not None and os.path.samestat(status, stored)


def _queue_moves(proposal: ConfigProposal, instances: list[PostfixInstance]) -> Iterator[FolderMove]:
    for instance in instances:
        path = proposal.host.real_path(instance.queue)
        what = "the queue" if instance.folder == CONFIG else f"the queue of {instance.name}"
        yield FolderMove(path=path, target=proposal.queues.get(instance.queue, path), what=what, link=False)


class PlanApplier:
    """Applies a MailPlan, and keeps a backup of each changed file for a rollback."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.backups: list[tuple[Path, Path]] = []  # Each pair is a changed file and its backup.
        self._created: list[Path] = []

    def apply(self, plan: MailPlan, now: datetime) -> None:
        """Write the files and disable the units. Raises SetupError, in which case nothing has changed."""
        stamp = now.strftime("%Y%m%d-%H%M%S")
        for change in plan.changes:
            present_text = read_latin1(change.path) if change.old or change.path.exists() else ""
            if present_text != change.old:
                raise SetupError(
                    f"{change.path} was changed by something else in the meantime", "Run the command again"
                )
        try:
            for change in plan.changes:
                if not change.path.exists():
                    self._create(change)
                    continue
                copy = self._machine.path(BACKUP_FOLDER) / stamp / change.path.relative_to(self._machine.root)
                copy.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                shutil.copy2(change.path, copy)
                status = change.path.stat()
                os.chown(copy, status.st_uid, status.st_gid)
                self.backups.append((change.path, copy))
                content = change.new.encode("latin-1")
                owner = Owner(status.st_uid, status.st_gid)
                write_atomically(RealDisk(), change.path, content, mode=status.st_mode & 0o7777, owner=owner)
                os.utime(change.path, (time.time() - CONFIG_MIN_AGE_S,) * 2)
        except OSError as error:
            self.roll_back()
            raise SetupError(f"{error.filename}: cannot be changed: {error.strerror}") from error
        for unit in plan.disable:
            self._machine.systemd.disable(unit, check=False)
        if any(change.path.parent.name.endswith(".service.d") for change in plan.changes):
            self._machine.systemd.reload_unit_files(check=False)

    def _create(self, change: FileChange) -> None:
        safe_walk.make_folder(change.path.parent)
        write_atomically(RealDisk(), change.path, change.new.encode("latin-1"), mode=0o644)
        self._created.append(change.path)

    def roll_back(self) -> None:
        for path in self._created:
            path.unlink()
        self._created = []
        for path, copy in self.backups:
            status = copy.stat()
            shutil.move(copy, path)
            os.chown(path, status.st_uid, status.st_gid)
        self.backups = []
