"""Ordinary work on a pair with both databases. The tests build on each other."""

from collections.abc import Iterator

import pytest

from hamail.services.base.database_agent_helpers import ended_connections_warning
from tests.cluster.conftest import NAME, SAY, missing
from tests.cluster.reasons import find
from tests.cluster.replication import preparation
from tests.cluster.world import BUILD, World, spares
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.lab import Lab, Missing
from tests.manual import labs

PATIENCE_S = 90
COMMIT_S = 30
KINDS = ("postgresql", "mariadb")
CLIENTS = {
    "postgresql": ["runuser", "-u", "postgres", "--", "psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c"],
    "mariadb": ["mariadb", "--password=secret", "-N", "mail", "-e"],
}
RESOURCE = '\n[groups.mail.resources.{0}]\nagent = "hamail:{0}"\n'
TYPOS = {
    "postgresql": ("/etc/postgresql/*/main/postgresql.conf", "max_conections = 200"),
    "mariadb": ("/etc/mysql/mariadb.conf.d/50-server.cnf", "max_conections = 200"),
}
AGENT = "'hamail-agent'@localhost"


class Pair(World):
    written = 0

    def sql(self, kind: str, node: str, query: str) -> str:
        return self.nodes[node].run([*CLIENTS[kind], query], timeout_s=COMMIT_S).stdout.strip()

    def write(self) -> None:
        self.written += 1
        for kind in KINDS:
            self.sql(kind, self.active, f"INSERT INTO notes VALUES ({self.written})")

    def has_all(self, node: str) -> bool:
        return all(self.sql(kind, node, "SELECT count(*) FROM notes") == str(self.written) for kind in KINDS)

    def until_whole(self) -> None:
        def whole() -> bool:
            copies = self.group().get("copies", ())
            return len(copies) == 4 and all(copy["current"] and find(copy, "standing.current") for copy in copies)

        self.until(whole, PATIENCE_S, "all copies are current")
        self.wait_healthy(PATIENCE_S)

    def switch(self) -> None:
        """Replication has to connect again, in the other direction."""
        source = self.active
        self.until(self.spares_fit, PATIENCE_S, "the spare passes its self-test")
        self.ctl(source, f"switchover mail --to {other(source)} --yes", timeout_s=PATIENCE_S)
        self.until_whole()
        self.write()
        self.until(lambda: self.has_all(source), PATIENCE_S, "all rows have arrived")

    def readers_of_the_key(self, node: str) -> set[str]:
        """The database users that can read the node's private key anywhere in the usual folders."""
        line = self.nodes[node].run("grep -A2 'BEGIN PRIVATE' /etc/hamail/pki/node.pem").stdout.split()[-1]
        search = ["grep", "-rqsF", "-e", line, "/etc/hamail", "/etc/mysql", "/var/lib/hamail-postgresql"]
        run = self.nodes[node].run
        return {
            u for u in ("postgres", "mysql") if not run(["runuser", "-u", u, "--", *search], check=False).returncode
        }

    def doubt(self, node: str) -> str:
        self.spares_fit()  # asks for a new self-test if the last one failed
        return next(str(c["doubt"] or "") for c in self.group()["candidates"] if c["node"] == node)

    def add_typo(self, node: str, kind: str) -> None:
        self.nodes[node].run("echo '{1}' >>$(ls {0})".format(*TYPOS[kind]))

    def remove_typo(self, node: str, kind: str) -> None:
        self.nodes[node].run(f"sed -i /max_conections/d {TYPOS[kind][0]}")


@pytest.fixture(scope="module")
def pair() -> Iterator[Pair]:
    pair = Pair(Lab(f"{NAME[:7]}t", **SAY))
    try:
        labs.pair(pair.lab, "postgresql", "mariadb-server")
        pair.nodes = pair.lab.nodes
        pair.lab.run(WITNESS, "systemctl stop mariadb postgresql")
        pair.lab.run("n1", "mariadb -e 'CREATE DATABASE mail'")
        for kind in KINDS:
            pair.sql(kind, "n1", "CREATE TABLE notes (id int PRIMARY KEY)")
        pair.ctl("n1", "stop mail --yes")
        addresses = {node: pair.lab.addresses.v4(node) for node in MAIL_NODES}
        for node in MAIL_NODES:
            for kind in KINDS:
                pair.lab.run(node, preparation.prepare(kind, node, addresses, first=node == "n1"), timeout_s=PATIENCE_S)
        pair.apply(pair.source() + "".join(map(RESOURCE.format, KINDS)))
        pair.ctl("n1", "start mail --yes", timeout_s=PATIENCE_S)
        pair.ctl("n1", "copies seed mail n2 mariadb --yes", timeout_s=PATIENCE_S)
        pair.until_whole()
        pair.write()
        yield pair
    except Missing as error:
        missing(error)
    finally:
        try:
            if pair.nodes:
                pair.save_logs(BUILD / "cluster-logs/database-troubles.txt", mail=False)
        finally:
            pair.lab.down()


def test_replication_continues_under_a_new_certificate_authority(pair: Pair) -> None:
    def keys() -> set[str]:
        files = "/etc/mysql/hamail/node.pem /var/lib/hamail-postgresql/*/node.pem"
        return {
            word for node in MAIL_NODES for word in pair.lab.run(node, f"sha1sum {files} | cut -c-40").stdout.split()
        }

    before = keys()
    pair.ctl("n1", "pki rotate --ca --yes")
    for _ in range(5):
        for node in pair.nodes:
            pair.lab.run(node, "systemctl reset-failed hamail-renew; systemctl start hamail-renew")
    assert [pair.lab.run(n, "grep -c 'BEGIN CERT' /etc/mysql/hamail/ca.pem").stdout for n in MAIL_NODES] == ["1\n"] * 2
    assert len(keys() - before) == 2 and not any(map(pair.readers_of_the_key, MAIL_NODES))
    pair.switch()


def test_a_password_for_root_changes_nothing_even_for_a_seed(pair: Pair) -> None:
    pair.sql("mariadb", pair.active, "ALTER USER root@localhost IDENTIFIED BY 'secret'")
    assert pair.lab.run(pair.active, "mariadb -e 'DO 1'", check=False).returncode
    pair.ctl(pair.active, f"copies seed mail {other(pair.active)} mariadb --yes", timeout_s=PATIENCE_S)
    pair.until_whole()
    pair.write()


def test_a_refused_login_rules_the_spare_out_and_restarts_nothing(pair: Pair) -> None:
    primary, spare = pair.active, other(pair.active)
    servers = [pair.main_pid(node, "mariadb") for node in MAIL_NODES]
    pair.sql("mariadb", primary, f"ALTER USER {AGENT} ACCOUNT LOCK")
    try:
        pair.until(lambda: not spares(pair.group()), 15, "the spare is ruled out")
        pair.until(lambda: pair.alert("service-degraded"), 15, "the primary's refusal is reported")
        pair.write()
        assert not pair.alert("writes-wait")
        pair.sql("mariadb", spare, "STOP SLAVE IO_THREAD")
        pair.until(lambda: pair.alert("writes-wait"), 15, "the alert about waiting writes")
        for node in MAIL_NODES:
            assert pair.lab.run(node, "ls /run/hamail-agents/mariadb.silent", check=False).returncode, (
                "it would restart"
            )
    finally:
        pair.sql("mariadb", spare, "START SLAVE")
        pair.sql("mariadb", primary, f"ALTER USER {AGENT} ACCOUNT UNLOCK")
    pair.until_whole()
    assert [pair.main_pid(node, "mariadb") for node in MAIL_NODES] == servers


@pytest.mark.parametrize("kind", KINDS)
def test_a_typo_on_the_spare_refuses_a_switchover_and_shows_in_the_status(pair: Pair, kind: str) -> None:
    spare = other(pair.active)
    pair.add_typo(spare, kind)
    try:
        assert "max_conections" in str(pair.refusal(pair.active, f"switchover mail --to {spare} --yes"))
        pair.until(lambda: "max_conections" in pair.doubt(spare), PATIENCE_S, "the status names the typo")
    finally:
        pair.remove_typo(spare, kind)
    pair.until(pair.spares_fit, PATIENCE_S, "the spare passes its self-test again")


def test_neither_readers_nor_a_typo_on_the_spare_hold_up_a_failover(pair: Pair) -> None:
    """The promoted PostgreSQL then has to release its commits with that typo in its files."""
    lost, spare = pair.active, other(pair.active)
    pair.sql("postgresql", spare, "ALTER SYSTEM SET max_standby_streaming_delay = -1")
    pair.sql("postgresql", spare, "ALTER SYSTEM SET max_standby_archive_delay = -1")
    pair.sql("postgresql", spare, "SELECT pg_reload_conf()")
    readers = {
        "postgresql": ("BEGIN; LOCK notes IN ACCESS SHARE MODE; SELECT pg_sleep(900)", "pg_stat_activity", "PgSleep"),
        "mariadb": ("LOCK TABLES notes READ; DO SLEEP(900)", "information_schema.processlist", "User sleep"),
    }
    for kind, (query, view, state) in readers.items():
        pair.lab.run(spare, ["systemd-run", f"--unit=reader-{kind}", *CLIENTS[kind], query])
        pair.until(lambda k=kind, v=view, s=state: s in pair.sql(k, spare, f"SELECT * FROM {v}"), 15, "it reads")
    pair.sql("postgresql", lost, "ALTER TABLE notes ADD COLUMN word text")
    pair.write()
    pair.add_typo(spare, "postgresql")
    pair.lab.cut(lost)
    print(f"active after {pair.until_active(spare, PATIENCE_S):.1f} s")
    assert pair.has_all(spare)
    pair.write()
    assert pair.lab.run(spare, "systemctl is-active reader-postgresql reader-mariadb", check=False).returncode
    for title in ("PostgreSQL", "MariaDB"):
        words = ended_connections_warning(1, title).partition(title)[0] + title
        pair.until(lambda words=words: words in pair.told(), 15, f"the events name the reader of {title}")
    assert not pair.logged(spare, "hamail-executor", "crit")
    pair.lab.on(lost)
    pair.until_whole()
    lines = pair.ctl_json(spare, "doctor", code=None, timeout_s=PATIENCE_S)["lines"]
    pair.remove_typo(spare, "postgresql")
    assert "postgresql.conf:" in str(lines), [line for line in lines if "postgresql" in str(line)]


def test_a_typo_on_the_primary_does_not_keep_commits_waiting(pair: Pair) -> None:
    primary = pair.active
    pair.lab.run(primary, f"printf 'work_mem 4 MB MB\\nfsink' >>$(ls {TYPOS['postgresql'][0]})")
    pair.ctl(primary, f"copies suspend mail {other(primary)}", timeout_s=PATIENCE_S)
    pair.write()
    changed = pair.lab.run(primary, f"grep -h '^# hamail' {TYPOS['postgresql'][0]}").stdout.splitlines()
    assert [line.rpartition(": ")[2] for line in changed] == ["work_mem 4 MB MB", "fsink"]
    pair.ctl(primary, f"copies resume mail {other(primary)}")
    pair.until_whole()


def test_the_databases_follow_a_new_address_and_an_old_release_raises_an_alert(pair: Pair) -> None:
    spare = other(pair.active)
    old = pair.lab.addresses.v4(spare)
    new = f"{old.rpartition('.')[0]}.42"

    def listens(address: str) -> bool:
        sockets = pair.lab.run(spare, "ss -Hltn").stdout
        return all(f"{address}:{port}" in sockets for port in (5432, 3306))

    # The lab's MariaDB listens on all addresses. This one is to name its own, and to call itself an old release.
    options = f"[mariadbd]\\nbind_address=127.0.0.1,{old}\\nversion=10.11.6-MariaDB\\n"
    pair.lab.run(spare, f"printf '{options}' >/etc/mysql/mariadb.conf.d/zz.cnf; systemctl stop mariadb")
    pair.until(lambda: listens(old), PATIENCE_S, "the copy is started again")
    pair.until_whole()

    pair.lab.run(spare, f"sysctl -qw net.ipv4.conf.eth0.promote_secondaries=1; ip address add {new}/24 dev eth0")
    pair.ctl(pair.active, f"node renumber {spare} --address {new} --yes", timeout_s=PATIENCE_S)
    pair.lab.run(spare, f"ip address del {old}/24 dev eth0")
    pair.write()
    pair.until(lambda: listens(new), PATIENCE_S, "both databases listen on the new address")
    pair.until_whole()
    pair.until(pair.spares_fit, PATIENCE_S, "the spare passes its self-test")
    pair.ctl(spare, f"switchover mail --to {spare} --yes", timeout_s=PATIENCE_S)
    pair.until(lambda: all(copy["current"] for copy in pair.group()["copies"]), PATIENCE_S, "the copies are current")
    pair.write()
    pair.until(lambda: pair.has_all(other(spare)), PATIENCE_S, "all rows have arrived")
    pair.until(lambda: "10.11.6" in pair.alert("service-degraded").get("text", ""), 15, "the alert names the release")
