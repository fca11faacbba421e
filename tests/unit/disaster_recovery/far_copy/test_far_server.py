"""The guards of a far server: its set-up, its gate, a takeover, and the end of a silent session."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from hamail.admin.local_databases import Database
from hamail.admin.procedure.exit_codes import ExitCode
from hamail.admin.ssh.session import Refusal
from hamail.admin.sync.messages import Answer
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery.far_copy import (
    accounts,
    dumps,
    far_files,
    link,
    mail_services,
    plan,
    protocol,
    recovery,
    server,
)
from hamail.disaster_recovery.far_copy.leave import LeaveFarCopy
from hamail.disaster_recovery.far_copy.protocol import StoreRecord
from hamail.disaster_recovery.far_copy.remove import RemoveFarCopy
from hamail.disaster_recovery.far_copy.state import FarState, Mode
from hamail.entry_points import EntryPoint
from hamail.services.dovecot import versions
from hamail.system import locks, work_records
from hamail.system.errors import SetupError
from tests.unit.disaster_recovery.far_copy.sites import (
    DOVECOT,
    FAR_ADDRESS,
    HOME_ADDRESS,
    HOST_KEY,
    exit_code,
    user_at,
    write,
)
from tests.unit.procedures.kit import Console, files_in

DATABASE = Database(kind="postgresql", name="accounts")
LIMIT_S = 60


def is_a_node(sites, _patch):
    write(sites.far.path("/etc/hamail/node.toml"), "")


def has_another_dovecot(_sites, patch):
    patch.setattr(versions, "installed", lambda: "2.4.1")


def has_mail_in_the_store(sites, _patch):
    sites.far.deliver("stranger", "mail")


def has_mail_in_a_home(sites, _patch):
    write(sites.far.path("/home/eve/Maildir/cur/1"), "Subject: x\n")


def has_the_store_of_another_group(sites, _patch):
    write(sites.far.mount / ".hamail-far.json", msgspec.json.encode(StoreRecord(owner="example/other")))


def has_the_plan_of_another_cluster(sites, _patch):
    sites.state.save_plan(replace(plan.make_plan(sites.store, "oslo", ""), cluster="other"))


def would_get_mbox(sites, patch):
    user = replace(user_at(sites.main.mount / "ann"), namespaces=[{"mail_driver": "mbox"}])
    patch.setattr("hamail.disaster_recovery.far_copy.changes.list_users", lambda _: {"ann": user})


def would_be_a_second_far_server(sites, _patch):
    resource = (
        '[groups.mail.resources.far]\nagent = "hamail:far"\nafter = ["storage"]\nparameters = { server = "rome" }\n'
    )
    sites.cluster._set(sites.cluster.source + resource)


@pytest.mark.parametrize(
    "flaw",
    [
        *(is_a_node, has_another_dovecot, has_mail_in_the_store, has_mail_in_a_home),
        *(has_the_store_of_another_group, has_the_plan_of_another_cluster, would_get_mbox),
        would_be_a_second_far_server,
    ],
)
def test_an_unfit_server_is_refused_and_keeps_serving(sites, monkeypatch, flaw):
    flaw(sites, monkeypatch)
    before = sites.snapshot()
    assert exit_code(sites.add) == ExitCode.REFUSED
    assert sites.snapshot() == before and sites.far.serves()


def test_the_far_server_checks_itself_even_if_nobody_has_asked_for_that(sites):
    sites.far.deliver("stranger", "mail")
    with pytest.raises(Refusal):
        link.connect_with_own_login("oslo").ask(protocol.ENROL, plan.make_plan(sites.store, "oslo", ""), HOST_KEY)
    assert sites.far.serves()


def test_a_rebuilt_main_site_gets_access_without_disturbing_a_takeover(sites, monkeypatch):
    sites.after_takeover()
    (link.folder_path(sites.store) / "key").unlink()
    monkeypatch.setattr(accounts, "first_refresh", lambda *_: pytest.fail("its settings were replaced"))
    assert sites.add().warnings and sites.far.serves()
    sites.merge()


def test_the_cluster_s_key_runs_only_the_gate(sites):
    sites.add()
    line = sites.far.path("/root/.ssh/authorized_keys").read_text().splitlines()[-1]
    assert line.startswith(f'restrict,command="sh {sites.state.folder}/gate" ssh-ed25519 ')


@pytest.mark.parametrize("name", ["serve", "check", "enrol", "is_bare", "undo_merge", "standing", "_write"])
def test_the_cluster_s_key_can_neither_take_over_nor_set_up(sites, name):
    session = sites.as_copy().connect()
    before = sites.snapshot()
    with pytest.raises(Refusal):
        session.ask(protocol.SessionRequest[[protocol.FarPlan, str], object](name), sites.state.plan, HOST_KEY)
    assert sites.snapshot() == before


def through_gate(sites, words):
    write(sites.folder / "bin/doveadm", '#!/bin/sh\nprintf "%s\\n" "$@"\n', 0o755)
    environment = {"PATH": str(sites.folder / "bin"), "SSH_ORIGINAL_COMMAND": words}
    done = subprocess.run(["/bin/sh", sites.state.folder / "gate"], env=environment, capture_output=True, check=False)
    return done.stdout.decode().splitlines() if done.returncode == 0 else None


def test_the_gate_runs_doveadm_only_while_the_tree_is_the_far_server_s_own(sites):
    sites.as_copy()
    asking = ("merge ann dsync-server", "status ann", "mails ann", "folders ann")
    assert through_gate(sites, "open") == [] and all(through_gate(sites, words) is None for words in asking)
    for mode in (Mode.CLOSED, Mode.SERVING):
        sites.state.set_mode(mode)
        assert all(through_gate(sites, words) for words in asking)
    assert through_gate(sites, "merge a b; id dsync-server")[-5:] == ["dsync-server", "-T", "120", "-u", "a b; id"]
    asked = through_gate(sites, "status a b\n/*\n$(id) -A")
    assert asked[4:7] == ["-u", "a b", "--"] and asked[-2:] == ["/*", "$(id) -A"]
    assert all(through_gate(sites, words) is None for words in ("copy ann dsync-server", "repair", "list ann", "id"))
    write(sites.far.mount / ".hamail-history/tree-follows", "")
    assert through_gate(sites, "merge ann dsync-server") is None
    (sites.far.mount / ".hamail-history/tree-follows").unlink()
    (sites.far.mount / ".hamail-far.json").unlink()
    assert through_gate(sites, "merge ann dsync-server") is None


@contextmanager
def running_sync(sites, on_sigterm="-"):
    write(sites.folder / "bin/doveadm", f"#!/bin/sh\ntrap '{on_sigterm}' TERM\necho begun\nread -r _\n", 0o755)
    environment = {"PATH": str(sites.folder / "bin"), "SSH_ORIGINAL_COMMAND": "folders ann"}
    pipe = subprocess.PIPE
    with subprocess.Popen(["/bin/sh", sites.state.folder / "gate"], env=environment, stdin=pipe, stdout=pipe) as sync:
        assert sync.stdout.readline()
        yield sync


def test_no_copier_ends_the_syncs_of_a_merge(sites):
    with running_sync(sites.after_takeover()) as sync:
        sites.connect().ask(protocol.BEGIN)
        assert sync.poll() is None


def test_while_users_are_served_an_ended_sync_can_release_its_locks(sites):
    with running_sync(sites.after_takeover(), on_sigterm="echo unlocked; exit") as sync:
        sites.state.end_syncs()
        assert sync.stdout.read() == b"unlocked\n"


def test_while_users_are_served_a_sync_that_ignores_sigterm_is_killed(sites, monkeypatch):
    monkeypatch.setattr("hamail.disaster_recovery.far_copy.state.UNLOCK_S", 0)
    with running_sync(sites.after_takeover(), on_sigterm="") as sync:
        sites.state.end_syncs()
        assert sync.poll() is not None


def test_after_a_takeover_the_copier_can_change_nothing(sites, monkeypatch):
    monkeypatch.setattr(far_files, "answer", lambda *_: pytest.fail("it has synced"))
    session = sites.after_takeover().connect()
    before = sites.snapshot()
    requests = [(protocol.PREPARE, sites.state.plan), (protocol.WRITE_DUMP, 0, b"x", None), (protocol.SYNC, b"{}")]
    requests.append((protocol.SYSTEM_USERS, protocol.SystemUsers(served={}, names=[])))
    for request, *arguments in [*requests, (protocol.STAND_BY,)]:
        with pytest.raises(Refusal):
            session.ask(request, *arguments)
    assert session.ask(protocol.REPORT, FarFacts(good_ms=5), 0).facts.taken_over
    assert sites.snapshot() == before


def test_a_store_that_was_set_back_keeps_its_old_report(sites):
    session = sites.as_copy().connect()
    assert session.ask(protocol.REPORT, FarFacts(good_ms=5), 0).turn == 1
    assert session.ask(protocol.REPORT, FarFacts(good_ms=9), 7).turn == 1
    assert sites.facts().good_ms == 5


@pytest.fixture
def database(monkeypatch):
    fake = SimpleNamespace(content=b"", fails=False)

    def load(file):
        if fake.fails:
            raise SetupError("it is down")
        fake.content = file.read_bytes()

    monkeypatch.setattr(dumps.sql_scripts, "server", lambda *_: SimpleNamespace(load=load))
    monkeypatch.setattr(dumps.databases, "dump", lambda _kind, _parameters, file, _: file.write_bytes(fake.content))
    return fake


def test_only_a_whole_dump_is_loaded_and_a_merge_keeps_what_it_replaces(sites, database):
    session = sites.as_copy().connect()
    session.ask(protocol.WRITE_DUMP, 0, b"broken off", None)
    session.ask(protocol.WRITE_DUMP, 0, b"first ", None)
    with pytest.raises(Refusal):
        session.ask(protocol.WRITE_DUMP, 3, b"of another", DATABASE)
    assert database.content == b""
    session.ask(protocol.WRITE_DUMP, 6, b"second", DATABASE)
    assert database.content == b"first second"
    sites.take_over()
    database.content = b"changed there"
    sites.merge()
    assert sorted(files_in(sites.far.path(dumps.BACKUPS)).values()) == [b"", b"changed there"]


def test_the_databases_that_the_machine_had_before_are_saved_once(sites, database):
    database.content = b"of a web shop"
    session = sites.as_copy().connect()
    for content in (b"first", b"second"):
        session.ask(protocol.WRITE_DUMP, 0, content, DATABASE)
    assert list(files_in(sites.far.path(dumps.BACKUPS)).values()) == [b"of a web shop"]


def test_the_name_of_a_database_is_no_path(sites, database):
    outside = replace(DATABASE, name=str(sites.far.mount / "outside"))
    with pytest.raises(Refusal):
        sites.as_copy().connect().ask(protocol.WRITE_DUMP, 0, b"dump", outside)
    assert not list(sites.far.mount.glob("outside*"))


@pytest.mark.parametrize("still_fails", [False, True])
def test_a_takeover_repeats_an_unfinished_load_or_warns(sites, database, still_fails):
    database.fails = True
    with pytest.raises(Refusal):
        sites.as_copy().connect().ask(protocol.WRITE_DUMP, 0, b"accounts", DATABASE)
    database.fails = still_fails
    assert bool(sites.take_over().warnings) == still_fails
    assert sites.far.serves() and (database.content == b"accounts") != still_fails


def test_empty_mailboxes_are_never_served(sites):
    sites.as_copy()
    (sites.far.mount / ".hamail-far.json").unlink()
    assert exit_code(sites.take_over) == ExitCode.REFUSED
    sites.state.takeover_file.touch()
    with pytest.raises(SetupError):
        recovery.recover(sites.state)
    assert sites.far.serves_nobody()


def test_uids_are_raised_while_dovecot_is_stopped_and_only_once(sites, monkeypatch):
    calls = []

    def raise_next_uids(mount, _progress, _lowest):
        calls.append((mount, DOVECOT in sites.far.running))
        return 1, ["box/eve: no space"]

    monkeypatch.setattr("hamail.services.dovecot.uid_reuse_guard.raise_next_uids", raise_next_uids)
    assert sites.as_copy().take_over().warnings
    sites.take_over()
    assert calls == [(str(sites.far.mount), False)]


def test_a_takeover_warns_if_the_main_site_has_just_reported(sites):
    sites.as_copy().connect().ask(protocol.REPORT, FarFacts(), 0)
    console = Console()
    sites.take_over(console)
    assert len(console.warnings) == 1


def test_a_takeover_without_the_dns_serves_mail_and_keeps_trying(sites):
    sites.as_copy()
    sites.zone.is_reachable = False
    assert exit_code(sites.take_over) == ExitCode.FAILED
    assert sites.far.serves() and sites.zone.addresses == [HOME_ADDRESS] and sites.facts().takeover_unfinished
    assert exit_code(sites.run_recovery) != ExitCode.DONE
    sites.zone.is_reachable = True
    sites.run_recovery()
    assert sites.zone.addresses == [FAR_ADDRESS] and not sites.facts().takeover_unfinished
    assert work_records.read_all() == []


def test_a_takeover_does_not_depend_on_its_unit(sites):
    sites.as_copy().far.failing.add("hamail-far-recovery.service")
    assert sites.take_over().warnings and sites.far.serves()


def test_a_takeover_of_0_3_0_that_has_left_dovecot_without_logins_is_finished(sites):
    sites.as_copy().state.serving_file.touch()
    sites.far.boot()
    assert sites.facts().takeover_unfinished and not sites.far.serves()
    sites.take_over()
    assert sites.far.serves() and not sites.facts().takeover_unfinished


def test_a_server_that_leaves_in_the_middle_of_a_merge_serves_again(sites):
    session = sites.after_takeover().connect()
    session.ask(protocol.SURVEY)
    session.ask(protocol.CLOSE)
    sites.run(LeaveFarCopy, sites.far)
    session.close()
    assert sites.far.serves()
    assert exit_code(sites.add) == ExitCode.REFUSED, "its mail is its own now"


def test_a_lost_far_server_can_be_removed_and_a_takeover_is_named_in_the_question(sites):
    sites.as_copy().broken_at.add("leave")
    questions = []
    for taken_over in (False, True):
        sites.cluster.jobs = [SimpleNamespace(group="mail", far=FarFacts(taken_over=taken_over))]
        context = SimpleNamespace(cluster=sites.cluster, machine=sites.main, console=Console())
        questions.append(RemoveFarCopy(context, "mail").check().question)
    assert questions[1].startswith(questions[0]) and questions[1] != questions[0]
    assert sites.remove().warnings and GroupParts(sites.store.group).far_copy is None


def test_removing_releases_the_far_server(sites):
    assert not sites.as_copy().remove().warnings
    assert not sites.accepts_key() and not sites.state.folder.exists()


def test_the_key_that_an_interrupted_removal_of_0_3_0_has_left_is_deleted(sites):
    source = sites.cluster.source
    sites.as_copy().cluster._set(source)
    assert sites.remove().warnings and not link.folder_path(sites.store).exists()
    assert exit_code(sites.remove) == ExitCode.REFUSED


class PipedClient:
    """The far server's real loop, in a thread. The client's ends stay open, as they do after a power cut."""

    def __init__(self, sites, pool):
        incoming, self._requests = os.pipe()
        answers, outgoing = os.pipe()
        self._descriptors = (incoming, outgoing)
        self._answers = os.fdopen(answers, "rb")
        self.session = pool.submit(server.answer_session, sites.state, {}, incoming, outgoing)

    def send(self, name):
        os.write(self._requests, json.dumps([name, []]).encode() + b"\n")

    def ask(self, name):
        self.send(name)
        assert self._answers.readline() == b"\n"
        assert self._answers.readline().startswith(protocol.PREFIX + b'["",')

    def close(self):
        os.close(self._requests)
        self._answers.close()
        self.session.result(LIMIT_S)
        for descriptor in self._descriptors:
            os.close(descriptor)


@pytest.fixture
def client(sites, monkeypatch):
    monkeypatch.setattr(protocol, "SILENCE_S", LIMIT_S)
    sites.after_takeover()
    with ThreadPoolExecutor(1) as pool:
        client = PipedClient(sites, pool)
        yield client
        client.close()


def close_and_fall_silent(sites, client, patch):
    client.ask("survey")
    sites.far.before_closing = lambda: patch.setattr(protocol, "SILENCE_S", 0.05)
    client.send("close")


def test_the_far_server_reopens_when_the_session_falls_silent(sites, client, monkeypatch):
    monkeypatch.setattr(FarState, "running_syncs", lambda _: ["one of a dead node"])
    monkeypatch.setattr(FarState, "end_syncs", lambda _: None)
    client.ask("is_serving")
    close_and_fall_silent(sites, client, monkeypatch)
    client.session.result(LIMIT_S)
    assert sites.far.serves() and sites.state.merge_record().is_late


def test_the_far_server_reopens_when_nobody_reads_its_answer(sites, client, monkeypatch):
    write(sites.far.queue / "hold/B2", bytes(1 << 20), 0o700)
    client.ask("survey")
    client.ask("close")
    monkeypatch.setattr(protocol, "SILENCE_S", 0.05)
    client.send("give_queue")
    client.session.result(LIMIT_S)
    assert sites.far.serves()


def test_only_a_merge_has_a_time_limit(sites):
    session = sites.after_takeover().connect()
    assert session.merge.silence_s() > 86_400
    session.ask(protocol.SURVEY)
    assert 3 * 5 < session.merge.silence_s() < 120


def test_the_program_answers_on_its_standard_output():
    command = EntryPoint.FAR_SERVER.child()
    done = subprocess.run(command, input=b'["no such request",[]]\n', capture_output=True, check=True)
    assert done.stdout.startswith(b"\n" + protocol.PREFIX)


def test_a_takeover_removes_the_locks_of_killed_syncs(sites, monkeypatch):
    searches = []

    def search(mounts):
        return SimpleNamespace(run=lambda _: searches.append((mounts, DOVECOT in sites.far.running)))

    monkeypatch.setattr("hamail.disaster_recovery.far_copy.modes.StaleLockSearch", search)
    sites.as_copy().take_over()
    assert searches == [([str(sites.far.mount)], False)]


def test_no_mail_service_starts_there_without_the_store(sites):
    sites.add()
    for unit in ("postfix.service", "postfix@.service", "dovecot.socket", "dovecot.service"):
        assert f'RequiresMountsFor="{sites.main.mount}"' in mail_services.drop_in_file(sites.state, unit).read_text()


def test_the_recovery_starts_at_boot_and_leaves_a_running_takeover_and_a_copy_alone(sites):
    sites.as_copy()
    with locks.published(sites.state.takeover_file, b""):
        assert not recovery.recover(sites.state)
    sites.state.takeover_file.unlink()
    assert recovery.recover(sites.state) and sites.far.serves_nobody()
    recovery.start(sites.state)
    unit = (sites.far.path(recovery.UNITS) / recovery.UNIT).read_text()
    for part in (f"|{sites.state.takeover_file}\n", f"|{sites.state.merge_file}\n", "/hamail-run far-recovery\n"):
        assert part in unit


def test_a_large_database_arrives_whole(sites, database, monkeypatch):
    parts = [b"one ", b"two ", b"three"]
    source = SimpleNamespace(server=lambda *_: SimpleNamespace(script=lambda: parts))
    needed = SimpleNamespace(live_folders=lambda _: [], needed_databases=lambda *_: [(DATABASE, "replicated")])
    monkeypatch.setattr(accounts, "sql_scripts", source)
    monkeypatch.setattr(accounts, "databases", needed)
    monkeypatch.setattr(protocol, "CHUNK_BYTES", 6)
    accounts._send_databases(sites.store, sites.as_copy().connect())
    assert database.content == b"one two three"


def test_new_settings_do_not_open_dovecot_for_logins(sites, monkeypatch):
    monkeypatch.setattr(far_files, "answer", lambda *_: Answer(installed=True))
    sites.as_copy().far.running = {}
    sites.connect().ask(protocol.SYNC, b"{}")
    assert sites.far.running == {DOVECOT: False}
