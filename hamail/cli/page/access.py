"""Who may see the page: the host name that the browser has used, and the password."""

import base64
import hashlib
import hmac
import ipaddress
import logging
import re
from collections import Counter
from collections.abc import Callable
from http import HTTPStatus
from urllib.parse import urlsplit

from hamail.cli.page.settings import Settings, is_loopback

WINDOW_S = 60
WRONG_MAX = 10  # passwords from one address within the window
WRONG_IN_ALL_MAX = 60  # after that, only browsers that have logged in before may try

log = logging.getLogger("hamail.page")


class Denied(Exception):
    def __init__(self, status: HTTPStatus, text: str) -> None:
        super().__init__(text)
        self.status = status


class Access:
    def __init__(self, settings: Settings, now_s: Callable[[], float]) -> None:
        urls = [urlsplit(url) for url in settings.urls]
        self.paths = {"", *(url.path.rstrip("/") for url in urls)}
        self._names = {
            name.lower().rstrip(".") for name in ("localhost", *settings.names, *(u.hostname for u in urls)) if name
        }
        self._password = settings.password
        self._now_s = now_s
        self._right = b""  # a fast hash of the password, once somebody has given it
        # A browser that has logged in gets this. It does not replace the password, but exempts from the limits on wrong
        # ones: behind a proxy or a tunnel, all visitors have one address.
        self.cookie = ""
        if settings.password is not None:
            token = hmac.digest(settings.password.scrypt, b"cookie", "sha256").hex()
            self.cookie = f"hamail-{token[:8]}={token[8:]}"  # browsers do not keep the ports of a host apart
        self._wrong = Counter[str]()
        self._window_s = now_s()

    def check(self, peer: str, host: str, authorization: str, cookies: str = "") -> None:
        """`peer`: the client's address. The others are headers of its request. Raises Denied."""
        if self._password is None and not is_loopback(peer):  # somebody has changed the socket unit
            text = "Without a password this page is only for loopback. To set one: hamailctl page enable --new-password"
            raise Denied(HTTPStatus.FORBIDDEN, text)
        if not self._is_ours(host):
            text = "This page is not set up for the host name that you used. To add it: hamailctl page enable --url URL"
            raise Denied(HTTPStatus.MISDIRECTED_REQUEST, text)
        if self._password is not None:
            known = any(hmac.compare_digest(c, self.cookie) for c in re.findall(r"hamail-\w+=\w+", cookies, re.ASCII))
            self._log_in(source_of(peer), authorization, known=known)

    def _is_ours(self, host: str) -> bool:
        """Against DNS rebinding: a foreign site can point its own name at us, but cannot make a browser send ours."""
        found = re.fullmatch(r"(?:\[([0-9a-f:.]+)\]|([^:]+))(?::[0-9]*)?", host.lower())
        if found is None:
            return False
        name = found[1] or found[2]
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return name.rstrip(".") in self._names
        return True

    def _log_in(self, source: str, authorization: str, *, known: bool) -> None:
        ask = Denied(
            HTTPStatus.UNAUTHORIZED, "Log in with any user name and the password from `hamailctl page enable`."
        )
        given = _password_in(authorization)
        if not given:
            raise ask
        if self._now_s() - self._window_s >= WINDOW_S:
            self._window_s, self._wrong = self._now_s(), Counter()
        if not known and (self._wrong.total() >= WRONG_IN_ALL_MAX or self._wrong[source] >= WRONG_MAX):
            raise Denied(HTTPStatus.TOO_MANY_REQUESTS, "Too many wrong passwords. Try again in a minute.")
        if not self._matches(given):
            self._wrong[source] += 1
            if self._wrong[source] == 1:
                log.warning("wrong password from %s (logged once a minute)", source)
            raise ask

    def _matches(self, given: bytes) -> bool:
        assert self._password is not None
        fast = hashlib.sha256(self._password.salt + given).digest()
        if not self._right and self._password.matches(given):
            self._right = fast
        return hmac.compare_digest(fast, self._right)


def source_of(peer: str) -> str:
    """What counts as one client: an IPv4 address, or an IPv6 network, since each machine has a whole one."""
    if ":" not in peer or "." in peer:
        return peer
    return str(ipaddress.ip_network((peer.partition("%")[0], 64), strict=False))


def _password_in(authorization: str) -> bytes:
    scheme, _, encoded = authorization.partition(" ")
    try:
        return base64.b64decode(encoded.strip(), validate=True).partition(b":")[2] if scheme.lower() == "basic" else b""
    except ValueError:
        return b""
