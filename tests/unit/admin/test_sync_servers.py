"""`hamailctl sync` between three servers and with two groups.

Each server's files are a folder, which is moved to a common path while that server answers a request. Only SSH, the
trial of the new files and the programs are replaced.
"""

import contextlib
import os
import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from click.testing import CliRunner

from hamail.admin import local_node
from hamail.admin.sync import files, peers, server, trial
from hamail.admin.sync.server import Request, Server
from hamail.cli.app import App
from hamail.cli.commands import sync as command
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.services.mail import shared_files
from hamail.system.errors import SetupError

NODES = ("n1", "n2", "n3")


class Cluster:
    """The groups `a` and `b` each have a Postfix instance with a table of its own. Both use the file `shared`."""

    def __init__(self, folder, patch):
        self.folder, self.live, self.reloaded, self.compiled, self.broken = folder, folder / "live", [], [], set()
        self.groups, self.states = {}, {}
        spec = SimpleNamespace(groups=self.groups, nodes={n: SimpleNamespace(address=n, witness=False) for n in NODES})
        self.client = Mock(state=lambda: SimpleNamespace(spec=spec, group=self.states.get))
        self.client.status().groups = []
        answer = Server.answer

        def answer_there(node, request):
            (folder / node.name).rename(self.live)
            self.answering = node.name
            try:
                return answer(node, request)
            finally:
                self.live.rename(folder / node.name)

        patch.setattr(Server, "answer", answer_there)
        for name, path in {"STATE": "state", "JOURNAL": "state/journal", "BACKUPS": "backups"}.items():
            patch.setattr(server, name, self.live / path)
        patch.setattr(server, "trusted_path", Mock())
        patch.setattr(shared_files, "RULES", self.live / "sync.conf")
        patch.setattr(peers, "KNOWN_HOSTS", folder)
        patch.setattr(local_node, "own_name", lambda: self.here)
        patch.setattr("hamail.admin.ssh.peers.send", self._ask)
        patch.setattr(trial, "try_files", self._try_files)
        patch.setattr(trial, "run", lambda *words: self.reloaded.append((self.answering, words[2][-1])) or Mock())
        patch.setattr(command, "running_as_root", lambda *_: contextlib.nullcontext())
        for node in NODES:
            self.install(node)

    def _ask(self, node, _address, request):
        return msgspec.json.encode(Server(node, self.client).answer(msgspec.json.decode(request, type=Request)))

    def _try_files(self, services, mounts, entries):
        if entries is not None:
            self.compiled += [(self.answering, table) for table in trial.tables_to_compile(services, mounts, entries)]
            if any((self.answering, service.config[-1]) in self.broken for service in services):
                raise SetupError("it would not start")
        return {}, []

    def install(self, node):
        shutil.rmtree(self.folder / node, ignore_errors=True)
        self.write(node, "state/key.pub", os.urandom(8).hex())
        self.write(node, "shared", "default")
        for group in "ab":
            maps = f"cidr:{self.live}/shared hash:{self.live}/{group}/table"
            self.write(node, f"{group}/main.cf", f"alias_maps =\ntransport_maps = {maps}\n")
            self.write(node, f"{group}/table", "default")
            self.write(node, f"{group}/table.db", "")
            os.utime(self.folder / node / group / "table.db", (2**32, 2**32))

    def run_group(self, name, owner, nodes=NODES, former=None):
        smtp = ResourceSpec(name=name, agent="hamail:postfix", parameters={"config_dir": f"{self.live}/{name}"})
        self.groups[name] = GroupSpec(name=name, nodes=nodes, resources=(smtp,))
        self.states[name] = SimpleNamespace(owner=owner, former=former)

    def write(self, node, name, text):
        (self.folder / node / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / node / name).write_text(text)

    def read(self, name):
        return [(self.folder / node / name).read_text() for node in NODES]

    def sync(self, *options, on="n1"):
        """Run the command, and return its exit code."""
        self.here, app = on, Mock(spec=App, client=self.client)
        code = CliRunner().invoke(command.sync, ["--yes", *options], obj=app, catch_exceptions=False).exit_code
        self.result = app.print_json.call_args and app.print_json.call_args.args[0]
        return code


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    cluster = Cluster(tmp_path, monkeypatch)
    cluster.run_group("a", "n1")
    cluster.run_group("b", "n2")
    assert cluster.sync() == cluster.sync() == 0
    return cluster


@pytest.mark.parametrize("on", NODES)
@pytest.mark.parametrize("changed", ["n1", "n2"])
def test_each_group_is_copied_from_its_own_node_and_a_shared_file_from_where_it_changed(cluster, on, changed):
    for node, name in (("n1", "a/table"), ("n2", "b/table"), (changed, "shared")):
        cluster.write(node, name, "new")
    assert cluster.sync(on=on) == 0
    assert cluster.read("a/table") == cluster.read("b/table") == cluster.read("shared") == ["new"] * 3


@pytest.mark.parametrize("changed_again", ["n1", "n2"])
def test_a_third_server_that_has_missed_changes_catches_up_in_one_sync(cluster, changed_again):
    cluster.run_group("a", "n1", NODES[:2])
    cluster.run_group("b", "n2", NODES[:2])
    cluster.write("n1", "shared", "missed")
    assert cluster.sync() == 0
    cluster.run_group("a", "n1")
    cluster.run_group("b", "n2")
    cluster.write(changed_again, "shared", "new")
    cluster.write("n2", "b/table", "new")
    assert cluster.sync() == 0
    assert cluster.read("shared") == cluster.read("b/table") == ["new"] * 3


def test_a_replaced_spare_gets_the_files_of_both_groups_in_one_sync(cluster):
    for node, name in (("n1", "a/table"), ("n2", "b/table"), ("n1", "shared")):
        cluster.write(node, name, "new")
    assert cluster.sync() == 0
    cluster.install("n3")
    assert cluster.sync("--force") == 0
    assert cluster.read("a/table") == cluster.read("b/table") == cluster.read("shared") == ["new"] * 3


@pytest.mark.parametrize("options", [(), ("--force",)])
def test_a_file_that_was_changed_on_two_active_nodes_waits_for_a_choice(cluster, options):
    cluster.write("n1", "shared", "one")
    cluster.write("n2", "shared", "two")
    assert cluster.sync(*options) == 1
    assert cluster.read("shared")[:2] == ["one", "two"]
    marked = {(t.source, t.target) for t in cluster.result.transfers for c in t.changes if c.conflict}
    assert marked == {("n1", "n2"), ("n2", "n1")}
    assert cluster.sync("--from-here", "--force", "--only", f"{cluster.live}/shared", on="n2") == 0
    assert cluster.read("shared") == ["two"] * 3


def test_a_change_that_cannot_reach_every_server_is_not_reported_as_equal(cluster):
    cluster.run_group("a", "n1", ("n1", "n2"))
    cluster.run_group("b", "n2", ("n2", "n3"))
    cluster.write("n2", "shared", "new")
    assert cluster.sync("--force", on="n2") == 1
    assert cluster.read("shared") == ["default", "new", "new"]


@pytest.mark.parametrize("options", [(), ("--force",)])
def test_a_replaced_server_that_already_runs_a_group_does_not_spread_its_defaults(cluster, options):
    cluster.write("n2", "shared", "good")
    assert cluster.sync() == 0
    cluster.install("n1")
    os.utime(cluster.folder / "n1/shared", (2**32, 2**32))
    assert cluster.sync(*options) == 1
    assert cluster.read("shared")[1:] == ["good", "good"]


def test_a_stopped_group_is_copied_even_if_its_last_node_was_removed(cluster):
    cluster.run_group("a", None, former="n9")
    cluster.write("n1", "a/table", "new")
    assert cluster.sync() == 0
    assert cluster.read("a/table") == ["new"] * 3


def test_a_running_group_is_reloaded_only_for_its_own_files(cluster):
    cluster.write("n1", "a/table", "new")
    assert (cluster.sync(), cluster.reloaded) == (0, [])
    cluster.write("n1", "shared", "new")
    assert (cluster.sync(), cluster.reloaded) == (0, [("n2", "b")])


def test_a_shared_file_must_pass_the_test_of_the_group_that_runs_on_the_target(cluster):
    cluster.broken.add(("n2", "b"))
    cluster.write("n1", "shared", "new")
    assert cluster.sync() == 1
    assert (cluster.read("shared")[1], cluster.reloaded) == ("default", [])


def test_a_copy_to_the_active_node_does_not_compile_a_table_that_is_being_edited_there(cluster):
    os.utime(cluster.folder / "n1/a/table.db", (0, 0))
    cluster.write("n3", "shared", "new")
    assert cluster.sync("--from-here", "--only", f"{cluster.live}/shared", on="n3") == 0
    assert (cluster.read("shared"), cluster.compiled) == (["new"] * 3, [])


def test_only_accepts_the_real_path_of_a_linked_file(cluster):
    """That is the path which the list of differences shows."""
    for node in NODES:
        (cluster.folder / node / "shared").rename(cluster.folder / node / "real")
        (cluster.folder / node / "shared").symlink_to("real")
    assert cluster.sync() == 0
    cluster.write("n3", "real", "new")
    assert cluster.sync("--from-here", "--only", f"{cluster.live}/real", on="n3") == 0
    assert cluster.read("real") == ["new"] * 3


def test_only_with_a_mistyped_path_is_no_success(cluster):
    with pytest.raises(SetupError):
        cluster.sync("--only", f"{cluster.live}/a/tabel")
    assert cluster.sync("--only", f"{cluster.folder}/n1/state") == 0, "certbot also names other certificates"
    assert cluster.sync("--only", f"{cluster.live}/a/table") == 0


@pytest.mark.parametrize("obstacle", ["folder", "link", "file"])
def test_a_file_that_has_no_place_on_the_spare_is_reported_and_the_others_are_copied(cluster, obstacle):
    cluster.write("n1", "a/tls/key", "new")
    cluster.write("n1", "a/table", "new")
    place = cluster.folder / "n3/a/tls"
    if obstacle == "folder":
        (place / "key").mkdir(parents=True)
    elif obstacle == "link":
        place.symlink_to("../elsewhere")
    else:
        place.touch()
    cluster.sync("--dry-run")
    assert not cluster.result.equal
    assert cluster.sync() == 1
    assert cluster.read("a/table") == ["new"] * 3


def test_attempts_that_keep_failing_do_not_push_out_the_backups(cluster, monkeypatch):
    monkeypatch.setattr("hamail.admin.sync.old_files.SYNCS_KEPT", 2)
    cluster.write("n3", "backups/sync-1/precious", "")
    cluster.write("n3", "backups/sync-2/precious", "")
    cluster.write("n1", "a/table", "new")
    replace_all = files.replace_all

    def immutable(entries, journal):
        if f"{cluster.live}/a/table" in entries:
            raise PermissionError(1, "Operation not permitted")
        replace_all(entries, journal)

    with monkeypatch.context() as patch:
        patch.setattr(files, "replace_all", immutable)
        assert cluster.sync() == 1
    assert sorted(os.listdir(cluster.folder / "n3/backups")) == ["sync-1", "sync-2"]
    assert cluster.sync() == 0
    assert sorted(os.listdir(cluster.folder / "n3/backups"))[:-1] == ["sync-2"]


@pytest.mark.parametrize("refusal", ["Host key verification failed.", "root@n2: Permission denied (publickey)."])
def test_a_reinstalled_server_s_refusal_names_the_command_that_fixes_it(tmp_path, monkeypatch, refusal):
    monkeypatch.setattr(peers, "KNOWN_HOSTS", tmp_path / "known_hosts")
    peers.KNOWN_HOSTS.write_text("hamail-n2 ssh-ed25519 AAAA mx2\n")
    monkeypatch.setattr(peers.programs, "run", Mock(return_value=Mock(code=255, stderr=refusal)))
    with pytest.raises(SetupError, match="hamailctl sync enable mx2"):
        peers.ask("n2", "mx2", b"")


def test_a_renamed_server_s_key_is_trusted_only_under_its_new_name(tmp_path, monkeypatch):
    """sshd uses the first line that has the key, and the old name is refused."""
    monkeypatch.setattr(peers, "KNOWN_HOSTS", tmp_path / "known_hosts")
    machine = Mock(path=lambda name: tmp_path / os.path.basename(name))
    for node, key in (("old", "a+"), ("other", "bb"), ("new", "a+")):
        peers.trust(machine, peers.CARD.search(f"hamail-sync:{node}:mx:{key * 34}:{key * 34}"), automatic=False)
    lines = (tmp_path / "authorized_keys").read_text().splitlines()
    assert [line.rpartition(":")[2] for line in lines] == ["other", "new"]


@pytest.mark.parametrize(
    ("line", "copied"),
    [
        ("smtp_bind_address = 192.0.2.11", False),
        ("inet_interfaces = 127.0.0.1,\n  [2001:db8::11]", False),
        ("smtp_bind_address = 192.0.2.100", True),
        ("proxy_interfaces = 192.0.2.11", True),
        ("# smtp_bind_address = 192.0.2.11", True),
    ],
)
def test_a_server_never_gets_another_server_s_own_address(cluster, line, copied):
    address = ResourceSpec(name="vip", agent="hamail:vip", parameters={"address": "192.0.2.100/24"})
    group = cluster.groups["a"]
    cluster.groups["a"] = msgspec.structs.replace(group, resources=(*group.resources, address))
    before = cluster.read("a/main.cf")[0]
    cluster.write("n1", "a/main.cf", changed := f"{before}biff = no\n{line}\n")
    assert cluster.sync() == (0 if copied else 1)
    assert cluster.read("a/main.cf")[1:] == [changed if copied else before] * 2
