"""hamail:postgresql on three real nodes. The tests take the place of the log, and judge by what psql sees."""

import json
import subprocess
from collections.abc import Iterator
from functools import partial

import pytest

from tests.cluster.conftest import NAME, SAY, missing
from tests.cluster.replication import preparation
from tests.lab import waiting
from tests.lab.lab import Lab, Missing

pytestmark = pytest.mark.debian(13)

AGENT = "/usr/lib/ocf/resource.d/hamail/postgresql"
PSQL = ["runuser", "-u", "postgres", "--", "psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c"]
DATA = "/var/lib/postgresql/*/main"
UNIT = "postgresql@$(ls /etc/postgresql)-main"
PATIENCE_S = 60


class Trio:
    """`primary` and `alone` are what the log would say."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.nodes = {name: lab.addresses.v4(name) for name in lab.nodes}
        self.primary, self.alone = "", {"n2", "n3"}

    def command(self, node: str, action: str, timeout_ms: int = 0, **terms: object) -> list[str]:
        nodes = " ".join(f"{name}={address}" for name, address in self.nodes.items())
        said = {"node": node, "nodes": nodes, "primary": self.primary, "alone": " ".join(self.alone)}
        said |= {"superseded": int(node in self.alone), "progress": 1, **terms}
        words = [f"OCF_RESKEY_CRM_meta_hamail_{key}={value}" for key, value in said.items()]
        return ["env", *words, f"OCF_RESKEY_CRM_meta_timeout={timeout_ms or ''}", AGENT, action]

    def act(self, node: str, action: str, code: int | None = 0, **terms: object) -> dict:
        done = self.lab.run(node, self.command(node, action, **terms), check=False, timeout_s=120)
        assert code in (None, done.returncode), f"{node} {action}: {done.returncode}\n{done.stdout}{done.stderr}"
        reports = [line.partition(" ")[2] for line in done.stdout.splitlines() if line.startswith("hamail-copy: ")]
        return json.loads(reports[0]) if reports else {}

    def sql(self, node: str, query: str) -> str:
        return self.lab.run(node, [*PSQL, query]).stdout.strip()

    def has(self, node: str, word: str) -> bool:
        return self.sql(node, f"SELECT count(*) FROM notes WHERE word = '{word}'") == "1"

    def write(self, word: str) -> None:
        self.sql(self.primary, f"INSERT INTO notes VALUES ('{word}')")

    def hanging_write(self, word: str) -> subprocess.Popen:
        command = [*PSQL, f"INSERT INTO notes VALUES ('{word}')"]
        client = self.lab.nodes[self.primary].popen(command, stderr=subprocess.DEVNULL)
        waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        until(lambda: self.sql(self.primary, waits) == "1" or client.poll() is not None, "the commit waits")
        assert client.poll() is None, "the commit did not wait for the copy"
        return client

    def link(self, peer: str) -> str:
        return self.act(self.primary, "replicate")["peers"][peer]["link"]

    def promote(self, node: str, **terms: object) -> None:
        self.primary, self.alone = "", set(self.nodes) - {node}
        self.act(node, "promote", **terms)
        self.primary = node

    def join(self, node: str, **terms: object) -> None:
        """As hamail brings an old copy back."""

        def follows() -> bool:
            if self.act(node, "replicate", **terms)["role"] == "stopped":
                self.act(node, "start", **terms)
            return self.link(node) in ("close", "in-step")

        until(follows, f"{node} follows")
        self.alone.discard(node)
        until(lambda: self.link(node) == "in-step", f"{node} is in step")

    def leave(self, node: str) -> None:
        self.alone.add(node)
        self.act(self.primary, "replicate")
        self.act(node, "stop")

    def kept(self, node: str) -> int:
        return len(self.lab.run(node, f"ls -d {DATA}.before-*", check=False).stdout.split())

    def signal(self, node: str, title: str, signal: str) -> None:
        pid = self.sql(node, f"SELECT pid FROM pg_stat_activity WHERE backend_type = '{title}'")
        self.lab.run(node, ["kill", f"-{signal}", pid])


until = partial(waiting.until, limit_s=PATIENCE_S)


@pytest.fixture(scope="module")
def started() -> Iterator[Trio]:
    lab = Lab(f"{NAME[:7]}p", **SAY)
    try:
        lab.up(hamail=False, packages=["postgresql"], volatile=True)
        trio = Trio(lab)
        assert trio.act("n1", "monitor", 7, nodes="")["role"] == "stopped", "it is not hamail's yet"
        trio.sql("n1", "CREATE TABLE notes (word text)")
        for name in trio.nodes:
            for _ in range(2):
                lab.run(name, preparation.prepare("postgresql", name, trio.nodes, first=name == "n1"))
        assert trio.act("n2", "monitor", 7)["data"] == "partial"
        for action in ("validate-all", "demote", "start"):
            trio.act("n1", action)
        trio.promote("n1")
        yield trio
    except Missing as error:
        missing(error)
    finally:
        lab.down()


@pytest.fixture
def trio(started: Trio) -> Trio:
    """n1 is the primary, n2 is in step, and n3 is stopped."""
    if started.primary != "n1":
        started.join("n1")
        started.act(started.primary, "demote")
        started.promote("n1")
    started.leave("n3")
    started.join("n2")
    return started


def test_a_commit_waits_until_the_log_gives_the_copy_up(trio: Trio) -> None:
    assert trio.sql("n1", "SELECT client_dn FROM pg_stat_ssl WHERE ssl") == "/O=hamail/OU=lab/CN=n2"
    trio.signal("n2", "walreceiver", "STOP")
    client = trio.hanging_write("released")
    until(lambda: trio.act("n1", "monitor", 8)["peers"]["n2"]["link"] == "away", "the silent copy counts as away")
    seen = trio.act("n1", "replicate")
    assert seen["waiting"] and seen["peers"]["n2"]["lag_bytes"] > 0 and seen["peers"]["n2"]["lag_ms"] > 0
    assert client.poll() is None
    trio.alone.add("n2")
    trio.act("n1", "replicate")
    assert client.wait(PATIENCE_S) == 0
    trio.signal("n2", "walreceiver", "CONT")


def test_a_copy_is_not_in_step_while_commits_can_still_pass_it(trio: Trio) -> None:
    trio.alone.add("n2")
    trio.act("n1", "replicate")
    trio.write("alone")
    trio.signal("n1", "checkpointer", "STOP")
    trio.alone.discard("n2")
    assert trio.link("n2") == "close"
    assert trio.sql("n1", "SELECT sync_state FROM pg_stat_replication") == "sync", "PostgreSQL itself says otherwise"
    trio.signal("n2", "walreceiver", "STOP")
    trio.write("passes")
    trio.signal("n1", "checkpointer", "CONT")
    assert trio.link("n2") != "in-step"
    trio.signal("n2", "walreceiver", "CONT")
    until(lambda: trio.link("n2") == "in-step", "in step")
    trio.sql("n1", "ALTER SYSTEM SET synchronous_standby_names = ''")
    trio.sql("n1", "SELECT pg_reload_conf()")
    until(lambda: trio.act("n1", "monitor", 8)["peers"]["n2"]["link"] == "left-behind", "the override is noticed")


def test_only_hamail_makes_it_writable_and_a_restart_loses_nothing(trio: Trio) -> None:
    trio.leave("n2")
    trio.write("only here")
    by_hand = "pg_ctlcluster $(ls /etc/postgresql) main"
    trio.lab.run("n1", f"systemctl stop {UNIT}; runuser -u postgres -- {by_hand} start")
    assert trio.sql("n1", "SELECT pg_is_in_recovery()") == "t"
    assert trio.act("n1", "monitor")["role"] == "copy"
    trio.act("n1", "demote")
    assert trio.lab.run("n1", "pidof postgres", check=False).stdout == ""
    trio.lab.run("n1", f"rm {DATA}/standby.signal; systemctl start {UNIT}")
    assert trio.sql("n1", "SELECT pg_is_in_recovery()") == "t"
    trio.promote("n1")
    trio.write("before the cut")
    trio.lab.cut("n1")
    trio.lab.on("n1")
    trio.act("n1", "monitor", 7)
    trio.act("n1", "start", primary="")
    trio.promote("n1")
    assert trio.has("n1", "only here") and trio.has("n1", "before the cut")
    until(lambda: trio.lab.run("n1", f"systemctl is-active {UNIT}", check=False).returncode == 0, "the unit is active")


@pytest.mark.parametrize("action", ["demote", "abort"])
def test_a_waiting_commit_fails_and_is_rewound_once_the_log_allows_it(trio: Trio, action: str) -> None:
    kept = trio.kept("n1")
    trio.act("n2", "stop")
    client = trio.hanging_write(action)
    trio.act("n1", action, timeout_ms=5000)
    assert client.wait(PATIENCE_S) != 0
    trio.act("n1", "demote")
    trio.act("n2", "start")
    trio.promote("n2")
    trio.act("n1", "start", superseded=0)
    assert trio.act("n1", "replicate", superseded=0)["role"] == "copy" and trio.has("n1", action)
    if action == "demote":  # A copy that has just joined the group keeps its writes, and says so.
        assert trio.act("n1", "replicate", superseded=0, new=1)["data"] == "diverged" and trio.has("n1", action)
    if action == "abort":
        until_it_rewinds = 'setsid "$@" & until pgrep -x pg_rewind; do kill -0 $! || exit; done; kill -KILL -$!'
        trio.lab.run("n1", ["bash", "-c", until_it_rewinds, "-", *trio.command("n1", "start")])
        assert trio.act("n1", "monitor", 7)["data"] == "partial"
        trio.act("n1", "start", 1, primary="")
        kept += 1  # half rewound data is replaced
    trio.join("n1")
    assert not trio.has("n1", action) and trio.kept("n1") == kept


def test_three_nodes_and_a_lagged_copy(trio: Trio) -> None:
    hour = {"delay": 3_600_000}
    trio.join("n3", **hour)
    trio.write("late")
    until(lambda: trio.has("n2", "late"), "applied on n2")
    assert not trio.has("n3", "late") and trio.act("n3", "monitor", **hour)["replay_ms"] > 0
    trio.signal("n3", "walreceiver", "STOP")
    client = trio.hanging_write("for both")
    trio.signal("n3", "walreceiver", "CONT")
    assert client.wait(PATIENCE_S) == 0
    trio.act("n1", "demote")
    trio.promote("n3", **hour)
    assert trio.has("n3", "late") and trio.has("n3", "for both")
    trio.join("n1", superseded=0)  # after a clean demotion nothing has to be rewound
    trio.join("n2", superseded=0)


def test_two_timelines_of_the_same_number_are_told_apart(trio: Trio) -> None:
    trio.act("n1", "demote")
    for node in ("n2", "n1"):
        trio.act(node, "start", primary="")
        trio.promote(node)
        trio.write(f"twin of {node}")
        if node == "n2":
            trio.act(node, "demote")
    trio.act("n2", "start")
    assert trio.act("n2", "monitor")["data"] == "diverged" and trio.has("n2", "twin of n2")
    trio.act("n2", "promote", 1)
    kept = trio.kept("n2")
    trio.act("n2", "seed")
    trio.join("n2")
    assert trio.has("n2", "twin of n1") and not trio.has("n2", "twin of n2") and trio.kept("n2") == kept + 1


def test_other_data_in_the_primary_s_folder_is_not_promoted(trio: Trio) -> None:
    folder = trio.lab.run("n1", f"echo {DATA}").stdout.strip()
    trio.lab.run("n1", f"runuser -u postgres -- pg_basebackup -c fast -D {folder}.backup")
    trio.lab.run("n1", f"runuser -u postgres -- /usr/lib/postgresql/*/bin/initdb -N {folder}.empty")
    trio.write("after the backup")
    trio.act("n1", "demote")
    trio.lab.run("n1", f"mv {folder} {folder}.real")
    for other, data in (("backup", "stale"), ("empty", "diverged")):
        trio.lab.run("n1", f"mv {folder}.{other} {folder}")
        assert trio.act("n1", "monitor", 7)["data"] == data
        trio.act("n1", "start", primary="")
        trio.act("n1", "promote", 1)
        trio.act("n1", "stop")
        trio.lab.run("n1", f"rm -r {folder}")
    trio.lab.run("n1", f"mv {folder}.real {folder}")
    trio.act("n1", "start", primary="")
    trio.promote("n1")
    assert trio.has("n1", "after the backup")


def test_the_database_s_user_cannot_make_root_replace_another_folder(trio: Trio) -> None:
    conf = "/etc/postgresql/*/main/postgresql.conf"
    trio.lab.run("n3", "mkdir /etc/precious && touch /etc/precious/file")
    trio.lab.run("n3", f"""runuser -u postgres -- sh -c "echo data_directory = \\'/etc/precious\\' >>$(ls {conf})" """)
    try:
        trio.act("n3", "seed", 1)
        assert trio.lab.run("n3", "find /etc/precious* -user root").stdout == "/etc/precious\n/etc/precious/file\n"
    finally:
        trio.lab.run("n3", f"sed -i /precious/d {conf}")


def test_a_new_copy_that_does_not_start_is_not_copied_again_and_again(trio: Trio) -> None:
    typo, kept = "$(ls -d /etc/postgresql/*/main/conf.d)/typo.conf", trio.kept("n3")
    trio.lab.run("n3", f"echo no_such_setting = 1 >{typo}")
    for action in ("seed", "start", "start"):
        trio.act("n3", action, 1)
    trio.lab.run("n3", f"rm {typo}")
    trio.join("n3")
    assert trio.kept("n3") == kept + 1


def test_wal_for_an_absent_copy_is_bounded(trio: Trio) -> None:
    trio.leave("n2")
    for name in ("max_slot_wal_keep_size", "wal_keep_size"):
        trio.sql("n1", f"ALTER SYSTEM SET {name} = '16MB'")
    trio.sql("n1", "SELECT pg_reload_conf()")
    for _ in range(4):
        trio.write("filler")
        trio.sql("n1", "SELECT pg_switch_wal(); CHECKPOINT")
    trio.sql("n1", "ALTER SYSTEM RESET ALL")
    trio.sql("n1", "SELECT pg_reload_conf()")
    trio.act("n2", "start")
    until(lambda: "WAL" in trio.act("n2", "replicate").get("detail", ""), "it says what it lacks")
    assert trio.act("n2", "monitor")["data"] == "diverged"
    trio.act("n2", "seed")
    trio.join("n2")


def test_renewed_certificates_and_a_higher_limit_reach_the_copy(trio: Trio) -> None:
    from hamail.pki.authority import issue

    new = trio.lab.folder / "pki/renewed"
    issue(trio.lab.folder / "pki/ca", "lab", "n1", new)
    text = (new / "database.pem").read_text()
    trio.lab.nodes["n1"].run("cat >/etc/hamail/pki/database.pem", input=text)
    nothing_due = "mkdir -p /run/systemd/system/hamail-renew.service.d; cd /run/systemd/system/hamail-renew.service.d"
    trio.lab.run("n1", f"{nothing_due}; printf '[Service]\\nExecStart=\\nExecStart=/bin/true\\n' >quiet.conf")
    trio.lab.run("n1", "systemctl daemon-reload; systemctl start hamail-renew")
    assert trio.lab.run("n1", "cat /var/lib/hamail-postgresql/*/node.pem").stdout == text
    trio.lab.run("n1", "pg_conftool set max_connections 120")
    for action in ("demote", "start"):
        trio.act("n1", action, primary="")
    trio.promote("n1")
    until(lambda: trio.act("n2", "monitor", None)["role"] == "failed", "the copy reports its failed replay")
    trio.act("n2", "stop")
    trio.join("n2")
    assert trio.sql("n2", "SHOW max_connections") == "120"


def test_doctor_and_the_way_back_to_one_server(trio: Trio) -> None:
    script = (
        "from hamail.services.postgresql.checks import mistakes; print(*(m.name for m in mistakes({}) if m.unsafe))"
    )
    look = ["/usr/lib/hamail/bin/python", "-c", script]
    assert trio.lab.run("n1", look).stdout.split() == []
    trio.sql("n1", "CREATE ROLE hasty; ALTER ROLE hasty SET synchronous_commit = local")
    assert trio.lab.run("n1", look).stdout.split() == ["postgresql-commit"]
    trio.act("n1", "demote")
    for _ in range(2):
        trio.lab.run("n1", preparation.undo("postgresql"))
    trio.write("by itself")
    trio.lab.cut("n1")
    trio.lab.on("n1")
    trio.write("after a boot")
    ours = "SELECT rolname FROM pg_roles WHERE rolname ~ 'hamail' UNION SELECT slot_name FROM pg_replication_slots"
    assert trio.sql("n1", ours) == ""
    assert trio.lab.run("n1", "grep -rl hamail /etc/postgresql", check=False).stdout == ""
