"""Define where the status page listens and who may see it. `hamailctl page enable` writes these settings."""

import hashlib
import hmac
import ipaddress
import os
import re
from pathlib import Path
from urllib.parse import urlsplit

from msgspec import Struct

from hamail.api.messages import DEFAULT_SOCKET
from hamail.system.stored_records import EssentialRecord

SETTINGS_FILE = Path("/etc/hamail/page.json")
DEFAULT_ADDRESS = "127.0.0.1"
DEFAULT_PORT = 7463
PORT_MIN = 1024
_BRACKETED_ADDRESS = re.compile(r"\[(.*)\](?::(.*))?")  # Matches "[::1]" and "[::1]:8080".
_ADDRESS_AND_PORT = re.compile(r"([^:]*):([^:]*)")  # Matches "192.0.2.13:8080".
# The ports that the status page must not use, because the cluster's services need them on an active node.
RESERVED_PORTS = {
    3306: "MariaDB",
    4190: "ManageSieve",
    5432: "PostgreSQL",
    7461: "hamaild",
    7462: "hamail's issuer",
    **dict.fromkeys((8891, 8893, *range(10023, 10029), *range(11332, 11335)), "a common mail filter"),
}


class PasswordHash(Struct, frozen=True):
    salt: bytes
    scrypt: bytes

    @classmethod
    def from_password(cls, password: bytes) -> "PasswordHash":
        salt = os.urandom(16)
        return cls(salt, _scrypt(password, salt))

    def matches(self, password: bytes) -> bool:
        """True if the password is correct. The check takes some hundredths of a second."""
        return hmac.compare_digest(_scrypt(password, self.salt), self.scrypt)


def _scrypt(password: bytes, salt: bytes) -> bytes:
    return hashlib.scrypt(password, salt=salt, n=2**14, r=8, p=1, dklen=32)


class PageSettings(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    # The hash of the page's password, or None for no password. The field has no default, so that a settings file that
    # omits it is invalid instead of leaving the page unprotected.
    password: PasswordHash | None
    address: str = DEFAULT_ADDRESS
    port: int = DEFAULT_PORT
    urls: tuple[str, ...] = ()  # The URLs by which browsers reach the page through a reverse proxy or a DNS name.
    names: tuple[str, ...] = ()  # The host names of this machine.
    control_socket: str = DEFAULT_SOCKET
    health: bool = False  # True if the port also answers the health checks of load balancers.
    page: bool = True  # False if the port answers nothing else.

    @property
    def listen_address(self) -> str:
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"

    @property
    def host_name(self) -> str:
        return self.names[0] if self.names else "NODE"

    @property
    def own_url(self) -> str:
        """The URL at which this machine serves the page, without any proxy."""
        if self.address in ("0.0.0.0", "::"):  # noqa: S104
            return f"http://{self.host_name}:{self.port}/"
        return f"http://{self.listen_address}/"


RECORD = EssentialRecord(PageSettings, "hamailctl page disable, then hamailctl page enable", ends_line=True)


def load(file: Path) -> PageSettings | None:
    """Return the settings, or None if the page is not set up. Raises ValueError."""
    try:
        return RECORD.read(file)
    except OSError as error:
        raise ValueError(f"{file}: {error.strerror}") from error


def is_loopback(address: str) -> bool:
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return False
    mapped_ipv4 = getattr(parsed, "ipv4_mapped", None)  # As in ::ffff:127.0.0.1.
    return (mapped_ipv4 or parsed).is_loopback


def parse_listen(text: str) -> tuple[str, int]:
    """Parse ADDRESS, ADDRESS:PORT, [IPV6]:PORT or PORT. A bare PORT means the loopback address. Raises ValueError."""
    text = text.strip()
    address = text
    port = str(DEFAULT_PORT)
    if re.fullmatch(r":?[0-9]+", text):
        address = DEFAULT_ADDRESS
        port = text.lstrip(":")
    elif match := _BRACKETED_ADDRESS.fullmatch(text) or _ADDRESS_AND_PORT.fullmatch(text):
        address, given_port = match.groups()
        if given_port is not None:
            port = given_port
    try:
        parsed = ipaddress.ip_address(DEFAULT_ADDRESS if address == "localhost" else address)
    except ValueError:
        raise ValueError(f"{address!r} is not an IP address; write 192.0.2.13, 192.0.2.13:8080 or [::1]:8080") from None
    if "%" in address or parsed.is_link_local or parsed.is_multicast:
        raise ValueError(f"{address!r} is a link-local or multicast address; choose another one")
    if not re.fullmatch(r"[0-9]{1,5}", port) or not PORT_MIN <= int(port) <= 65535:
        raise ValueError(f"the port must be from {PORT_MIN} to 65535, not {port!r}; for 443 use a reverse proxy")
    if int(port) in RESERVED_PORTS:
        raise ValueError(f"port {port} belongs to {RESERVED_PORTS[int(port)]}; choose another one")
    return str(parsed), int(port)


def parse_url(text: str) -> str:
    """Return the URL in the form in which a browser sends it. Raises ValueError."""
    message = f"{text!r} is not a URL like https://admin.example.org/hamail/"
    try:
        parts = urlsplit(text.strip())
        host = (parts.hostname or "").encode("idna").decode()
        port = parts.port
    except ValueError:
        raise ValueError(message) from None
    has_safe_characters = re.fullmatch(r"[a-z0-9_.:-]+", host) and re.fullmatch(r"[\w/.~%-]*", parts.path, re.ASCII)
    has_extra_parts = parts.query or parts.fragment or "@" in parts.netloc
    if parts.scheme not in ("http", "https") or not has_safe_characters or has_extra_parts:
        raise ValueError(message)
    host = f"[{host}]" if ":" in host else host
    port_suffix = f":{port}" if port else ""
    return f"{parts.scheme}://{host}{port_suffix}{parts.path or '/'}"
