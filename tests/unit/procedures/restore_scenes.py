"""`restore --all` on a pair and on a bare machine, with real files and a repository that is kept in memory."""

import hashlib
import os
from pathlib import Path
from types import SimpleNamespace

import msgspec

from hamail.admin.mail_store import databases, sql_scripts
from hamail.admin.mail_store import store as mail_store
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.state import TimedSetting
from hamail.core.model.unfinished_work import RESTORE_REASON_OF_0_3_0
from hamail.disaster_recovery.backup import whole_backup
from hamail.disaster_recovery.backup.manifest import CONFIGURATION, DUMPS, FOLDER, TREE, Dump, Manifest
from hamail.disaster_recovery.backup.repositories.catalogue import Backup
from hamail.disaster_recovery.backup.repositories.damage import Damage
from hamail.disaster_recovery.backup.repositories.readers import FileState, Totals
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.backup.repositories.restic_errors import RepositoryError
from hamail.disaster_recovery.restore.all_mail import (
    bare,
    carry_over,
    duplicates,
    new_disk,
    node_files,
    pair,
    preparation,
)
from hamail.disaster_recovery.restore.all_mail.journal import WORK, Journal
from hamail.disaster_recovery.restore.all_mail.request import RestoreRequest
from hamail.disaster_recovery.restore.all_mail.storage import StorageSwap
from hamail.disaster_recovery.set_aside import entries
from hamail.services.backup import settings as backup_settings
from hamail.services.base import flag_files
from hamail.services.dovecot import uid_raise
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.mail import losses
from hamail.services.storage_safety import restore_detection
from hamail.system import holds
from hamail.system.errors import SetupError
from hamail.system.programs import Result
from tests.unit.admin.setup.kit import Bench, layout, make_bench
from tests.unit.disaster_recovery.backup.room import CLUSTER
from tests.unit.procedures.held_cluster import HeldCluster, mail_group
from tests.unit.procedures.kit import Scene, files_in, in_another_process, kill_point

SAVED = {"anna/cur/1": b"saved for anna", "bert/cur/2": b"saved for bert"}
NEWER = {"anna/cur/3": b"newer for anna", "bert/cur/4": b"newer for bert"}
NEWER_USER = {"dave/cur/7": b"newer user", "dave/dovecot-uidvalidity": b"1"}
PRESENT = {"bert/cur/2": b"saved for bert"} | NEWER | NEWER_USER
QUEUED = {"queue/deferred/WAITING": b"acknowledged"}
SAVED_QUEUE = {"queue/deferred/SENT": b"sent since the backup"}
WRITTEN_AT = "1970-01-01T00:00:00Z"  # This is when all files have last changed.
MAIL_SERVERS = {"postfix", "dovecot"}


def write(top: Path, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(content)
        os.utime(top / name, (0, 0))


def backup(digit: str, **more) -> Backup:
    fields = {"cluster": "mail-pair", "group": "mail", "good": True, "paths": []} | more
    return Backup(id=digit * 64, at_ms=int(digit) * 1000, **fields)


def user_in(home: Path) -> User:
    space = {"mail_driver": "maildir", "mail_path": str(home), "separator": "/"}
    return User(uid=5000, gid=5000, home=str(home), paths=[str(home)], namespaces=[space])


class MemoryRepository(Repository):
    """`trees` has the mail of each backup. `choose` is the real one."""

    address = "memory"

    def __init__(self, mount: Path):
        users = {name: user_in(mount / name) for name in ("anna", "bert")}
        self.saved = Manifest(
            cluster="mail-pair", group="mail", mounts=[str(mount)], users=users, queues=[f"{mount}/queue"]
        )
        self.unreadable = []
        self.has_met_damage = False
        self.lost = []  # The names in `trees` that are damaged.
        self.configuration = CLUSTER
        self.listed = [backup("1")]
        self.trees = {"1" * 64: SAVED | SAVED_QUEUE}
        self.dump = b"saved rows"
        self.size = 1000
        self.error = None  # Reading mail, and the check of the repository, raise this.
        self._own = Path(mount, FOLDER)

    def add_dump(self, place: str) -> None:
        digest = hashlib.sha256(self.dump).hexdigest()
        self.saved.dumps.append(Dump(resource="db", agent="hamail:mariadb", file="db.sql", sha256=digest, place=place))

    def backups(self, cluster="", group=""):
        return [each for each in self.listed if cluster in ("", each.cluster) and group in ("", each.group)]

    def manifest(self, _backup):
        return self.saved

    def totals(self, _backup):
        return Totals(self.size, 0)

    def files(self, chosen, _paths):
        return {str(self._own / TREE / name): len(content) for name, content in self.trees.get(chosen.id, {}).items()}

    def file_states(self, chosen, paths):
        return {path: FileState(size, WRITTEN_AT) for path, size in self.files(chosen, paths).items()}

    def find_damage(self, _turn):
        if self.error:
            raise self.error
        return Damage(lost={each.id: [self._own / TREE / name for name in self.lost] for each in self.listed})

    def restore(self, chosen, paths, target):
        own = target / self._own.relative_to("/")
        write(own, {f"{DUMPS}/db.sql": self.dump, CONFIGURATION: self.configuration.encode()})
        if not self.configuration:
            (own / CONFIGURATION).unlink()
        if self._own not in paths:
            write(target, {"etc/hosts": b"public", "etc/shadow": b"canary"})
            (target / "etc/shadow").chmod(0o600)
            return [] if self.configuration else [self._own / CONFIGURATION]
        lost = self.find_damage(None).lost_in(chosen)
        write(own / TREE, self.trees[chosen.id])
        for name in self.lost:
            (own / TREE / name).unlink()
        return lost


class MemoryContents:
    """What `SavedContents` is for a real repository."""

    def __init__(self, repository, chosen, swap):
        self.files = {f"{swap.mounts[0]}/{name}": content for name, content in repository.trees[chosen.id].items()}

    def has_same_bytes(self, saved, file):
        return Path(f"/proc/self/fd/{file.folder}/{file.name}").read_bytes() == self.files[saved]

    def shared_with(self, other):
        return {path for path, _ in self.files.items() & other.files.items()}


class Database:
    def __init__(self, scene):
        self.rows = b"newer rows"
        self.folder = scene.mount / "db"
        self.can_dump = True
        self._scene = scene

    def script(self):
        self._scene.require_database()
        if not self.can_dump:
            raise RepositoryError("other", "the dump has failed")
        yield self.rows

    def rows_script(self):
        return self.script()

    def add_rows(self, file):
        self._scene.require_mail_stopped()
        kill_point()
        for row in file.read_bytes().split(b" + "):
            if row not in self.rows.split(b" + "):  # A real database leaves out the rows that it has already.
                self.rows += b" + " + row

    def load(self, file):
        self._scene.require_database()
        self._scene.require_mail_stopped()
        kill_point()
        self.rows = b"half loaded"
        kill_point()
        self.rows = file.read_bytes()


class RestoreScene(Scene):
    request = RestoreRequest(group="mail")

    def __init__(self, folder, patch):
        self.mount = folder / "disk"
        self.mount.mkdir()
        self.repository = MemoryRepository(self.mount)
        self.database = Database(self)
        self.free_bytes = 1 << 30
        patch.setattr(flag_files, "PERSISTENT_FOLDER", folder / "notes")
        patch.setattr(whole_backup, "FILES", folder / "files")
        patch.setattr(node_files, "IN_MEMORY", folder / "memory")
        patch.setattr(mail_store, "RUN", folder / "run")
        for measure in ("spare_bytes", "bytes_with_reserve"):
            patch.setattr(whole_backup, measure, lambda _: self.free_bytes)
        patch.setattr(sql_scripts, "server", lambda *_: self.database)
        patch.setattr(databases, "live_folders", lambda _: [])
        patch.setattr(StorageSwap, "swap", self._only_with_mail_stopped(StorageSwap.swap))
        patch.setattr(duplicates, "delete", self._only_with_mail_stopped(duplicates.delete))
        patch.setattr(preparation, "SavedContents", MemoryContents)

    def _only_with_mail_stopped(self, change):
        def checked(*arguments):
            self.require_mail_stopped()
            return change(*arguments)

        return checked

    def require_mail_stopped(self):
        assert holds.read_mark([self.mount], "mail")

    def require_database(self):
        pass

    def mail(self):
        found = files_in(self.mount, ignoring=("queue", "db"))
        return {name: content for name, content in found.items() if not name.startswith(".hamail")}

    def queue(self):
        return {f"queue/{name}": content for name, content in files_in(self.mount / "queue").items()}

    def set_aside(self):
        found = [files_in(self.mount / name, ignoring=("unpacked",)) for name in (WORK, entries.FOLDER)]
        return {content for files in found for content in files.values()}

    def secrets_left(self):
        found = files_in(whole_backup.FILES) | files_in(node_files.IN_MEMORY)
        return [name for name, content in found.items() if content == b"canary"]


class OnAPair(RestoreScene):
    """The services stop, the mail is exchanged, and the services start."""

    procedure = pair.PairRestore
    postfix = "hamail:postfix"
    more_resources = ()

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        write(self.mount, PRESENT | QUEUED)
        group = mail_group(self.mount, *self.more_resources, postfix=self.postfix)
        self.cluster = HeldCluster(folder, patch, group, self.on_start)
        self.machine = Bench(folder / "machine")
        self.machine.said[("postconf",)] = (0, f"queue_directory = {self.mount}/queue\n")
        self.machine.said[("postsuper",)] = (0, "")
        self.machine.said[("postfix",)] = (0, "")
        patch.setattr(mail_store, "trusted_path", lambda _: None)
        patch.setattr(mail_store, "join_group", lambda _: None)
        patch.setattr(mail_store, "mounted_at", lambda _: SimpleNamespace(fstype="ext4", device=0, source="disk"))
        patch.setattr(pair, "ETC", folder / "etc")
        self.disk = "ext4"
        patch.setattr(new_disk, "resolve_device", lambda device: (device, ""))
        patch.setattr(new_disk, "uuid_and_fstype", lambda _: ("", self.disk))
        patch.setattr(carry_over, "find_user", lambda *_: "a user")
        self.accounts = {}  # What Dovecot lists.
        for module in (pair, carry_over):
            patch.setattr(module, "present_users", lambda *_: self.accounts)
        patch.setattr(carry_over.CarryOver, "_carry_from", lambda _, *arguments: self.carry_from(*arguments))
        for module in (pair, preparation):
            patch.setattr(module, "open_repository", lambda *_: self.repository)

    def make(self, context):
        return self.procedure(context, self.request)

    def carry_from(self, entry, _candidate, carried, losses):
        """Do what Dovecot does: it adds one mail after the other."""
        if "dovecot" not in self.cluster.running:
            raise SetupError("Dovecot does not run")
        for name, content in files_in(entry.tree(self.mount) / carried.name).items():
            if not (self.mount / carried.name / name).exists() and not self.request.exact:
                kill_point()
                with in_another_process():
                    write(self.mount / carried.name, {name: content})
                carried.added += 1
        return losses

    @property
    def expected(self):
        return SAVED if self.request.exact else SAVED | PRESENT

    def require_mail_stopped(self):
        super().require_mail_stopped()
        self.cluster.react()
        assert not self.cluster.running & MAIL_SERVERS

    def on_start(self, service):
        if service in MAIL_SERVERS:
            self.require_whole_store()

    def require_whole_store(self):
        if self.mail().items() >= SAVED.items():
            assert restore_detection.needs_uid_raise(str(self.mount))
        else:
            assert self.mail() == PRESENT

    def snapshot(self):
        self.cluster.react()
        return files_in(self.mount), self.cluster.group, set(self.cluster.running), self.database.rows

    def after_interruption(self):
        self.cluster.react()
        if self.cluster.running & MAIL_SERVERS:
            self.require_whole_store()
            self.fetch_stranded_mail()
        if not self.cluster.running & MAIL_SERVERS or self.mail() not in (PRESENT, self.expected):
            assert self.cluster.unfinished, "status must name the work"
        self.disturb()
        self.cluster.react()

    def fetch_stranded_mail(self):
        """An error in one mailbox does not stop a restore. It names that mail, and the administrator fetches it."""
        if losses.current(self.mount):
            lacking = dict(self.expected.items() - self.mail().items())
            assert set(lacking.values()) <= self.set_aside()
            write(self.mount, lacking)

    def disturb(self):
        """The group stops and starts again, as after a reboot."""
        self.cluster.stop_group()

    def verify(self):
        assert self.cluster.is_free
        assert self.mail() == self.expected
        assert self.secrets_left() == []
        assert self.queue() == QUEUED
        assert not (self.mount / holds.RESTORE_JOURNAL).exists()
        assert not (self.mount / WORK / "unpacked").exists()
        self.verify_former_mail()

    def verify_former_mail(self):
        assert self.set_aside() >= {*NEWER.values(), PRESENT["bert/cur/2"]}


class Exact(OnAPair):
    """The newer mail and the newer user are set aside."""

    request = RestoreRequest(group="mail", exact=True)

    def verify_former_mail(self):
        assert self.set_aside() >= set(PRESENT.values())


class FinishedOnTheOtherNode(OnAPair):
    """The node loses power, and the administrator repeats the command on the other one. Pacemaker's agent is used."""

    postfix = "heartbeat:postfix"

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.repository.saved.queues.clear()

    def disturb(self):
        self.cluster.cut_power()


class Overwriting(OnAPair):
    """There is no room for both, so the present mail that the backup has too is deleted first."""

    request = RestoreRequest(group="mail", overwrite=True)

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.repository.size = 5000
        for measure in ("spare_bytes", "bytes_with_reserve"):
            patch.setattr(whole_backup, measure, lambda _: 4096 * (len(PRESENT) + 1 - len(self.mail())))


class WithADatabaseAndTheQueue(OnAPair):
    """A database on the storage is replaced too, and the backup's queued mail is put on hold."""

    request = RestoreRequest(group="mail", queue=True)
    more_resources = (ResourceSpec(name="db", agent="hamail:systemd", after=("storage",)),)

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.repository.add_dump("storage")
        self.repository.trees["1" * 64] |= {"db/table": b"saved table", "queue/deferred/WAITING": b"older"}
        write(self.mount, {"db/table": b"live table"})
        (self.mount / "queue/hold").mkdir()

    def require_database(self):
        assert "db" in self.cluster.running

    def require_whole_store(self):
        super().require_whole_store()
        assert self.database.rows == (b"newer rows" if self.mail() == PRESENT else b"saved rows + newer rows")

    def queue(self):
        found = super().queue()
        assert found.pop("queue/hold/SENT") == SAVED_QUEUE["queue/deferred/SENT"]
        return found

    def verify_former_mail(self):
        super().verify_former_mail()
        assert self.database.rows == b"saved rows + newer rows"
        assert (self.mount / "db/table").read_bytes() == b"live table"


class OnAStoppedGroup(OnAPair):
    """The storage has to be mounted first."""

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.cluster.stop_group(stopped=TimedSetting(since=1, since_ms=1), failed_on=("n1", "n2"))

    def snapshot(self):
        """A refusal may have started and stopped the group, which changes its epoch and clears its failures."""
        files, group, *rest = super().snapshot()
        return files, group.stopped, group.bans, *rest

    def after_interruption(self):
        if self.cluster.group.stopped is None:
            super().after_interruption()


def leave_as_0_3_0_would(scene: OnAPair) -> None:
    """Its restore has exchanged one of two mailboxes, and has left the group in maintenance with a sentence."""
    journal = Journal(
        backup=backup("1"),
        manifest=scene.repository.saved,
        repository="backup",
        stamp="20261201-120000",
        untouched=[f"{scene.mount}/queue"],
        unpacked=True,
    )
    stored = msgspec.to_builtins(journal)
    released = ("backup", "manifest", "repository", "stamp", "untouched", "unpacked")
    stored = {key: stored[key] for key in released}
    write(whole_backup.FILES / journal.stamp, {"etc/shadow": b"canary"})
    (whole_backup.FILES / journal.stamp / "etc/shadow").chmod(0o600)
    swap = StorageSwap(journal)
    swap.make_folders()
    write(scene.mount, {holds.RESTORE_JOURNAL: msgspec.json.encode(stored), holds.OLDER_DATA_MARK: b""})
    tree = swap.unpacked(scene.mount) / TREE
    write(tree, SAVED)
    aside = scene.mount / WORK / journal.stamp / "storage"
    aside.mkdir(parents=True)
    (scene.mount / "anna").rename(aside / "anna")
    (tree / "anna").rename(scene.mount / "anna")
    scene.repository.listed.append(backup("2"))
    scene.repository.trees["2" * 64] = SAVED
    scene.cluster.running.clear()
    scene.cluster.held |= MAIL_SERVERS
    scene.cluster.change(maintenance=TimedSetting(since=1, since_ms=1, reason=RESTORE_REASON_OF_0_3_0))


class LeftByTheLastRelease(OnAPair):
    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        leave_as_0_3_0_would(self)

    def verify(self):
        super().verify()
        assert self.cluster.group.maintenance is None


class Cancelled(OnAPair):
    """The administrator accepts the store as it is."""

    procedure = pair.CancelledRestore

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        leave_as_0_3_0_would(self)
        self._before = self.mail()

    def require_whole_store(self):
        assert self.mail() == self._before

    def after_interruption(self):
        self.disturb()

    def verify(self):
        assert self.cluster.is_free
        assert self.mail() == self._before
        assert PRESENT["anna/cur/3"] in self.set_aside()
        assert self.secrets_left() == []


class OnABareMachine(RestoreScene):
    procedure = bare.BareRestore
    request = RestoreRequest(secret=Path("/root/secret"))

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        (folder / "machine").mkdir()
        self.machine = make_bench(folder / "machine")
        self.machine.run = self._run
        self.mounted = {str(self.mount): "/dev/mapper/mail"}
        self.machine.mounts = lambda: self.mounted
        self.done = set()
        self.repository.add_dump("replicated")
        patch.setattr(bare, "FileLayout", lambda: layout(folder / "machine"))
        patch.setattr(bare, "read_secret", lambda _: {"RESTIC_PASSWORD": "given"})
        patch.setattr(backup_settings, "SECRETS", folder / "secrets")
        patch.setattr(bare, "Repository", lambda *_: self.repository)
        patch.setattr(bare, "installed_packages", lambda: {"postfix"})
        patch.setattr(bare, "OldMachine", lambda *_: self._old_machine())
        patch.setattr(bare.service_control, "stop_mail", self._noting("stop"))
        patch.setattr(uid_raise, "raise_uids", self._noting("uids", after="links"))

    def _noting(self, what, after=None, answer=None):
        def note(*_):
            assert after is None or after in self.done
            kill_point()
            self.done.add(what)
            return answer

        return note

    def _old_machine(self):
        return SimpleNamespace(
            create_accounts=self._noting("accounts", after="stop"),
            install_settings=self._noting("settings", after="accounts", answer=[]),
            mount_mail_folders=self._noting("links", after="settings"),
            postfix_instances=lambda: ["/etc/postfix"],
            tunnel=None,
        )

    def _run(self, words):
        if words[0] == "postfix":
            with in_another_process():
                (self.mount / "queue/hold").mkdir(exist_ok=True)
        return Result(words[0], 0)

    def make(self, context):
        return bare.BareRestore(context, self.request)

    def require_mail_stopped(self):
        assert "stop" in self.done

    def snapshot(self):
        return files_in(self.mount), set(self.done), self.database.rows

    def after_interruption(self):
        assert self.mail() in ({}, SAVED) or holds.read_mark([self.mount], "mail")

    def verify(self):
        assert self.mail() == SAVED
        assert self.queue() == {}
        assert self.secrets_left() == []
        assert not (self.mount / holds.RESTORE_JOURNAL).exists()
        assert (self.mount / "queue/hold").is_dir()
        assert self.done == {"stop", "accounts", "settings", "links", "uids"}
        assert self.database.rows == b"saved rows"
        assert holds.read_mark([self.mount], "mail") is None
