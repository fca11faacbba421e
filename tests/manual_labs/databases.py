"""Hidden steps for the databases in docs/07-what-moves.md."""

import shutil
from pathlib import Path

from tests.cluster.world import BUILD
from tests.lab import apt, debian
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.image import ARCHIVES
from tests.manual.reader import Reader

PACKAGES = ("postgresql", "mariadb-server")
PSQL = "runuser -u postgres -- psql -At"
INSTALL_S = 900
# The package offers to upgrade the PostgreSQL cluster, and the default answer is No.
INSTALL = f"""set -e
DEBIAN_FRONTEND=noninteractive apt-get -qy --no-install-recommends -o Dpkg::Options::=--force-unsafe-io \
    -o Dpkg::Options::=--force-confold install {ARCHIVES}-13/*.deb
rm -r {ARCHIVES}-13
"""


def prepare(reader: Reader) -> None:
    """Gives n1 a row in each database, and both servers a common domain for their system mail."""
    reader.step_run(WITNESS, "systemctl stop postgresql mariadb")
    reader.step_run("n1", f"{PSQL} -c 'CREATE TABLE users AS SELECT 1 AS id'")
    reader.step_run("n1", "mariadb -e 'CREATE DATABASE mail; CREATE TABLE mail.users AS SELECT 1 AS id'")
    for name in MAIL_NODES:
        reader.step_run(name, "postconf -e myorigin=example.test")
    reader.step_healthy()


def archives(root: Path) -> Path:
    """Debian 13's database servers, with everything that they need on the system in `root`."""
    kept = BUILD / "packages-databases-trixie"
    if not kept.is_dir():
        work = kept.with_suffix(".partial")
        shutil.rmtree(work, ignore_errors=True)
        apt.update(work, debian.TRIXIE)
        (work / "files").mkdir()
        apt.download(work, root, PACKAGES, work / "files")
        shutil.move(work / "files", kept)
        shutil.rmtree(work)
    return kept


def upgrade(reader: Reader, name: str) -> None:
    """Stands in for the upgrade of the whole server. hamail, Postfix and Dovecot stay those of Debian 12."""
    node = reader.lab.nodes[name]
    shutil.copytree(archives(node.root), node.root / f"{ARCHIVES}-13".lstrip("/"))
    print(node.run(INSTALL, timeout_s=INSTALL_S).stdout, file=reader.transcript)


def add_row(reader: Reader, name: str, number: int) -> None:
    reader.step_run(name, f"mariadb -e 'INSERT INTO mail.users VALUES ({number})'")
    reader.step_run(name, f"{PSQL} -c 'INSERT INTO users VALUES ({number})'")
    reader.step_healthy()


def upgrade_spare(reader: Reader) -> None:
    reader.step_healthy()
    upgrade(reader, "n2")
    add_row(reader, "n1", 2)


def upgrade_other_server(reader: Reader) -> None:
    """Mail ends on n2, and the upgraded MariaDB on n1 follows it."""
    upgrade(reader, "n1")
    reader.step_active("n2")
    add_row(reader, "n2", 3)
    rows = "SELECT CONCAT('rows=', count(*), ' on ', version()) FROM mail.users"
    reader.step_until("n1", "rows=3 on 11.8", f'mariadb -Ne "{rows}"')
    for name in MAIL_NODES:
        reader.step_until(name, "11.8", "cat /var/lib/mysql/*_upgrade_info")
    purge = "SELECT CONCAT('purge=', @@slave_connections_needed_for_purge)"
    reader.step_until("n1", "purge=0", f'mariadb -Ne "{purge}"')


def check_postgresql_17(reader: Reader) -> None:
    """Mail ends on n1, and PostgreSQL 17 on n2 follows it with all rows."""
    reader.step_active("n1")
    reader.step_run("n1", f"{PSQL} -c 'INSERT INTO users VALUES (4)'")
    rows = "SELECT 'rows=' || count(*) || ' on ' || version() FROM users"
    reader.step_until("n2", "rows=4 on PostgreSQL 17", f'{PSQL} -c "{rows}"')
    reader.step_healthy()


def check_both_writable(reader: Reader) -> None:
    reader.step_healthy()
    for number, name in enumerate(MAIL_NODES, 4):
        reader.step_run(name, f"mariadb -e 'INSERT INTO mail.users VALUES ({number})'")
