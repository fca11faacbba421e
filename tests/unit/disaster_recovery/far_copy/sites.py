"""A main site and a far server in two folders, with hamail's real code on both.

systemd, Postfix, Dovecot, dsync, the DNS and the cluster are fakes that keep their state. Requests pass through their
real encoding, but the far server answers in the test's process.
"""

import os
import re
import shutil
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import msgspec
from msgspec.structs import replace

from hamail.admin.mail_store.store import describe_store
from hamail.admin.procedure import runner
from hamail.admin.procedure.exit_codes import ExitCode, exit_code_of
from hamail.admin.procedure.model import Context
from hamail.admin.ssh.own_login import OwnLogin
from hamail.admin.ssh.session import Session, answer_line
from hamail.admin.ssh.wire import Broken
from hamail.config.cluster import parse_cluster
from hamail.core.model.jobs import FarFacts, JobView
from hamail.core.model.state import ClusterState, ConfigRevision, GroupState, Phase
from hamail.disaster_recovery.far_copy import (
    accounts,
    add,
    changes,
    dsync,
    enrolment,
    handover_request,
    link,
    mail_services,
    names,
    plan,
    protocol,
    recovery,
    remove,
    server,
    store_layout,
    takeover_drill,
    takeover_test,
)
from hamail.disaster_recovery.far_copy.merging import far_changes, mailbox_merge, merge, queue_transfer, two_way
from hamail.disaster_recovery.far_copy.merging.both_states import BothStates
from hamail.disaster_recovery.far_copy.merging.differences import Counts
from hamail.disaster_recovery.far_copy.merging.merge_session import MergeSession
from hamail.disaster_recovery.far_copy.readiness import examination, expectation, merge_trial, reach
from hamail.disaster_recovery.far_copy.readiness.messages import Expectation, Readiness
from hamail.disaster_recovery.far_copy.readiness.periodic_test import RegularTest
from hamail.disaster_recovery.far_copy.state import FarState, Mode
from hamail.disaster_recovery.far_copy.takeover import FarTakeover
from hamail.disaster_recovery.far_copy.unmerged import unmerged_users
from hamail.pki.enrolment.messages import MailFolders
from hamail.services.base.setup_host import Machine
from hamail.services.dns.servers import Answer
from hamail.services.dns.settings import Records
from hamail.services.dovecot import uid_reuse_guard, versions
from hamail.services.dovecot.mailboxes import overrides
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.far import ports
from hamail.system import safe_walk
from hamail.system.errors import HamailError
from hamail.system.programs import Result
from tests.unit.api.fake import FakeBackend
from tests.unit.procedures.kit import Console, files_in, in_another_process, kill_point

SERVER = "oslo"
HOME_ADDRESS = "198.51.100.1"
FAR_ADDRESS = "203.0.113.9"
USERS = ("ann", "bob")
VERSION = "2.3.19"
HOST_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIFarServerFarServerFarServerFarServerFarServe"
POSTFIX = "postfix.service"
DOVECOT = "dovecot.service"
CLUSTER = """[cluster]
name = "example"

[nodes.n1]
address = "192.0.2.1"
public_address = "198.51.100.1"

[nodes.n2]
address = "192.0.2.2"
public_address = "198.51.100.2"

[nodes.n3]
address = "192.0.2.3"
witness = true

[fencing.power]
agent = "fence_virsh"
targets = {{ n1 = "1", n2 = "2" }}

[groups.mail]
nodes = ["n1", "n2"]

[groups.mail.resources.storage]
agent = "hamail:filesystem"
parameters = {{ device = "/dev/disk/by-label/mail", directory = "{mount}", fstype = "ext4" }}

[groups.mail.resources.dovecot]
agent = "hamail:dovecot"
after = ["storage"]

[groups.mail.resources.postfix]
agent = "hamail:postfix"
after = ["storage"]

[groups.mail.resources.name]
agent = "hamail:dns"
parameters = {{ name = "mail.example.test", credentials_file = "/etc/hamail/secrets/no-such-file" }}
"""


def record(kind, data=b""):
    assert len(data) < 128
    return kind.encode() + bytes([len(data)]) + data


def queue_file(text, *, envelope=b"", extracted=b""):
    """Return a file as Postfix's cleanup writes it. The last two arguments are further records."""
    before = record("T", b"1700000000 0") + record("S", b"a@example.test") + record("R", b"b@example.org") + envelope
    before += record("M")
    message = record("N", text.encode())
    sizes = b"%15d %15d %15d" % (len(message), 49 + len(before), 1)
    return record("C", sizes) + before + message + record("X") + extracted + record("E")


def write(file, content, mode=0o644):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content.encode() if isinstance(content, str) else content)
    file.chmod(mode)


def user_at(home):
    namespace = {"mail_driver": "maildir", "mail_path": str(home)}
    return User(uid=5000, gid=5000, home=str(home), paths=[str(home)], namespaces=[namespace])


def list_users(store):
    return {home.name: user_at(home) for home in sorted(store.mounts[0].glob("box/*"))}


class MailMachine(Machine):
    """A machine with Maildirs and a queue. A service keeps the settings with which it was started or reloaded."""

    def __init__(self, root, mount):
        super().__init__(root, self._run)
        self.mount = mount
        self.queue = root / "queue"
        self.main_cf = root / "etc/postfix/main.cf"
        self.enabled = {POSTFIX, DOVECOT}
        self.running = {POSTFIX: True, DOVECOT: True}  # For each unit, whether it has its listeners.
        self.failing = set()  # Words that make a program fail.
        self.has_rules = False  # True while nftables closes the mail ports.
        self.before_closing = lambda: None
        write(self.main_cf, "myhostname = mail.example.test\n")
        for name in ("private", *changes.MOVING, *changes.RESTING):
            (self.queue / name).mkdir(parents=True)
        mount.mkdir(parents=True)

    def has_program(self, program):
        return True

    def deliver(self, user, name):
        home = self.mount / "box" / user
        for part in ("cur", "new", "tmp"):
            (home / part).mkdir(parents=True, exist_ok=True)
        if not (home / "dovecot-uidlist").exists():
            write(home / "dovecot-uidlist", "3 V1 N2\n1 :first\n")
        write(home / "cur" / name, name)

    def mails(self):
        return {f"{file.parts[-3]}/{file.name}" for file in self.mount.glob("box/*/cur/*")}

    def queued(self, folder="*"):
        folders = [path for path in self.queue.glob(folder) if path.name in (*changes.MOVING, *changes.RESTING)]
        return [file.read_bytes() for path in folders for file in path.iterdir()]

    def has_raised_uids(self):
        return all(
            re.search(r" N\d{7}|hamail-gap", file.read_text()) for file in self.mount.glob("box/*/dovecot-uidlist")
        )

    def serves(self):
        return self.running.get(POSTFIX, False) and self.running.get(DOVECOT, False)

    def serves_nobody(self):
        return not self.running.get(POSTFIX) and not self.running.get(DOVECOT)

    def boot(self):
        self.running = {}
        self.has_rules = False
        shutil.rmtree(self.path("/run/hamail-agents"), ignore_errors=True)
        for unit in self.enabled:
            self._start(unit)

    def _start(self, unit):
        is_far_server = self.path(f"/etc/systemd/system/{unit}.d/hamail-far.conf").exists()
        state = FarState(self)
        if unit in self.running:
            return
        if unit == POSTFIX and (not is_far_server or state.serving_file.exists()):
            self.running[unit] = "master_service_disable" not in self.main_cf.read_text()
        elif unit == DOVECOT and not is_far_server:
            self.running[unit] = True
        elif unit == DOVECOT and state.dovecot_file.exists():
            self.running[unit] = "protocols =" not in state.dovecot_file.read_text()
        elif unit == recovery.UNIT:
            self.running[unit] = False

    def _run(self, words):
        program, *arguments = words
        if self.failing & set(words):
            return Result(program, 1, stderr="it has failed")
        if words[:2] == ["systemctl", "is-active"]:
            return Result(program, 0 if words[-1] in self.running else 3)
        output = ""
        if program == "systemctl":
            kill_point()
            self._systemctl(*arguments)
        elif program == "postconf":
            output = self._postconf(arguments)
        elif program == "nft":
            kill_point()
            self.has_rules = "drop" in arguments[0]
        elif program == "postsuper":
            self._postsuper(arguments[2:])
        elif program == "dovecot":
            output = f"{VERSION} (abc)\n"
        elif program == "postfix" and "reload" in arguments and POSTFIX in self.running:
            kill_point()
            with in_another_process():
                self.before_closing()
            self.running[POSTFIX] = "master_service_disable" not in self.main_cf.read_text()
        return Result(program, 0, output.encode())

    def _systemctl(self, verb, *words):
        units = [POSTFIX if word == "postfix*" else word for word in words if not word.startswith("--")]
        is_now = "--now" in words
        for unit in units:
            was_running = unit in self.running
            if verb == "enable":
                self.enabled.add(unit)
            if verb == "disable":
                self.enabled.discard(unit)
            if verb in ("stop", "restart", "try-restart") or (verb == "disable" and is_now):
                self.running.pop(unit, None)
            starts = verb in ("start", "restart", "reload-or-restart") or (verb == "enable" and is_now)
            if starts or (verb == "try-restart" and was_running):
                self._start(unit)

    def _postsuper(self, arguments):
        folders = [word for word in arguments if word.isalpha() and word.islower()]
        for option, name in zip(arguments[: -len(folders) : 2], arguments[1::2], strict=False):
            for file in filter(Path.exists, (self.queue / folder / name for folder in folders)):
                if option == "-d":
                    file.unlink()
                else:
                    file.rename(self.queue / {"-h": "hold", "-H": "deferred"}[option] / name)

    def _postconf(self, arguments):
        if "-e" in arguments:
            self.main_cf.write_text(f"{self.main_cf.read_text()}{arguments[-1]}\n")
            return ""
        if "-Mx" in arguments:
            return (
                "smtp inet n - y - - smtpd -o content_filter=amavis:[127.0.0.1]:10024\n"
                "127.0.0.1:10025 inet n - y - - smtpd\n"
            )
        return f"queue_directory = {self.queue}\ncontent_filter =\n"


class Cluster:
    def __init__(self, source):
        self.group_state = GroupState(owner="n1", phase=Phase.ACTIVE, epoch=7)
        self.jobs = []
        self._set(source)

    def _set(self, source):
        self.source = source
        self._spec = parse_cluster(source, "cluster.toml")

    def state(self):
        config = ConfigRevision(revision=1, index=1, applied_at_ms=0, actor="", reason="", source=self.source)
        return ClusterState(spec=self._spec, config=config, groups={"mail": self.group_state})

    def status(self):
        return SimpleNamespace(jobs=self.jobs)

    def check_config(self, source):
        nothing = dict.fromkeys(("problems", "refusals", "refusal_causes", "effect_causes"), ())
        return SimpleNamespace(changes=source != self.source, **nothing)

    def send_order(self, order):
        kill_point()
        self._set(order.source)
        return SimpleNamespace(revision=2, index=2)


class Zone:
    def __init__(self, sites):
        self._sites = sites
        self.addresses = [HOME_ADDRESS]
        self.guard = None
        self.is_reachable = True
        self.accepts_losses = False
        self.secondary = None  # The addresses of a name server that does not follow the primary.

    def provider(self, _settings):
        return self

    def check(self):
        if not self.is_reachable:
            raise HamailError("the primary does not answer")

    def read(self, settings):
        self.check()
        return dict.fromkeys(settings.names, Records(frozenset(self.addresses), frozenset([60]), ()))

    def find(self, _settings):
        return {}

    def survey(self, settings, _servers):
        return [Answer("ns2", dict.fromkeys(settings.names, frozenset(self.secondary or self.addresses)))]

    def claim(self, _settings, guard, addresses, force=False):
        """Clients may be sent only to a side that has all the mail which they have seen."""
        self.check()
        kill_point()
        far = self._sites.far
        if guard.far:
            assert far.serves()
        else:
            absent = {mail.partition("/")[0] for mail in far.mails() - self._sites.main.mails()}
            assert far.serves_nobody() and (absent <= unmerged_users(self._sites.store).keys() or self.accepts_losses)
        assert force
        self.addresses = list(addresses)
        self.guard = guard


class Dsync:
    def __init__(self, sites):
        self._sites = sites
        self.errors = {}  # For each user, the errors of the next merges.
        self.merged = []

    def merge(self, name, user, forget_deleted_folders):
        assert self._sites.state.mode is not Mode.COPY and DOVECOT in self._sites.far.running
        self.merged.append((name, user))
        if self.errors.get(name):
            raise self.errors[name].pop(0)
        forget_deleted_folders()
        sides = (self._sites.main, self._sites.far)
        everything = sides[0].mails() | sides[1].mails()
        for side in sides:
            for mail in everything - side.mails():
                if mail.startswith(f"{name}/"):
                    side.deliver(*mail.split("/"))
        return two_way.Outcome([], [])


class DirectSession(Session):
    def __init__(self, sites, command):
        self.server = SERVER
        self._sites = sites
        self._is_closed = False
        self.merge = MergeSession(sites.state)
        environment = {"SSH_ORIGINAL_COMMAND": "ask"} if command[-1] == protocol.ASK else {}
        self._is_admitted = not environment or sites.accepts_key()
        handlers = server.handlers(sites.state, self.merge, environment)
        self.table = {handler.request.name: handler for handler in handlers}

    def _exchange(self, request, arguments):
        kill_point()
        if self._is_closed or not self._is_admitted or request.name in self._sites.broken_at:
            raise Broken("the connection has ended")
        if request.name in self._sites.forged:
            return msgspec.json.encode(("", "", self._sites.forged[request.name](*arguments)))
        answer = answer_line(self.table, msgspec.json.encode((request.name, arguments)))
        kill_point()
        return answer

    def close(self):
        if not self._is_closed:
            self._is_closed = True
            try:
                self.merge.end()
            except (HamailError, OSError):
                pass  # That ends the far server's process, and the main site does not learn of it.

    def lose_process(self):
        """The far server's process is killed, so that it cannot undo anything."""
        self._is_closed = True
        self.merge._release()


class Sites:
    """It begins with a bare far server. `add`, `copy` and `take_over` lead on from there."""

    def __init__(self, folder: Path, patch):
        self.folder = folder
        mount = folder / "main/mail"
        self.main = MailMachine(folder / "main", mount)
        self.far = MailMachine(folder / "far", folder / "far" / mount.relative_to("/"))
        self.state = FarState(self.far)
        self.cluster = Cluster(CLUSTER.format(mount=mount))
        self.zone = Zone(self)
        self.dsync = Dsync(self)
        self.broken_at = set()  # The requests at which the connection breaks.
        self.forged = {}  # Functions that answer requests in the far server's place.
        self.rehearsal_failures = []
        self.live_failures = []
        self.accounts_here = {}  # The users who have an account on the main site, but no mailbox yet.
        write(self.far.path("/etc/ssh/ssh_host_ed25519_key.pub"), f"{HOST_KEY} root@oslo\n")
        write(self.far.path("/root/.ssh/authorized_keys"), "ssh-ed25519 AAAA administrator\n")
        for user in USERS:
            self.main.deliver(user, "old")
        self._patch(patch)

    def _patch(self, patch):
        for module in (add, merge, remove):
            patch.setattr(module, "join_store", lambda cluster, group: describe_store(cluster.state(), group))
        for module in (plan, enrolment):
            patch.setattr(module, "installed_packages", lambda: {"postfix"})
        patch.setattr("hamail.admin.mail_store.store.trusted_path", lambda _: None)
        patch.setattr("hamail.admin.local_node.own_name", lambda: "n1")
        patch.setattr("hamail.services.base.flag_files.PERSISTENT_FOLDER", self.folder / "notes")
        patch.setattr(link, "Session", lambda _server, command, prefix: DirectSession(self, command))
        patch.setattr(add.own_login, "shared_connection", lambda server: nullcontext(OwnLogin(server)))
        patch.setattr(add.bare_machine, "describe", lambda _: add.bare_machine.Description(has_hamail=True))
        patch.setattr(plan, "MORE_SETTINGS", ())
        patch.setattr(plan, "load_mail_folders", lambda _: MailFolders())
        patch.setattr(versions, "installed", lambda: VERSION)
        patch.setattr(accounts, "first_refresh", self._first_refresh)
        patch.setattr(changes, "list_users", list_users)
        patch.setattr(changes, "all_users", list_users)
        patch.setattr(store_layout, "postfix_folders", lambda _: [])
        patch.setattr(changes, "FRESH_NS", 10**12)
        patch.setattr(mailbox_merge, "Dovecot", lambda _: self._user_database())
        patch.setattr(dsync, "connect", lambda *_: self.dsync)
        patch.setattr(two_way, "merge", lambda job, forget: self.dsync.merge(job.name, job.user, forget))
        patch.setattr(BothStates, "_send", lambda *_: 1)  # The far history has no place for the main site's paths.
        patch.setattr(overrides, "is_2_3", lambda: True)
        patch.setattr(two_way, "count", lambda _: two_way.Tally(Counts()))
        patch.setattr(far_changes, "settings_files", lambda _: set())
        patch.setattr(names, "zone", self.zone)
        patch.setattr(names, "servers", self.zone)
        patch.setattr(names, "AGREEMENT_S", 0)
        patch.setattr(RegularTest, "advance", lambda *_: None)
        patch.setattr(takeover_test, "rehearse", lambda *_: Readiness(failures=self.rehearsal_failures))
        patch.setattr(takeover_test, "test_live", self._test_live)
        patch.setattr(mail_services, "unit_for", lambda _: POSTFIX)
        patch.setattr(mail_services, "RELOAD_S", 0)
        patch.setattr(handover_request, "ALIVE_S", 0)
        patch.setattr(merge, "DELIVERY_S", 0)
        patch.setattr(ports, "clients_of", lambda _: [])
        patch.setattr(protocol, "HEARTBEAT_S", 3600)
        patch.setattr(queue_transfer, "postfix_ids", lambda: (-1, -1))
        patch.setattr(os, "sync", lambda: None)
        patch.setattr(os, "fsync", lambda _: None)
        patch.setattr(os, "fdatasync", lambda _: None)
        library = SimpleNamespace(syncfs=lambda _: 0)
        patch.setattr(uid_reuse_guard, "libc", library)
        patch.setattr(safe_walk, "sync_file_system", lambda _: None)

    def _test_live(self, _state):
        return Readiness(failures=self.live_failures if self.far.serves() else ["mail does not run"])

    def for_a_drill(self, patch):
        """The copy is current, and its test runs as far as the fakes allow. `drills` collects the cluster's records."""
        facts = FarFacts(server=SERVER, good_ms=1000, taken_over=False)
        self.cluster.jobs = [JobView(group="mail", resource="far", far=facts)]
        self.drills = []
        patch.setattr(takeover_drill, "join_store", lambda *_: self.store)
        patch.setattr(expectation, "of_main_site", lambda *_, is_drill=False, **__: Expectation(is_drill=is_drill))
        patch.setattr(examination, "rehearse", lambda _: Readiness(failures=self.rehearsal_failures, took_ms=700))
        patch.setattr(examination, "flaws_of_a_spare", lambda _: [])
        for check in ("store_problems", "taken_ports"):
            patch.setattr(examination.surroundings, check, lambda _: [])
        patch.setattr(reach, "problems", lambda *_: [])
        patch.setattr(merge_trial, "_failure_of", lambda *_: "")
        patch.setattr(
            self.cluster, "status", lambda: replace(FakeBackend().status(), at_ms=5000, jobs=self.cluster.jobs)
        )
        patch.setattr(self.cluster, "send_order", lambda order: self.drills.append(order.record))
        return self

    def drill(self):
        return self.run(lambda context: takeover_drill.FarDrill(context, "mail"), self.main)

    def _user_database(self):
        return SimpleNamespace(
            look_up=lambda name: {} if name in self.accounts_here else None,
            describe=lambda found: {name: self.accounts_here[name] for name in found},
            host=SimpleNamespace(account=lambda _: None),
        )

    def _first_refresh(self, _cluster, store, far_plan):
        with link.connect(store, SERVER) as session:
            session.ask(protocol.PREPARE, far_plan)
            session.ask(protocol.STAND_BY)
        return []

    @property
    def store(self):
        return describe_store(self.cluster.state(), "mail")

    def accepts_key(self):
        return "hamail-far\n" in self.far.path("/root/.ssh/authorized_keys").read_text()

    def connect(self):
        return link.connect(self.store, SERVER)

    def facts(self):
        return self.state.store_record().facts

    def run(self, make, machine, console=None):
        context = Context(cluster=self.cluster, machine=machine, console=console or Console())
        return runner.carry_out(make(context), yes=True)

    def add(self):
        return self.run(lambda context: add.AddFarCopy(context, "mail", SERVER, FAR_ADDRESS), self.main)

    def copy(self):
        """The two stores have different paths, so the mail goes into the far tree without the history."""
        for mail in self.main.mails():
            self.far.deliver(*mail.split("/"))

    def take_over(self, console=None, *, force=False):
        return self.run(lambda context: FarTakeover(context, force=force), self.far, console)

    def merge(self, *, give_up=False):
        return self.run(lambda context: merge.MergeFarCopy(context, "mail", give_up_unmerged=give_up), self.main)

    def remove(self):
        return self.run(lambda context: remove.RemoveFarCopy(context, "mail"), self.main)

    def as_copy(self):
        self.add()
        self.copy()
        return self

    def after_takeover(self):
        """Both sides have mail that the other lacks, and the far server has a mail in its queue."""
        self.as_copy()
        self.main.deliver("ann", "stranded")
        self.take_over()
        self.far.deliver("bob", "new")
        write(self.far.queue / "deferred/A1", queue_file("waiting"), 0o700)
        self.far.before_closing = lambda: self.far.deliver("ann", "last")
        return self

    def run_recovery(self):
        """Do what the far server's unit does, if it has been started."""
        has_work = self.state.takeover_file.exists() or self.state.merge_file.exists()
        if recovery.UNIT in self.far.running and has_work:
            assert recovery.recover(self.state)

    def snapshot(self):
        """The files for locks, the unit for the recovery and the folders for old data change nothing that matters."""
        files = files_in(self.folder, ignoring=("lock", recovery.UNIT, f"{recovery.UNIT}.new", "merge.json.new"))
        services = {unit: self.far.running.get(unit) for unit in (POSTFIX, DOVECOT)}
        return files, services, self.zone.addresses, self.cluster.source


def exit_code(action):
    try:
        action()
    except HamailError as error:
        return exit_code_of(error)
    return ExitCode.DONE
