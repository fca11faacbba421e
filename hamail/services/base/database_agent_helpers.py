"""Code that the agents for PostgreSQL and MariaDB share: files, certificates, listen addresses and warnings."""

import errno
import re
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from hamail.core.model.base import DATABASE_KEY_FILE
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.replica import CopyReport, Mistake, Role, Terms
from hamail.ocf.saved_state import read_note, write_note
from hamail.system.disk import Owner, RealDisk, write_atomically
from hamail.system.processes import boottime_s

WARNING_LIFETIME_S = 60  # The monitor repeats a saved warning for this long.
WARNINGS_MAX = 8


class DatabaseUnreachable(Failure):
    """The database on another node cannot be queried."""

    def __init__(self, server: str, why: str) -> None:
        super().__init__(Code.GENERIC, f"{server} cannot be queried: {' '.join(why.split())}")


def read_or_empty(file: Path) -> str:
    try:
        return file.read_text(errors="surrogateescape")
    except (FileNotFoundError, NotADirectoryError):
        return ""


def write_if_changed(file: Path, text: str, mode: int = 0o644, *, group: int = -1, durable: bool = True) -> bool:
    """Replace a file atomically. Return False, and change nothing, if the file already contains `text`."""
    if file.exists() and read_or_empty(file) == text:
        return False
    replace_file(file, text, mode, group=group, durable=durable)
    return True


def replace_file(file: Path, text: str, mode: int = 0o644, *, group: int = -1, durable: bool = True) -> None:
    """Replace a file atomically, and safely even in a folder of the database's user or with two concurrent writers."""
    data = text.encode(errors="surrogateescape")
    write_atomically(RealDisk(), file, data, mode=mode, owner=Owner(gid=group), durable=durable, private_draft=True)


def key_and_certificate(pki: Path) -> str:
    """Return the key and certificate with which the database logs in on other nodes. Raises OSError.

    The node's own key is used if no database key exists yet.
    """
    with suppress(FileNotFoundError):
        return (pki / DATABASE_KEY_FILE).read_text()
    node_pem = (pki / "node.pem").read_text()
    return node_pem if "PRIVATE KEY-----" in node_pem else (pki / "node.key").read_text() + node_pem


def certificate_files(pki: Path) -> dict[str, str]:
    """Return the TLS files that a database needs, by file name. Raises OSError.

    The key and the certificate share a file, so that they change together.
    """
    return {"ca.pem": (pki / "ca.pem").read_text(errors="surrogateescape"), "node.pem": key_and_certificate(pki)}


def install_certificates(folder: Path, files: Mapping[str, str], group: int) -> bool:
    """Copy the TLS files into `folder`, as the database cannot read hamail's folder. Return True if any changed."""
    changes = [write_if_changed(folder / name, text, 0o640, group=group) for name, text in files.items()]
    return any(changes)


def files_are_outdated(folder: Path, files: Mapping[str, str]) -> bool:
    return any(read_or_empty(folder / name) != text for name, text in files.items())


def certificate_mistakes(folder: Path, files: Mapping[str, str], database: str) -> Iterator[Mistake]:
    """Yield a finding for doctor if the database's copies of the TLS files are outdated."""
    if files_are_outdated(folder, files):
        text = f"{database} does not use this node's latest certificate yet"
        yield Mistake("certificate", text, "Run: systemctl start hamail-renew")


def key_mistakes(pki: Path, database: str) -> Iterator[Mistake]:
    """Yield a finding for doctor if the database has no key of its own, and so uses the node's key."""
    if not (pki / DATABASE_KEY_FILE).exists():
        text = f"{database} has no key of its own yet, so its system user can read this node's key"
        remedy = "Upgrade hamail on the node with the CA, and run: systemctl start hamail-renew"
        yield Mistake("node-key", text, remedy)


def lacks_local_address(address: str) -> bool:
    """True if `address` is an IP address that no interface of this machine has. False for a host name."""
    try:
        family, kind, _, _, place = socket.getaddrinfo(address, 0, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(place)
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def record_listen_address(database: str, terms: Terms) -> None:
    """Record that the database listens on this node's current address, so that it is not restarted again for that."""
    write_note(f"{database}.address", terms.nodes.get(terms.node, "none"))


def fail_replica_on_old_address(
    report: CopyReport, database: str, terms: Terms, listens: Callable[[str], bool]
) -> CopyReport:
    """Return `report`, marked as failed if this replica must restart to listen on the node's new address.

    `terms` has hamail's instructions for the replica, with this node's name and each node's address.
    """
    address = terms.nodes.get(terms.node)
    if report.role is not Role.COPY or not address or read_note(f"{database}.address") == address:
        return report
    if listens(address):
        record_listen_address(database, terms)
        return report
    return replace(report, role=Role.FAILED, detail=f"it needs a restart to listen on {address}")


def save_warning(database: str, warning: str) -> None:
    """Save a warning, so that the agent's next `monitor` calls report it.

    hamail-executor drops the warnings of `replicate`, so that action cannot report them directly.
    """
    write_note(
        f"{database}.warnings",
        "".join(_recent_warnings(database)) + f"{boottime_s():.0f} {' '.join(warning.split())}\n",
    )


def report_saved_warnings(call: Call, database: str) -> None:
    """Report the warnings that `save_warning` stored. Repeats are harmless, as the executor records each only once."""
    for line in _recent_warnings(database):
        call.warn(line.partition(" ")[2])


def _recent_warnings(database: str) -> list[str]:
    """Return the saved warnings that have not expired. Each is a line of the form "SECONDS TEXT"."""
    lines = re.findall(r"(?m)^((\d+) .*\n)", read_note(f"{database}.warnings"))
    return [line for line, moment_s in lines if boottime_s() - int(moment_s) < WARNING_LIFETIME_S][-WARNINGS_MAX:]


def ended_connections_warning(count: int, database: str) -> str:
    connections = "1 client connection" if count == 1 else f"{count} client connections"
    return f"{connections} to the copy of {database} had to be ended, because readers can delay its promotion"
