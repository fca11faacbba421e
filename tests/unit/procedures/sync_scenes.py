"""Scenes of `sync`, `sync enable` and `sync disable`."""

import shlex
from types import SimpleNamespace
from unittest.mock import Mock

from hamail.admin import local_node
from hamail.admin.ssh import keys
from hamail.admin.sync import enabling, files, peers
from hamail.admin.sync.copying import Options, SyncFiles
from hamail.admin.sync.enabling import DisableSync, EnableSync
from hamail.admin.sync.peers import Introduction
from hamail.services.base.setup_host import Machine
from hamail.system.programs import Result
from tests.unit.admin.sync.kit import Cluster
from tests.unit.procedures.kit import Scene, files_in, kill_point

OLD = {"a/table": b"default", "a/table.db": b"", "a/gone": b"old", "shared": b"default"}
NEW = {"a/table": b"new", "a/table.db": b"compiled", "a/keys/key": b"key", "shared": b"new"}
OTHER = Introduction("n2", "mx2", "b" * 68, "c" * 68)
OWN_LINE = "ssh-ed25519 AAAA administrator\n"


class SyncToABusyNode(Scene):
    """n2 is the spare of the group `a`, and runs the group `b`, which uses one of the files too."""

    procedure = SyncFiles

    def __init__(self, folder, patch):
        self.servers = Cluster(folder, patch)
        self.cluster = self.servers.client
        self.servers.run_group("a", "n1", ("n1", "n2"))
        self.servers.run_group("b", "n2", ("n2",))
        for node in ("n1", "n2"):
            self.servers.write(node, "a/gone", "old")
        assert self.run().equal
        self.servers.path("n1", "a/gone").unlink()
        for name in ("a/table", "a/keys/key", "shared"):
            self.servers.write("n1", name, NEW[name].decode())

    def make(self, context):
        return SyncFiles(context, Options(), open_far_pair=Mock())

    def snapshot(self):
        return files_in(self.servers.folder, ignoring=("state",))

    def _files_of_n2(self):
        found = files_in(self.servers.folder / "n2")
        return {name: content for name, content in found.items() if name in OLD | NEW}

    def after_interruption(self):
        """n2 boots, which completes an interrupted change. It then has all old files or all new ones."""
        live = self.servers.live
        (self.servers.folder / "n2").rename(live)
        files.finish(live / "state/journal")
        live.rename(self.servers.folder / "n2")
        assert self._files_of_n2() in (OLD, NEW)

    def verify(self):
        assert self._files_of_n2() == NEW
        assert "old" in self.servers.kept("n2", "a/gone")
        assert ("n2", "b") in self.servers.reloaded
        self.servers.write("n1", "shared", "later")
        assert self.run().equal, "no conflict is left behind"


class SetupScene(Scene):
    """n1 is a folder, and has a systemd that only notes which units are enabled."""

    def __init__(self, folder, patch):
        self.folder = folder
        self.enabled = set()
        self.sent = []  # The commands that were run on the other server.
        self.remote_result = Result("ssh", 0, f"run this:\n  hamailctl sync enable {OTHER}\n".encode())
        self.machine = Machine(folder, self._systemctl)
        self.authorized_keys = self.machine.path(keys.AUTHORIZED_KEYS)
        self.host_key = self.machine.path(str(keys.HOST_KEY))
        self.state = peers.state_folder(self.machine)
        for file, text in ((self.authorized_keys, OWN_LINE), (self.host_key, f"ssh-ed25519 {'h' * 68} root@n1")):
            file.parent.mkdir(parents=True)
            file.write_text(text)
        self.state.parent.mkdir(parents=True)
        self.nodes = {name: SimpleNamespace(witness=name == "n3") for name in ("n1", "n2", "n3")}
        self.retired = {}
        spec = SimpleNamespace(name="mail", nodes=self.nodes, groups={})
        self.cluster = Mock(state=lambda: SimpleNamespace(spec=spec, roster=SimpleNamespace(retired=self.retired)))
        patch.setattr(local_node, "own_name", lambda: "n1")
        patch.setattr(enabling.programs, "run", self._ssh)

    def _systemctl(self, words):
        kill_point()
        units = {word for word in words if word.startswith("hamail-")}
        if words[1] == "enable":
            self.enabled |= units
        elif words[1] == "disable":
            self.enabled -= units
        elif words[1:] == ["start", peers.FINISH]:
            files.finish(self.state / peers.JOURNAL.name)
        return Result("systemctl", 0)

    def _ssh(self, words, _timeout_s):
        kill_point()
        if not self.remote_result.code:
            self.sent.append(shlex.split(words[-1]))
        return self.remote_result

    def snapshot(self):
        return files_in(self.folder), sorted(self.enabled), list(self.sent)

    def after_interruption(self):
        assert self.authorized_keys.read_text().startswith(OWN_LINE)
        if OTHER.key in self.authorized_keys.read_text():
            assert peers.FINISH in self.enabled, "a sync that is cut off would stay half done"


class EnableOverSsh(SetupScene):
    procedure = EnableSync

    def make(self, context):
        return EnableSync(context, "10.0.0.12", manual=False)

    def verify(self):
        command = "/usr/lib/hamail/bin/hamail-run peer n2"
        line = f'restrict,command="{command}" ssh-ed25519 {OTHER.key} hamail-sync:n2\n'
        assert self.authorized_keys.read_text() == OWN_LINE + line
        assert (self.state / "known_hosts").read_text() == f"hamail-n2 ssh-ed25519 {OTHER.host_key} mx2\n"
        public_key = keys.public_key_of((self.state / "key").read_text())
        assert (self.state / "key.pub").read_text().strip() == public_key
        assert peers.find_introduction(self.sent[-1][-1]).key == public_key.split()[1]
        assert (self.state / "key").stat().st_mode & 0o077 == 0
        assert self.machine.path(peers.HOOK).stat().st_mode & 0o100
        assert self.enabled == {peers.TIMER, peers.FINISH}


class DisableAfterAPowerCut(SetupScene):
    procedure = DisableSync

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        peers.own_introduction(self.machine, "n1")
        peers.trust(self.machine, OTHER)
        peers.set_triggers(self.machine, automatic=True)
        (folder / ".half.hamail-sync").write_text("new")
        (self.state / peers.JOURNAL.name).write_text(f'{{"{folder}/half":true}}')

    def make(self, context):
        return DisableSync(context)

    def verify(self):
        assert self.authorized_keys.read_text() == OWN_LINE
        assert not self.state.exists()
        assert not self.machine.path(peers.HOOK).exists()
        assert not self.enabled
        assert (self.folder / "half").read_text() == "new"
