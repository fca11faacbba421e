"""Connects to MariaDB's unix socket with PyMySQL, and adds a deadline and hamail's errors. Use `client.Session`."""

import socket
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from hamail.services.mariadb.errors import MariadbError, ServerUnresponsive
from hamail.system.memory_footprint import hidden_modules

# A unix socket needs no encryption, whose libraries would take 10 MB. getpass would look up the current user.
with hidden_modules("cryptography", "ssl", "getpass"):
    import pymysql
    from pymysql._auth import scramble_native_password
    from pymysql.constants import CR

SESSION_SETTINGS = "SET sql_log_bin = 0, sql_mode = '', autocommit = 1, max_statement_time = 0"
NATIVE_PASSWORD = "mysql_native_password"  # noqa: S105 - This is the name of a login method.
# The login methods that a server can ask a client for.
LOGIN_METHODS = (
    NATIVE_PASSWORD,
    "auth_gssapi_client",
    "caching_sha2_password",
    "client_ed25519",
    "dialog",
    "mysql_clear_password",
    "mysql_old_password",
    "parsec",
    "sha256_password",
)
# The numbers of the errors that PyMySQL raises itself when the connection fails.
CONNECTION_ERRORS = (0, CR.CR_CONN_HOST_ERROR, CR.CR_SERVER_GONE_ERROR, CR.CR_SERVER_LOST, CR.CR_COMMANDS_OUT_OF_SYNC)
# The time limit after the deadline. It lets a process that was held up still take an answer that has arrived.
NO_WAIT_S = 1e-6


class Connection:
    """A connection that is logged in. Methods raise ServerUnresponsive or MariadbError."""

    def __init__(self, path: str, user: str, password: bytes, limit_s: float) -> None:
        self._client = pymysql.Connection(
            user=user,
            password=password,
            collation="utf8mb4_general_ci",
            init_command=SESSION_SETTINGS,
            auth_plugin_map=dict.fromkeys(LOGIN_METHODS, _LoginMethods),
            autocommit=None,
            ssl_disabled=True,
            defer_connect=True,
            # With these two, all values arrive as the bytes that the server has sent.
            conv={},
            use_unicode=False,
        )
        self._socket = _SocketWithDeadline(socket.AF_UNIX)
        self._socket.allow(limit_s)
        try:
            self._socket.connect(path)
            credentials = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
        except OSError as error:
            self._socket.close()
            raise ServerUnresponsive(f"{path}: {error.strerror or error}") from None
        self.server_pid: int = struct.unpack("3i", credentials)[0]
        with _translated_errors():
            self._client.connect(self._socket)

    def query(self, statement: str, limit_s: float) -> list[dict[str, str]]:
        """Return the rows of a statement's result. NULL becomes ""."""
        if not self._client.open:
            raise ServerUnresponsive("the connection is closed")
        self._socket.allow(limit_s)
        cursor = self._client.cursor()
        with _translated_errors():
            cursor.execute(statement)
        names = [column[0] for column in cursor.description or ()]
        return [
            {name: (value or b"").decode(errors="replace") for name, value in zip(names, row, strict=True)}
            for row in cursor.fetchall()
        ]

    def close(self) -> None:
        """Say goodbye, without which the server would log an aborted connection for every monitor action."""
        self._client.close()


class _SocketWithDeadline(socket.socket):
    """PyMySQL limits only each single read, so a server that sends a byte now and then could hold it for ever."""

    def allow(self, limit_s: float) -> None:
        """Set the deadline for all that follows."""
        self._deadline_s = time.monotonic() + limit_s
        self._limit_next_call()

    def recv_into(self, *arguments: Any, **options: Any) -> int:
        self._limit_next_call()
        return super().recv_into(*arguments, **options)

    def sendall(self, *arguments: Any) -> None:
        self._limit_next_call()
        super().sendall(*arguments)

    def _limit_next_call(self) -> None:
        self.settimeout(max(NO_WAIT_S, self._deadline_s - time.monotonic()))


class _LoginMethods:
    """Declines each login method but the native password, so that the server goes on to the account's next one.

    PyMySQL alone gives up on an account such as root with `ed25519 OR unix_socket`.
    """

    def __init__(self, client: Any) -> None:
        self._client = client

    def authenticate(self, offer: Any) -> Any:
        while not offer.is_ok_packet():
            _, by_password, salt = offer.get_all_data().partition(f"{NATIVE_PASSWORD}\0".encode())
            self._client.write_packet(scramble_native_password(self._client.password, salt) if by_password else b"")
            offer = self._client._read_packet()
        return offer


@contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except pymysql.Error as error:
        match error.args:
            case (int(number), str(text)) if number not in CONNECTION_ERRORS:
                raise MariadbError(number, text) from None
        raise ServerUnresponsive(str(error.args[-1])) from None
    except (struct.error, ValueError, LookupError, AssertionError) as error:
        raise ServerUnresponsive(f"it sent a malformed packet: {error!r}") from None
