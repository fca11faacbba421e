"""What the tests in `test_postgresql` share with other tests."""

from tests.cluster.databases import Database
from tests.lab.cluster import WITNESS
from tests.lab.node import Node

PSQL = ["psql", "-XAtq", "-v", "ON_ERROR_STOP=1"]
SCHEMA = "CREATE TABLE notes (id bigint PRIMARY KEY); CREATE USER writer; GRANT INSERT ON notes TO writer"


def furnish(node: Node) -> None:
    (etc,) = node.root.glob("etc/postgresql/*/main")
    (etc / "conf.d/lab.conf").write_text("listen_addresses = '*'\n")
    with (etc / "pg_hba.conf").open("a") as rules:
        rules.write("host postgres writer 10.88.0.0/16 trust\n")
    if node.name == WITNESS:
        (etc / "start.conf").write_text("manual\n")


def salvage(folder: str) -> str:
    """As docs/reference/services.md describes it."""
    control = f"runuser -u postgres -- /usr/lib/postgresql/$v/bin/pg_ctl -s -D {folder}"
    options = "-c config_file=/dev/null -c hba_file=/etc/postgresql/$v/main/pg_hba.conf -c listen_addresses= -p 5499"
    return f"""set -e; cd /; v=$(ls /etc/postgresql)
        {control} -l {folder}/log -o "{options}" start
        runuser -u postgres -- psql -XAt -p 5499 -c 'SELECT id FROM notes'
        {control} stop"""


POSTGRESQL = Database(
    agent="postgresql",
    packages=["postgresql"],
    server_package="echo postgresql-$(ls /etc/postgresql)",
    furnish=furnish,
    schema=f"runuser -u postgres -- psql -c '{SCHEMA}'",
    client=lambda address: [*PSQL, f"host={address} user=writer dbname=postgres sslmode=disable"],
    local=["runuser", "-u", "postgres", "--", *PSQL, "-c"],
    kept="/var/lib/postgresql/*/main.before-*",
    salvage=salvage,
)
