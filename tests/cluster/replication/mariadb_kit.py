"""What the tests in `test_mariadb` share with other tests."""

from tests.cluster.databases import Database
from tests.lab import cluster
from tests.lab.cluster import WITNESS
from tests.lab.node import Node

SCHEMA = """mariadb -e "CREATE DATABASE mail; CREATE TABLE mail.notes (id BIGINT PRIMARY KEY);
GRANT ALL ON mail.* TO writer@'%' IDENTIFIED BY 'secret'" """
CLIENT = ["mariadb", "--skip-ssl", "--user=writer", "--password=secret", "--connect-timeout=1", "--skip-reconnect"]
# As docs/reference/services.md describes it.
SALVAGE = """systemd-run --quiet --unit=kept -p Type=notify mariadbd --no-defaults --user=mysql --datadir={} \
--socket=/run/mysqld/kept.sock --skip-networking --skip-slave-start --log-bin=binlog --server-id=1
mariadb --socket=/run/mysqld/kept.sock -N mail -e 'SELECT id FROM notes'; systemctl stop kept"""


def furnish(node: Node) -> None:
    small = "[mariadbd]\nbind_address = *\nskip_name_resolve = 1\ninnodb_log_file_size = 8M\n"
    cluster.write(node.root / "etc/mysql/mariadb.conf.d/90-lab.cnf", small)
    if node.name == WITNESS:
        for link in (node.root / "etc/systemd/system").glob("*.wants/mariadb.*"):
            link.unlink()


MARIADB = Database(
    agent="mariadb",
    packages=["mariadb-server"],
    # The mirror may have a newer version, which would need newer versions of MariaDB's other packages too.
    server_package="dpkg-query --show --showformat='${Package}=${Version}' mariadb-server",
    furnish=furnish,
    schema=SCHEMA,
    client=lambda address: [*CLIENT, f"--host={address}", "--unbuffered", "-N", "mail"],
    local=["mariadb", "-N", "mail", "-e"],
    kept="/var/lib/mysql.before-seed-*",
    salvage=SALVAGE.format,
    seeds_itself=False,
)
