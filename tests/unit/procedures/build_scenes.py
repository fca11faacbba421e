"""`join` on a bare machine. The issuer, the gate, the keys and the files are real; sshd, apt and useradd are fakes."""

import os
import re
import stat
from types import SimpleNamespace

from hamail.admin.setup import ca_node
from hamail.admin.setup.building import access, build, gate, renumbering, software
from hamail.admin.setup.building.messages import Blueprint, Contents
from hamail.admin.setup.migration import owner_ids
from hamail.admin.ssh import keys, single
from hamail.admin.sync import peers, server
from hamail.admin.sync.files import Entry
from hamail.admin.twin import accounts, installing
from hamail.admin.twin.accounts import Account, Accounts
from hamail.entry_points import EntryPoint
from hamail.pki.enrolment.tokens import Token, decode_token
from hamail.system.errors import SetupError
from hamail.system.packages import dpkg
from hamail.system.programs import Result, read_head
from tests.unit.admin.setup.kit import Bench
from tests.unit.admin.setup.migration_kit import write
from tests.unit.procedures.kit import in_another_process, kill_point
from tests.unit.procedures.setup_scenes import CLUSTER, SecondServer

POSTFIX = '[groups.mail.resources.postfix]\nagent = "hamail:postfix"\n'
SETTINGS = "inet_interfaces = {}, 10.0.0.100\nmynetworks = 10.0.0.11\n"
# sshd must make room for vmail, and vmail for postfix.
PRESENT_IDS = {"sshd": 101, "vmail": 102}
WANTED_IDS = {"postfix": 102, "vmail": 101}


class BareServer(SecondServer):
    points_max = 60

    def __init__(self, folder, patch):
        super().__init__(folder, patch)
        self.settings_file = self.root / "etc/copied.cf"
        self.file_owners = dict(PRESENT_IDS)  # Each account has one file, which is named after it.
        self._write_users(PRESENT_IDS)
        self.machine.run = self._run
        self._set_up_first_server()
        self.cluster.state().roster = SimpleNamespace(retired={})
        self.cluster.state().spec = self.first_ca.load_spec()
        for machine in (self.first, self.machine):
            write(machine.path(str(keys.HOST_KEY)), keys.public_key_of(keys.new_private_key()))
            machine.path("/root").mkdir()
            machine.path("/var/lib").mkdir(parents=True, exist_ok=True)
        patch.setattr(access, "send", self.sshd)
        patch.setattr(gate.ssh_peers, "send", self._log_in_for_sync)
        patch.setattr(build, "installed_packages", set)
        patch.setattr(software, "require_available", lambda *_: None)
        patch.setattr(installing, "install", lambda *_: self.machine.programs.add("postconf"))
        patch.setattr(owner_ids, "require_same_ids", lambda *_: None)
        patch.setattr(build.settings, "is_local_host", lambda address: address in self.machine.addresses())
        patch.setattr(server, "BACKUPS", self.root / "backups")
        patch.setattr(server, "STATE", peers.state_folder(self.machine))
        patch.setattr(server, "JOURNAL", peers.state_folder(self.machine) / "journal")

    def _set_up_first_server(self):
        room = self.room
        room.cluster_file.write_text(CLUSTER + POSTFIX)
        write(room.folder / "node.toml", 'node = "n1"\n')
        self.first = Bench(room.folder)
        self.first.said[("systemctl",)] = (0, "")
        self.first_ca = ca_node.CaNode(
            folder=room.folder / "keep",
            cluster_file=room.cluster_file,
            node_file=room.folder / "node.toml",
            tokens=room.tokens,
        )
        users = {name: Account(uid, 8, "mail", "", "/", "/bin/false", "") for name, uid in WANTED_IDS.items()}
        self.blueprint = Blueprint(
            node="n1",
            release=dpkg.release(),
            packages={"postfix": "3.7"},
            accounts=Accounts(uids=WANTED_IDS, users=users),
        )
        self.settings = SETTINGS.format("10.0.0.11")
        original = SimpleNamespace(blueprint=lambda: self.blueprint, contents=self._contents)
        self.patch.setattr(gate, "source_for", lambda *_: original)
        self.patch.setattr(ca_node, "Token", lambda **given: Token(**given | {"host": "127.0.0.1", "port": room.port}))

    def _contents(self):
        entry = Entry(stat.S_IFREG | 0o600, self.settings.encode(), str(os.geteuid()), str(os.getegid()))
        introduction = peers.own_introduction(self.first, "n1")
        return Contents(entries={str(self.settings_file): entry}, introduction=str(introduction))

    def new_token(self, **changes):
        options = {"node": "n2", "witness": False} | changes
        if "hamail-sync:" in self.admitted_keys(self.first):
            options["kind"] = ""  # A repeated command is only refused, and its key would look like a leftover.
        with in_another_process():
            return decode_token(self.first_ca.create_token(self.first, self.first_ca.load_spec(), "n1", **options))

    def admitted_keys(self, machine):
        return read_head(machine.path(keys.AUTHORIZED_KEYS))

    def sshd(self, _machine, token, address, request):
        kill_point()
        key = re.escape(keys.public_key_of(keys.private_key_from(token.ssh_seed)))
        line = re.search(
            rf'from="{address}",.*{EntryPoint.BUILD_SERVER.word} (.*)" {key}', self.admitted_keys(self.first)
        )
        if line is None:
            raise access.NotAdmitted("Permission denied")
        token_id, kind, *nodes = line[1].split()
        handlers = gate.Gate(self.first, self.cluster, self.first_ca, token_id, kind, nodes).handlers()
        with in_another_process():
            return single.answer_once(handlers, request)

    def _log_in_for_sync(self, node, *_):
        if "hamail-sync:" not in self.admitted_keys(self.first if node == "n1" else self.machine):
            raise SetupError("Permission denied")

    def uids(self):
        return {name: account.uid for name, account in accounts.read_users(self.root).items()}

    def _write_users(self, uids):
        assert len(set(uids.values())) == len(uids), "two users have the same ID"
        write(self.root / "etc/passwd", "".join(f"{name}:x:{uid}:8::/:/bin/false\n" for name, uid in uids.items()))

    def _run(self, words):
        if words[0] not in ("useradd", "usermod", "sh"):
            return self.machine.answer(words)
        kill_point()
        with in_another_process():
            if words[0] == "sh":
                old, new = map(int, re.search(r"renumber -uid (\d+) (\d+)", words[-1]).groups())
                self.file_owners = {name: new if uid == old else uid for name, uid in self.file_owners.items()}
            else:
                self._write_users(self.uids() | {words[-1]: int(re.search(r"--uid=(\d+)", " ".join(words))[1])})
        return Result(words[0], 0)

    def verify(self):
        super().verify()
        assert WANTED_IDS.items() <= self.uids().items()
        assert self.file_owners.items() <= self.uids().items()
        assert self.settings_file.read_text() == SETTINGS.format("10.0.0.12")
        assert re.findall(r"(?m)\S+$", self.admitted_keys(self.first)) == ["hamail-sync:n2"]
        assert re.findall(r"(?m)\S+$", self.admitted_keys(self.machine)) == ["hamail-sync:n1"]
        assert build.load_record(self.layout.etc) is None
        assert not self.machine.path(renumbering.JOURNAL).exists()

    def assert_hamail_is_in_charge(self):
        assert peers.TIMER in self.machine.at_boot
        self.machine.at_boot -= {peers.TIMER, peers.FINISH, "--now"}
        super().assert_hamail_is_in_charge()
