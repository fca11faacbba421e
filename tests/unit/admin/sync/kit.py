"""Three mail servers and a far server for tests of sync.

Each server's files are a folder, which is moved to a common path while that server answers a request. Only SSH, the
trial of the new files and the programs are replaced.
"""

import os
import shutil
import stat
import time
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

from click.testing import CliRunner

from hamail import peer_requests as forced_command
from hamail.admin import good_state, local_node, spare_test
from hamail.admin.procedure.exit_codes import exit_code_of
from hamail.admin.procedure.model import Context
from hamail.admin.ssh import peers as ssh_peers
from hamail.admin.ssh import single
from hamail.admin.sync import automatic, history, outdated_services, peers, server, system_users, trial
from hamail.admin.sync.far_transfer import FarPair
from hamail.admin.sync.files import Entry
from hamail.admin.sync.messages import SYNC
from hamail.admin.sync.server import Server
from hamail.admin.sync.transfer import Transfer
from hamail.admin.twin import following
from hamail.cli import procedures
from hamail.cli.app import App
from hamail.cli.commands import sync as command
from hamail.cli.usage.sync import sync as sync_command
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.rehearsals import Finding, Verdict
from hamail.core.model.state import Phase, Trigger
from hamail.services.shared_settings import shared_files
from hamail.system.errors import HamailError, SetupError
from hamail.system.programs import Result
from tests.unit.procedures.kit import in_another_process, kill_point

NODES = ("n1", "n2", "n3")
FAR = "far"


def next_tick():
    """Wait until the clock that stamps the files has passed this moment."""
    now_s = time.time()
    while time.clock_gettime(history.CLOCK_OF_FILES) <= now_s:
        time.sleep(0.001)


class Moves(list):
    """The moves that a cluster has recorded."""

    def add(self, group, source, trigger=Trigger.NODE_LOST, why=""):
        next_tick()
        about = {"group": group, "source": source, "trigger": trigger, "reason": why}
        self.append(SimpleNamespace(id=len(self) + 1, started_at_ms=time.time() * 1000, **about))
        next_tick()


def group_view(name, nodes):
    """Return the status of a healthy group whose spares have not rehearsed yet."""
    candidates = [SimpleNamespace(node=node, eligible=True, flaws="", proof=None) for node in nodes]
    return SimpleNamespace(name=name, troubles={}, clients=None, candidates=candidates)


class LocalFarPair(FarPair):
    def __init__(self, here, cluster):
        self._mounts = [cluster.live / "disk"]
        super().__init__(here.sharing(self._mounts), Transfer(source=here.name, target=FAR, groups=["a"]))
        self._cluster = cluster

    def _send(self, node, request):
        far = Server(FAR, self._cluster.client).sharing(self._mounts)
        return single.answer_once([SYNC.answered_by(far.answer)], request)


class Cluster:
    """The groups `a` and `b` each have a Postfix instance with a table of its own. Both use the file `shared`."""

    def __init__(self, folder, patch):
        self.folder = folder
        self.live = folder / "live"
        self.here = "n1"  # The node on which the command runs.
        self.answering = ""
        self.nodes = {name: SimpleNamespace(address=name, witness=False) for name in NODES}
        self.groups = {}
        self.states = {}
        self.reloaded = []  # Pairs of a node and a group or filter.
        self.compiled = []
        self.broken = set()  # The pairs of a node and a group whose Postfix would not start.
        self.down = set()
        self.present_flaws = {}
        self.new_flaws = {}
        self.reload_code = 0
        self.during_trial = lambda: None
        spec = SimpleNamespace(name="mail", groups=self.groups, nodes=self.nodes)
        self.roster = SimpleNamespace(retired={})
        self.moves = Moves()
        self.rehearsal = Verdict.PASSED
        self.missing = []  # What the active node has stopped doing for its users.
        state = SimpleNamespace(spec=spec, roster=self.roster, group=self.states.get, moves=self.moves)
        self.client = Mock(state=lambda: state)
        self.client.status().groups = []
        self.app = Mock(spec=App, client=self.client, json=True)
        self._replace_machine(patch)
        self._replace_programs(patch)
        for node in NODES:
            self.install(node)

    def _replace_machine(self, patch):
        for method in ("answer", "listed_files", "files_it_has_had"):
            patch.setattr(Server, method, self._on_its_own_files(getattr(Server, method)))
        patch.setattr(automatic, "watch_files_of", self._on_its_own_files(automatic.watch_files_of))
        for name, path in {"STATE": "state", "JOURNAL": "state/journal", "BACKUPS": "backups"}.items():
            patch.setattr(server, name, self.live / path)
        patch.setattr(server, "trusted_path", lambda _: None)
        patch.setattr(outdated_services, "PROC", self.folder / "proc")
        patch.setattr(shared_files, "RULES", self.live / "sync.conf")
        patch.setattr(peers, "KNOWN_HOSTS", self.folder)
        patch.setattr(peers, "RUN", self.folder / "run")
        patch.setattr(peers, "PENDING", self.folder / "pending")
        patch.setattr(local_node, "own_name", lambda: self.here)
        patch.setattr(system_users, "own_accounts", dict)
        patch.setattr(procedures, "context_of_this_machine", self._context)
        for name in ("os.fsync", "os.fdatasync"):
            patch.setattr(name, lambda _: None)

    def _replace_programs(self, patch):
        patch.setattr(ssh_peers, "send", self.send)
        patch.setattr(forced_command, "ControlClient", lambda: self.client)
        patch.setattr(command, "open_far_pair", lambda here, *_: nullcontext(LocalFarPair(here, self)))
        patch.setattr(trial, "try_files", self._try_files)
        patch.setattr(following, "follow_if_due", lambda *_: None)
        patch.setattr(spare_test, "examine", lambda *_: Finding(verdict=self.rehearsal))
        patch.setattr(good_state, "missing_now", lambda *_: self.missing)
        patch.setattr(trial, "run", self._reload)

    def _context(self, cluster, console, **_):
        return Context(cluster=cluster, machine=None, console=console)

    def _on_its_own_files(self, method):
        def there(node, *arguments):
            with nullcontext() if self.answering else self._being(node.name):
                return method(node, *arguments)

        return there

    @contextmanager
    def _being(self, node):
        with in_another_process():
            (self.folder / node).rename(self.live)
        self.answering = node
        try:
            yield
        finally:
            self.answering = ""
            with in_another_process():
                self.live.rename(self.folder / node)

    def send(self, node, _address, request, **_):
        if node in self.down:
            raise SetupError("no route to host")
        asking = self.here
        self.here = node
        try:
            return single.answer_once(forced_command.handlers_for(asking, request), request)
        finally:
            self.here = asking

    def _try_files(self, services, mounts, entries):
        self.during_trial()
        if any((self.answering, service.config[-1]) in self.broken for service in services):
            raise SetupError("it would not start")
        if entries is None:
            return {}, self.present_flaws.get(self.answering, [])
        tables = list(trial.tables_to_compile(services, [] if self.answering == FAR else mounts, entries))
        self.compiled += [(self.answering, table) for table in tables]
        table = Entry(stat.S_IFREG | 0o644, b"compiled", str(os.geteuid()), str(os.getegid()), 2**32)
        return dict.fromkeys(tables, table), self.new_flaws.get(self.answering, [])

    def _reload(self, *words):
        kill_point()
        self.reloaded.append((self.answering, os.path.basename(words[2])))
        return Result(words[0], self.reload_code)

    def install(self, node):
        shutil.rmtree(self.folder / node, ignore_errors=True)
        self.write(node, "state/key.pub", os.urandom(8).hex())
        self.write(node, "shared", "default")
        for group in "ab":
            maps = f"cidr:{self.live}/shared hash:{self.live}/{group}/table"
            self.write(node, f"{group}/main.cf", f"alias_maps =\ntransport_maps = {maps}\n")
            self.write(node, f"{group}/table", "default")
            self.write(node, f"{group}/table.db", "")
            os.utime(self.path(node, f"{group}/table.db"), (2**32, 2**32))

    def run_group(self, name, owner, nodes=NODES, former=None, *, far=False):
        resources = [ResourceSpec(name=name, agent="hamail:postfix", parameters={"config_dir": f"{self.live}/{name}"})]
        if far:
            resources.append(ResourceSpec(name="far", agent="hamail:far", parameters={"server": FAR}))
        self.groups[name] = GroupSpec(name=name, nodes=nodes, resources=tuple(resources))
        self.states[name] = SimpleNamespace(owner=owner, former=former, maintenance=None, epoch=1)
        self.states[name].phase = Phase.ACTIVE if owner else Phase.IDLE

    def move(self, name, owner, trigger=Trigger.NODE_LOST, why=""):
        self.moves.add(name, self.states[name].owner, trigger, why)
        self.states[name].owner = owner
        self.states[name].epoch += 1
        self.client.status().groups = [group_view(group, NODES) for group in self.groups]

    def path(self, node, name):
        return self.folder / node / name

    def write(self, node, name, text):
        self.path(node, name).parent.mkdir(parents=True, exist_ok=True)
        self.path(node, name).write_text(text)
        self.path(node, name).chmod(0o644)

    def read(self, name):
        return [self.path(node, name).read_text() for node in NODES]

    def kept(self, node, name):
        """Return the contents that this file has in the node's backups."""
        files = [backup / str(self.live / name).lstrip("/") for backup in sorted(self.path(node, "backups").glob("*"))]
        return [file.read_text() for file in files if file.exists()]

    def conflicts(self):
        found = {}
        for transfer in self.result.transfers:
            for change in transfer.changes:
                if change.conflict:
                    found[transfer.target, os.path.relpath(change.path, self.live)] = change.conflict
        return found

    def sync(self, *options, on="n1", yes=True):
        """Run the command, and return its exit code."""
        self.here = on
        self.app.print_json.reset_mock()
        words = ["--yes", *options] if yes else options
        try:
            code = CliRunner().invoke(sync_command, words, obj=self.app, catch_exceptions=False).exit_code
        except HamailError as error:
            return exit_code_of(error)
        self.result = self.app.print_json.call_args.args[0]
        return code
