"""Manages hamail's two MariaDB accounts: one for the peer node, and one for the local agent.

The peer logs in with a certificate. The agent logs in with a password that only root can read.

When run as a program with the argument SOCKET, this module gives the server a renewed certificate and creates the
agent's account. Unit files run it as `hamail.ocf.mariadb_peer`, the name that it had in earlier releases.
"""

import base64
import grp
import os
import re
import sys
from contextlib import suppress
from pathlib import Path

from hamail.ocf import commands
from hamail.ocf.codes import Code, Failure
from hamail.ocf.replica import Terms
from hamail.ocf.saved_state import note_path
from hamail.services.base.database_agent_helpers import (
    DatabaseUnreachable,
    certificate_files,
    files_are_outdated,
    install_certificates,
)
from hamail.services.mariadb.client import AGENT_USER, PASSWORD_FILE, PEER_USER_PREFIX, Row, Session, quoted
from hamail.services.mariadb.errors import ServerUnresponsive
from hamail.services.mariadb.settings import CA, CERTIFICATE, CERTIFICATES, KEY, OWNER
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.locks import LockBusy, locked

PKI = Path("/etc/hamail/pki")
AGENT_ACCOUNT = f"'{AGENT_USER}'@'localhost'"
ACCOUNT_LOCK = "mariadb-account"
ACCOUNT_LOCK_WAIT_S = 10.0
# The privileges of the peer node's account. The last four let the peer dump the data to build its replica.
PEER_PRIVILEGES = "REPLICATION SLAVE, SLAVE MONITOR, BINLOG MONITOR, SELECT, SHOW VIEW, TRIGGER, EVENT"
QUERY_TIMEOUT_S = 3.0
# A command prefix that runs the MariaDB client with a private /etc/hosts, in which the peer's node name resolves. The
# client must connect by node name, because it checks that name against the peer's certificate. But node names may not
# be in DNS.
WITH_PRIVATE_HOSTS_FILE = ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"')


def copy_certificates() -> bool:
    """Copy the node's certificates to MariaDB's folder, and return True if any has changed."""
    files = certificate_files(PKI)
    if not files_are_outdated(CERTIFICATES, files):
        return False
    group = grp.getgrnam(OWNER).gr_gid
    CERTIFICATES.mkdir(exist_ok=True)
    os.chown(CERTIFICATES, 0, group)
    CERTIFICATES.chmod(0o750)
    return install_certificates(CERTIFICATES, files, group)


def create_agent_account(session: Session) -> None:
    """Create the agent's MariaDB account with a new password, unless the session is already logged in with it.

    The account is not replicated, so each node creates its own. Raises OSError if the password cannot be saved, or if
    another process keeps the lock.
    """
    if session.user == AGENT_USER:
        return
    password = f"Aa1-{os.urandom(24).hex()}"  # The prefix satisfies plugins that check password strength.
    session.query("SET old_passwords = 0")
    try:
        # Lock, because after an upgrade the agent and the certificate renewal may create the account at the same time.
        with locked(note_path(ACCOUNT_LOCK), wait_s=ACCOUNT_LOCK_WAIT_S):
            identity = f"IDENTIFIED BY {quoted(password)} PASSWORD EXPIRE NEVER"
            session.query(f"CREATE OR REPLACE USER {AGENT_ACCOUNT} {identity}")
            session.query(f"GRANT ALL ON *.* TO {AGENT_ACCOUNT} WITH GRANT OPTION")
            write_atomically(RealDisk(), PASSWORD_FILE, password.encode(), mode=0o600)
    except LockBusy as busy:
        raise TimeoutError(busy.reason) from None


def allow_logins(session: Session, terms: Terms) -> None:
    """Let the agent and the peers log in, and load a renewed certificate."""
    if copy_certificates():
        session.query("FLUSH LOCAL SSL")
    # If the password file cannot be written, as on a full disk, the agent keeps logging in as root for now.
    with suppress(OSError):
        create_agent_account(session)
    rows = session.query("SELECT User, x509_subject FROM mysql.user WHERE Host = '%' AND Repl_slave_priv = 'Y'")
    subjects_by_user = {row["User"]: row["x509_subject"] for row in rows}
    for peer in terms.peers:
        subject = f"/O=hamail/OU={_cluster_name()}/CN={peer}"
        if subjects_by_user.get(PEER_USER_PREFIX + peer) != subject:
            account = f"{quoted(PEER_USER_PREFIX + peer)}@'%'"
            session.query(f"CREATE OR REPLACE USER {account} REQUIRE SUBJECT {quoted(subject)}")
            session.query(f"GRANT {PEER_PRIVILEGES} ON *.* TO {account}")


def peer_command(program: str, terms: Terms, peer: str, port: str) -> list[str]:
    """Return the command line with which one of MariaDB's programs logs in on the peer."""
    if peer not in terms.nodes:
        raise Failure(Code.CONFIGURED, f"the address of {peer} is not known")
    hosts = note_path(f"mariadb-hosts-{peer}")
    line = f"{terms.nodes[peer]} {peer}\n"
    if not hosts.exists() or hosts.read_text() != line:
        hosts.write_text(line)
    login = ["--protocol=tcp", f"--host={peer}", f"--port={port}", f"--user={PEER_USER_PREFIX}{terms.node}"]
    tls = [f"--ssl-ca={CA}", f"--ssl-cert={CERTIFICATE}", f"--ssl-key={KEY}", "--ssl-verify-server-cert"]
    return [*WITH_PRIVATE_HOSTS_FILE, str(hosts), commands.require_program(program), "--no-defaults", *login, *tls]


def query_peer(terms: Terms, peer: str, port: str, statement: str, seconds: float = QUERY_TIMEOUT_S) -> Row:
    """Run a statement on the peer, and return the first row, or {} if there is none. Raises DatabaseUnreachable."""
    argv = [*peer_command("mariadb", terms, peer, port), "--batch", f"--execute={statement}"]
    try:
        done = commands.run(argv, seconds)
    except Failure:
        raise DatabaseUnreachable(f"MariaDB on {peer}", f"no answer within {seconds:g} s") from None
    if done.code:
        raise DatabaseUnreachable(f"MariaDB on {peer}", done.last_line)
    # The first line has the columns' names and the second one the first row, both separated by tabs.
    names, _, values = done.stdout.partition("\n")
    cells = values.partition("\n")[0].split("\t")
    # Pad the row, because stripping the output's trailing whitespace has removed any empty cells at its end.
    cells += [""] * names.count("\t")
    return {name: cell for name, cell in zip(names.split("\t"), cells, strict=False) if name}


def _cluster_name() -> str:
    """Return the cluster's name from the URI in the node's certificate, such as hamail://NAME/."""
    body = CERTIFICATE.read_text().partition("BEGIN CERTIFICATE-----")[2].partition("-----")[0]
    match = re.search(rb"hamail(?:-database)?://([a-z0-9-]+)/", base64.b64decode(body))
    if match is None:
        raise Failure(Code.ARGUMENTS, f"{PKI / CERTIFICATE.name} is not the certificate of a node")
    return match[1].decode()


if __name__ == "__main__":
    renewed = copy_certificates()
    with suppress(ServerUnresponsive), Session(sys.argv[1], QUERY_TIMEOUT_S) as server:
        if renewed:
            server.query("FLUSH LOCAL SSL")
        create_agent_account(server)
