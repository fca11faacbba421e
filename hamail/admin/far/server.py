"""The far server's side. sshd runs this module for a session of the active node, and `takeover` calls it directly.

A far server has one of three modes. As a copy, it runs a Dovecot without protocols, which only looks up users. After a
takeover it is SERVING. While it is CLOSED, it neither takes copies nor serves, as in the last step of a merge.
"""

import fcntl
import os
import shlex
import shutil
import signal
import stat
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import get_type_hints

import msgspec
from msgspec.structs import replace

from hamail.admin import local_node
from hamail.admin.far import changes, dsync
from hamail.admin.far.link import CHUNK_BYTES, PREFIX, Plan, Standing
from hamail.admin.mail_store import databases, sql_scripts
from hamail.admin.mail_store.packages import installed_packages
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.users import User
from hamail.admin.setup.databases import Database
from hamail.admin.setup.migration import joining_server, service_control, symlinks
from hamail.admin.sync import files, peers
from hamail.admin.sync.files import Entries
from hamail.admin.sync.server import BACKUPS, Request, Server
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.jobs import FarFacts
from hamail.core.model.state import ClusterState, ConfigRevision
from hamail.services.base.listen_addresses import split_listener
from hamail.services.dovecot import mailbox_paths, uid_reuse_guard
from hamail.services.dovecot import settings as dovecot
from hamail.services.dovecot.stale_locks import StaleLockSearch
from hamail.services.far.agent import FAR_PLAN as PLAN
from hamail.services.mail.setup import FolderMove
from hamail.services.postfix import settings as postfix
from hamail.services.postfix.diagnose import queue_files
from hamail.services.postfix.units_and_chroot import unit_for
from hamail.system import processes, programs, safe_walk
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError, SetupError
from hamail.system.install_record import HOME

STATE = PLAN.parent
SERVING = STATE / "serving"
CLOSED = STATE / "closed"
SESSIONS = STATE / "sessions"
# This file is in each mount point, so it is missing if the store is emptied or unmounted.
STANDING = ".hamail-far.json"
USUAL_PLACES = ("/var/mail", "/var/vmail", "/home")
DRAIN_S = 30
# sshd runs this for each user, so it must start quickly. It opens SESSIONS first, so that a takeover finds every sync.
GATE = """verb=${{SSH_ORIGINAL_COMMAND%% *}} user=${{SSH_ORIGINAL_COMMAND#* }}
[ "$verb" != ask ] || exec {home}/bin/python -I -m hamail.admin.far.server
refuse() {{ echo "$1" >&2; exit 75; }}
exec 9>>{state}/sessions
for file in {standings}; do [ -e "$file" ] || refuse "the far server's store is empty or not mounted"; done
[ -e {state}/serving ] || [ -e {state}/closed ] && allowed=merge || allowed=copy
case $verb in
open) ;;
folders) exec {doveadm} -f tab mailbox status -u "$user" {folders} ;;
list) exec {doveadm} -f tab fetch -u "$user" {listing} ;;
"$allowed") exec {doveadm} dsync-server -T {stall} -u "${{user% dsync-server}}" ;;
*) refuse "the far server now allows only a $allowed" ;;
esac
"""
DROP_INS = {
    **dict.fromkeys(("postfix.service", "postfix@.service", "dovecot.socket"), f"ConditionPathExists={SERVING}\n"),
    "dovecot.service": f"[Service]\nExecStart=\nExecStart=/usr/sbin/dovecot -F -c {STATE}/dovecot.conf\n",
}


def _write(file: Path, content: str | bytes, mode: int = 0o600) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(RealDisk(), file, content.encode() if isinstance(content, str) else content, mode=mode)


def _drop_in(unit: str) -> Path:
    return Path("/etc/systemd/system", f"{unit}.d", "hamail-far.conf")


class _Files(Server):
    """The part of a sync that a spare has, on a machine without hamaild and without the group's addresses."""

    def __init__(self, plan: Plan) -> None:
        group = replace(plan.group, resources=tuple(r for r in plan.group.resources if r.agent != "hamail:vip"))
        config = ConfigRevision(revision=0, index=0, applied_at_ms=0, actor="", reason="", source="")
        self.state = ClusterState(
            spec=ClusterSpec(name=plan.cluster, nodes={}, groups={group.name: group}), config=config
        )
        self.name = plan.server
        self._mounts = plan.mounts

    def _running_users_of(self, paths: Entries) -> list[str]:
        return []


class FarServer:
    """The methods raise HamailError or OSError. Each of them can be repeated after an interruption."""

    def __init__(self) -> None:
        self.machine = service_control.machine_with_long_timeouts()
        self._undo: Callable[[], object] | None = None  # What restores the mode from before this session's merge.

    @property
    def plan(self) -> Plan:
        return msgspec.json.decode(PLAN.read_bytes(), type=Plan)

    @property
    def store(self) -> Store:
        return Store(
            cluster=(plan := self.plan).cluster, group=plan.group, mounts=(*map(Path, plan.mounts),), source=""
        )

    @contextmanager
    def _locked(self, *, as_copy: bool = False) -> Iterator[None]:
        with (STATE / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if self.standing().facts.taken_over and as_copy:
                raise SetupError("it has taken over", "Bring its mail home first: hamailctl copies merge")
            yield

    def standing(self) -> Standing:
        try:
            found = [msgspec.json.decode(Path(m, STANDING).read_bytes(), type=Standing) for m in self.plan.mounts]
        except (FileNotFoundError, msgspec.DecodeError):
            hint = f"Mount it there, or copy everything again: hamailctl copies add {self.plan.server}"
            raise SetupError(f"its store {' or '.join(self.plan.mounts)} is empty or not mounted", hint) from None
        return replace(found[0], facts=replace(found[0].facts, taken_over=SERVING.exists() or CLOSED.exists()))

    def check(self, plan: Plan) -> bool:
        """Refuse a machine that is not fit for this plan. Return True if it has taken over that group."""
        owner = f"{plan.cluster}/{plan.group.name}"
        version = self.machine.run(["dovecot", "--version"]).stdout
        if local_node.NODE_CONFIG.exists():
            raise SetupError("it is a node of a cluster, and a far server must be a machine of its own")
        if missing := sorted(set(plan.packages) - installed_packages()):
            raise SetupError("it lacks packages of the mail services", f"Run there: apt install {' '.join(missing)}")
        if version.split(".")[:2] != plan.dovecot.split(".")[:2]:
            raise SetupError(f"its Dovecot {version.split()[0]} cannot read the settings of Dovecot {plan.dovecot}")
        owners = {f"{self.plan.cluster}/{self.plan.group.name}"} if PLAN.exists() else set()
        for mount in (mount for mount in plan.mounts if Path(mount, STANDING).exists()):
            owners.add(msgspec.json.decode(Path(mount, STANDING).read_bytes(), type=Standing).owner)
        if others := owners - {owner}:
            raise SetupError(f"it is the far copy of {min(others)}, and each group needs a far server of its own")
        if not owners:
            roots = mailbox_paths.mail_roots(dovecot.read_settings(programs.output, dovecot.CONFIG).global_settings())
            places = {*plan.mounts, *plan.links.links, *USUAL_PLACES, *(root.path for root in roots)} - {"", "/"}
            for place in filter(Path.is_dir, map(Path, sorted(places))):
                if mail := safe_walk.survey(place, queue=False).personal:
                    raise SetupError(f"it already has other mail, such as {mail}", "Use a server without mail")
        return SERVING.exists() or CLOSED.exists()

    def enrol(self, plan: Plan, key: str) -> list[str]:
        """Accept the cluster's key, and stop serving unless this is a takeover. Return this machine's host keys."""
        taken_over = self.check(plan)
        STATE.mkdir(0o755, exist_ok=True)
        if not taken_over:
            self._make_folders(plan)
            standing = Standing(owner=f"{plan.cluster}/{plan.group.name}")
            for file in (file for mount in plan.mounts if not (file := Path(mount, STANDING)).exists()):
                _write(file, msgspec.json.encode(standing))
            self.prepare(plan)
            mounts = " ".join(f'"{mount}"' for mount in plan.mounts).replace("%", "%%")
            for unit, text in DROP_INS.items():
                _write(
                    _drop_in(unit),
                    f"# This is a far server of hamail.\n[Unit]\nRequiresMountsFor={mounts}\n{text}",
                    0o644,
                )
            self.machine.run_checked("systemctl", "daemon-reload")
            self.machine.run(["systemctl", "stop", "postfix*", "dovecot.socket", "dovecot.service"])
            self.machine.run_checked("systemctl", "enable", "postfix.service", "dovecot.service", peers.FINISH)
        line = f'restrict,command="sh {STATE}/gate" {" ".join(key.split()[:2])} hamail-far'
        peers.replace_lines(Path(peers.AUTHORIZED_KEYS), " hamail-far$", line)
        os.sync()
        return [" ".join(file.read_text().split()[:2]) for file in sorted(peers.HOST_KEY.parent.glob("ssh_host_*.pub"))]

    def _make_folders(self, plan: Plan) -> None:
        for folder in (r.parameters.get("config_dir") for r in plan.group.resources if r.agent == "hamail:postfix"):
            if folder and not Path(folder, "main.cf").exists():
                _write(Path(folder, "main.cf"), "", 0o644)
        files.put_in_place(files.write_drafts({p: e for p, e in plan.files.items() if files.read(p) != e}))
        for path, entry in plan.files.items():
            if stat.S_ISDIR(entry.mode):  # It may have been there before, as a mount point is.
                with safe_walk.open_folder(Path(path)) as handle:
                    os.fchown(handle, *files.ids_of(path, entry))
                    os.fchmod(handle, stat.S_IMODE(entry.mode))
        joining_server.make_link_parent_folders(self.machine, plan.links)
        for path, link in plan.links.links.items():
            symlinks.replace_with_link(
                self.machine, FolderMove(path=path, target=link.target, what="mail"), ".before-far"
            )
        if not PLAN.exists():
            _write(PLAN, msgspec.json.encode(replace(plan, files={})))

    def prepare(self, plan: Plan) -> None:
        with self._locked(as_copy=True):
            self._make_folders(plan)
            _write(PLAN, msgspec.json.encode(replace(plan, files={})))
            words = {"doveadm": dsync.doveadm(self.store.configs("dovecot")[0]), "listing": list(dsync.LISTING)}
            words["folders"] = list(dsync.FOLDERS)
            words["standings"] = [f"{mount}/{STANDING}" for mount in plan.mounts]
            quoted = {name: shlex.join(given) for name, given in words.items()}
            _write(STATE / "gate", GATE.format(home=HOME, state=STATE, stall=dsync.STALL_S, **quoted))

    def write_dump(self, offset: int, data: bytes, whole: Database | None) -> None:
        """Store a part of a dump. It is loaded only when it is whole, and a takeover repeats an unfinished load."""
        with self._locked(as_copy=True), open(STATE / "dump.part", "ab", opener=_private) as file:
            if offset not in (0, file.tell()):
                raise SetupError("two dumps of a database were sent at the same time")
            file.truncate(offset)
            file.write(data)
            file.flush()
            if whole:
                os.fsync(file.fileno())
                self._load_dump()
                (STATE / "dump.part").replace(STATE / "dump.sql")
                _write(STATE / f"{whole.name}.database", msgspec.json.encode(whole))
                _write(STATE / "loading", msgspec.json.encode(whole))
                self._load_dump(strict=True)

    def _load_dump(self, *, strict: bool = False) -> None:
        with suppress(*(() if strict else (HamailError, FileNotFoundError))):
            database = msgspec.json.decode((STATE / "loading").read_bytes(), type=Database)
            sql_scripts.server(database.kind, database.parameters).load(STATE / "dump.sql")
            (STATE / "loading").unlink()

    def sync(self, request: bytes) -> bytes:
        with self._locked(as_copy=True):
            peers.STATE.mkdir(0o700, exist_ok=True)
            answer = _Files(self.plan).answer(msgspec.json.decode(request, type=Request))
            if answer.installed:
                self._run_dovecot("reload-or-restart")
            return msgspec.json.encode(answer)

    def stand_by(self) -> None:
        """Make sure that Dovecot can look up users, and note that the accounts are up to date."""
        with self._locked(as_copy=True):
            if not self.machine.is_unit_active("dovecot.service"):
                self._run_dovecot("start")
            (STATE / "accounts").touch()

    def _run_dovecot(self, verb: str) -> None:
        for folder in self.store.configs("postfix"):  # Dovecot has sockets in the queue.
            queue = postfix.read_main(programs.output, folder, "queue_directory")["queue_directory"]
            if not Path(queue, "private").exists():
                safe_walk.make_folder(Path(queue))
                self.machine.run(["postfix", "-c", folder, "check"])
        config = self.store.configs("dovecot")[0]
        version = dovecot.read_settings(programs.output, config, "-n").get("dovecot_config_version")
        lines = [f"dovecot_config_version = {version}" * bool(version), f"!include {config}"]
        _write(STATE / "dovecot.conf", "\n".join([*lines, "" if SERVING.exists() else "protocols =", ""]), 0o644)
        self.machine.run(["systemctl", "reset-failed", "dovecot.service"])
        self.machine.run_checked("systemctl", verb, "dovecot.service")

    def _end_sessions(self) -> None:
        """Kill the syncs. Those of a dead node would hold the locks of their mailboxes until their time limit."""
        pids = [
            int(link.parts[2]) for link in Path("/proc").glob("[0-9]*/fd/9") if os.path.realpath(link) == str(SESSIONS)
        ]
        processes.send_signal(found := [one for pid in pids if (one := processes.find(pid))], signal.SIGKILL)
        if processes.wait_gone(found, DRAIN_S):
            raise SetupError("a running doveadm cannot be ended, so its disk may hang")

    def begin(self) -> Standing:
        if not (standing := self.standing()).facts.taken_over:
            self._end_sessions()
        return replace(standing, heard_ms=int(time.time() * 1000))

    def report(self, facts: FarFacts, turn: int) -> Standing:
        """Keep what the copier says, unless this store is older than the one that it has last seen."""
        old = self.standing()
        new = replace(old, heard_ms=int(time.time() * 1000))
        if not old.facts.taken_over:
            known = replace(facts.after(old.facts), taken_over=False)
            new = replace(new, turn=old.turn + 1, facts=known) if old.turn >= turn else new
            _write(Path(self.plan.mounts[0], STANDING), msgspec.json.encode(new))
        return new

    def serve(self, progress: Progress = lambda _: None) -> list[str]:
        """Take over, and return any warnings. The names in the DNS stay as they are."""
        warnings = []
        store = self.store
        with self._locked():
            if not SERVING.exists():
                _write(CLOSED, "")
                self._end_sessions()
                self._load_dump()
                warnings += ["A database could not be loaded completely."] * (STATE / "loading").exists()
                self.machine.run_checked("systemctl", "stop", "dovecot.service")
                StaleLockSearch(map(str, store.mounts)).run(lambda: True)
                for mount in store.mounts:
                    errors = uid_reuse_guard.raise_next_uids(str(mount), progress)[1]
                    warnings += [f"UIDs may be reused in {error}" for error in errors]
                self._restore_main_cf()
                CLOSED.rename(SERVING)
                RealDisk().sync_directory(STATE)
                self._run_dovecot("start")
            elif "protocols" in (STATE / "dovecot.conf").read_text() or not self.machine.is_unit_active(
                "dovecot.service"
            ):
                self._run_dovecot("restart")
            self.machine.run_checked("systemctl", "enable", "--now", *map(unit_for, store.configs("postfix")))
        return warnings

    def is_serving(self) -> bool:
        return SERVING.exists()

    def survey(self) -> dict[str, tuple[User, changes.Look, bool]]:
        """Shut out the copier for a merge. Return each user, their files, and `is_empty_maildir`."""
        with self._locked():
            if not (SERVING.exists() or CLOSED.exists()):
                self._close_for_merge(self.resume)
            for folder in self.store.configs("postfix"):
                self.machine.run(["postqueue", "-c", folder, "-f"])
            users = changes.list_users(self.store).items()
            return {name: (user, changes.look_at(user), changes.is_empty_maildir(user)) for name, user in users}

    def forget_deleted_folders(self, user: User) -> None:
        changes.forget_deleted_folders(user)

    def close(self) -> None:
        """Stop accepting mail, deliver the queue, and end all logins. A delivery that was cut off would be repeated."""
        with self._locked():
            folders = self.store.configs("postfix")
            end_s = time.monotonic() + DRAIN_S
            with suppress(FileNotFoundError):
                SERVING.rename(CLOSED)
                self._close_for_merge(self.serve)
            RealDisk().sync_directory(STATE)
            for number, folder in enumerate(folders):
                if not (kept := STATE / f"{number}.main.cf").exists():
                    _write(kept, Path(folder, "main.cf").read_bytes())
                inet = (one.name for one in postfix.read_master_cf(programs.output, folder) if one.kind == "inet")
                public = [
                    f"{name}/inet" for name in inet if split_listener(name)[0] not in ("localhost", *dovecot.LOOPBACK)
                ]
                postfix.write_main_cf(programs.output, folder, "master_service_disable", " ".join(public))
                self.machine.run(["postfix", "-c", folder, "reload"])
            moving = [f"{queue}/{name}" for queue in changes.queue_folders(self.store) for name in changes.MOVING]
            quiet_s = time.monotonic() + 3  # The reload takes effect when main.cf is two seconds old.
            while time.monotonic() < min(quiet_s, end_s):
                time.sleep(0.1)
                quiet_s = max(quiet_s, time.monotonic() + 1) if any(any(queue_files(f)) for f in moving) else quiet_s
            self.machine.run_checked("systemctl", "stop", *map(unit_for, folders))
            self._restore_main_cf()
            self._run_dovecot("restart")

    def _restore_main_cf(self) -> None:
        for number, folder in enumerate(self.store.configs("postfix")):
            if (kept := STATE / f"{number}.main.cf").exists():
                _write(Path(folder, "main.cf"), kept.read_bytes(), 0o644)
                kept.unlink()

    def _queued(self) -> dict[str, Path]:
        """Return the mails in the queues by the number of their queue, their folder and their id."""
        queues = enumerate(changes.queue_folders(self.store))
        names = (*changes.MOVING, *changes.RESTING)
        found = (
            (n, name, Path(file)) for n, queue in queues for name in names for file in queue_files(f"{queue}/{name}")
        )
        return {f"{n}.{name}.{file.name}": file for n, name, file in found if file.stat().st_mode & 0o100}

    def give_queue(self) -> dict[str, bytes]:
        found = {}
        size = 0
        for key, file in self._queued().items() if CLOSED.exists() else ():
            found[key] = file.read_bytes()
            if (size := size + len(found[key])) > CHUNK_BYTES:
                break
        return found

    def drop_queue(self, keys: list[str]) -> None:
        for key, file in self._queued().items():
            if key in keys:
                file.unlink()
                RealDisk().sync_directory(file.parent)

    def resume(self) -> None:
        """Become a copy again. The next dumps replace the databases, so their present content is kept."""
        self._undo = None
        with self._locked():
            if SERVING.exists():
                raise SetupError("it has taken over again", "Repeat: hamailctl copies merge")
            BACKUPS.mkdir(0o700, parents=True, exist_ok=True)
            for one in (msgspec.json.decode(file.read_bytes(), type=Database) for file in STATE.glob("*.database")):
                databases.dump(
                    one.kind, one.parameters, BACKUPS / f"far-{one.name}-{int(time.time())}.sql", lambda _: None
                )
            CLOSED.unlink(missing_ok=True)
            RealDisk().sync_directory(STATE)

    def _close_for_merge(self, undo: Callable[[], object]) -> None:
        self._undo = undo
        _write(CLOSED, str(os.getpid()))

    def undo_merge(self) -> None:
        """If this session has left a merge unfinished, serve again or be a copy again, as before it."""
        undo = self._undo
        self._undo = None
        if undo and CLOSED.exists() and CLOSED.read_text() == str(os.getpid()):
            undo()

    def leave(self) -> None:
        """Stop being a far server. The mail stays, and is served only if that is so already."""
        peers.replace_lines(Path(peers.AUTHORIZED_KEYS), " hamail-far$")
        self._end_sessions()
        if SERVING.exists() or CLOSED.exists():  # Its mail is its own from now on, so `check` must refuse it.
            for mount in self.plan.mounts:
                Path(mount, STANDING).unlink(missing_ok=True)
        if not SERVING.exists():
            self.machine.run_checked("systemctl", "disable", "--now", "postfix.service", "dovecot.service")
            self.machine.run(["systemctl", "disable", "dovecot.socket", *map(unit_for, self.store.configs("postfix"))])
        for unit in DROP_INS:
            _drop_in(unit).unlink(missing_ok=True)
        self.machine.run_checked("systemctl", "daemon-reload")
        self.machine.run(["systemctl", "try-restart", "dovecot.service"])
        shutil.rmtree(STATE)


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def main() -> None:
    os.umask(0o022)
    os.environ["PATH"] = programs.SYSTEM_PATH
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        _answer_requests(server := FarServer())
    finally:
        server.undo_merge()


def _answer_requests(server: FarServer) -> None:
    for line in sys.stdin.buffer:
        try:
            action, given = msgspec.json.decode(line, type=tuple[str, list[msgspec.Raw]])
            if action.startswith("_") or not callable(getattr(FarServer, action, None)):
                raise SetupError("its hamail is too old", "Upgrade it")
            kinds = get_type_hints(method := getattr(server, action)).values()
            answer = (
                "",
                "",
                method(*(msgspec.json.decode(one, type=kind) for one, kind in zip(given, kinds, strict=False))),
            )
        except (HamailError, OSError, msgspec.DecodeError) as error:
            answer = str(error), getattr(error, "hint", ""), None
        sys.stdout.buffer.write(b"\n" + PREFIX + msgspec.json.encode(answer) + b"\n")
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
