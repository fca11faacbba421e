"""The client's side of HTTP on hamaild's socket.

Importing http.client, which also loads ssl and email, would slow every hamailctl command by 25 ms. Requests use
HTTP/1.0, so a response is never chunked. The response has a Content-Length, or ends when the connection closes.
"""

import re
import socket
from pathlib import Path

from hamail import __version__
from hamail.system.patience import stretched_s

CONNECT_TIMEOUT_S = 5.0
ANSWER_BYTES_MAX = 32 * 1024 * 1024
LINE_BYTES_MAX = 8192
HEADERS_MAX = 100


class HttpExchange:
    """One HTTP exchange with hamaild. Its methods raise OSError, even for an answer that is truncated or not HTTP."""

    def __init__(self, path: Path, timeout_s: float) -> None:
        self._path = path
        self.timeout_s = timeout_s
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)

    def connect(self) -> None:
        self.sock.settimeout(min(stretched_s(CONNECT_TIMEOUT_S), self.timeout_s))
        self.sock.connect(str(self._path))
        self.sock.settimeout(self.timeout_s)

    def send(self, method: str, target: str, body: bytes) -> None:
        """Send a request. `target` is the URL's path and query, which must already be URL-quoted."""
        headers = f"Host: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        # Send the version, because hamaild 0.5.0 leaves out fields for a client that sends none.
        headers += f"User-Agent: hamailctl/{__version__}\r\n"
        self.sock.sendall(f"{method} {target} HTTP/1.0\r\n{headers}\r\n".encode() + body)

    def receive(self) -> tuple[int, bytes]:
        """Return the response's HTTP status and body."""
        with self.sock.makefile("rb") as stream:
            line = stream.readline(LINE_BYTES_MAX)
            status_line = re.match(rb"HTTP/1\.[01] (\d{3})\s", line)
            if status_line is None:
                raise ConnectionError("the answer is not HTTP" if line else "the connection was closed")
            length = None  # The Content-Length, if the answer has one.
            for _ in range(HEADERS_MAX):
                line = stream.readline(LINE_BYTES_MAX)
                if line in (b"\r\n", b"\n"):
                    break
                if length_match := re.fullmatch(rb"content-length:\s*(\d{1,18})\s*", line.lower()):
                    length = int(length_match[1])
            else:
                raise ConnectionError("the headers of the answer have no end")
            body = stream.read(ANSWER_BYTES_MAX if length is None else min(length, ANSWER_BYTES_MAX))
        if length is not None and len(body) < length:
            raise ConnectionError(f"only {len(body)} of {length} bytes were read")
        return int(status_line[1]), body

    def close(self) -> None:
        self.sock.close()
