"""Clients for Hetzner's two APIs: floating IPs of cloud servers, and failover addresses of dedicated servers."""

import base64
import json
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from typing import Any
from urllib.parse import urlencode

from hamail.services.vip.provider.api import (
    MOVE_TIMEOUT_S,
    REQUEST_TIMEOUT_S,
    MoveFailed,
    ProviderError,
    ProviderMisconfigured,
    RateLimited,
    RouteRequest,
    parse_credentials,
)
from hamail.services.vip.provider.json_client import HttpReply, JsonClient

CLOUD_URL = "https://api.hetzner.cloud/v1"
ROBOT_URL = "https://robot-ws.your-server.de"
PAGES_MAX = 20  # The most pages of floating IPs or servers that are searched.
# Hetzner Cloud sends these with a status from 400 to 499, although the request is right and may succeed later.
CLOUD_PASSING_ERRORS = ("maintenance", "service_error", "resource_unavailable", "unavailable")
ROBOT_BLOCK_S = 600  # After three failed logins, Hetzner's Robot API blocks the client for this long.


class HetznerCloud:
    """The `ProviderApi` for Hetzner Cloud. `secret` is the text of the credentials file at `path`."""

    def __init__(self, request: RouteRequest, secret: str, path: str) -> None:
        credentials = parse_credentials(secret, path, ("token",))
        self._request = request
        self._web = JsonClient(CLOUD_URL, credentials, request.waiter)
        self._headers = {"Authorization": f"Bearer {credentials['token']}", "Content-Type": "application/json"}
        self._id = 0

    def where(self) -> str:
        for entry in self._list("floating_ips"):
            if self._request.ip in ip_network(entry["ip"], strict=False):
                self._id = int(entry["id"])
                self._request.seen.block = entry["ip"]
                return str(entry["server"] or "")
        raise ProviderMisconfigured(f"the token's project has no floating IP {self._request.ip}")

    def servers_by_address(self) -> dict[str, str]:
        """Map the public IPv4 address of each server in the token's project to the server's ID."""
        servers = (server for server in self._list("servers") if server["public_net"]["ipv4"])
        return {server["public_net"]["ipv4"]["ip"]: str(int(server["id"])) for server in servers}

    def _list(self, kind: str) -> Iterator[Any]:
        for page in range(1, PAGES_MAX + 1):
            listed = self._call("GET", f"/{kind}?per_page=50&page={page}")
            yield from listed[kind]
            if not listed["meta"]["pagination"]["next_page"]:
                return

    def move(self) -> str:
        body = json.dumps({"server": int(self._request.server)})
        reply = self._web.request("POST", f"{self._floating_ip_path()}/actions/assign", self._headers, body)
        if reply.ok:
            return str(int(reply.body["action"]["id"]))
        error_code, _ = _error_code_and_message(reply)
        if error_code == "floating_ip_assigned" and self.where() == self._request.server:
            return ""
        raise _cloud_error(reply)

    def finished(self, task: str) -> bool:
        action = self._call("GET", f"/actions/{task}")["action"]
        if action["status"] == "error":
            raise MoveFailed(f"its action {task} has failed ({action['error']['message']})")
        return bool(action["status"] == "success")

    def check(self) -> None:
        server = self._call("GET", f"/servers/{self._request.server}")["server"]
        main = server["public_net"]["ipv4"]
        if main and ip_address(main["ip"]) not in self._request.own_ips:
            raise ProviderMisconfigured(
                f"server {self._request.server} is another machine, {main['ip']}; correct `servers`"
            )
        # Test that the token may write, with an empty update that changes nothing.
        reply = self._web.request("PUT", self._floating_ip_path(), self._headers, "{}")
        if reply.status in (401, 403):
            raise _cloud_error(reply)

    def _floating_ip_path(self) -> str:
        if not self._id:
            self.where()
        return f"/floating_ips/{self._id}"

    def _call(self, method: str, path: str) -> Any:
        reply = self._web.request(method, path, self._headers)
        if not reply.ok:
            raise _cloud_error(reply)
        return reply.body


class HetznerRobot:
    """The `ProviderApi` for dedicated servers. `secret` is the text of the credentials file at `path`."""

    def __init__(self, request: RouteRequest, secret: str, path: str) -> None:
        credentials = parse_credentials(secret, path, ("user", "password"))
        self._request = request
        self._web = JsonClient(ROBOT_URL, credentials, request.waiter)
        login = base64.b64encode(f"{credentials['user']}:{credentials['password']}".encode()).decode()
        self._headers = {"Authorization": f"Basic {login}", "Content-Type": "application/x-www-form-urlencoded"}

    def where(self) -> str:
        for entry in (entry["failover"] for entry in self._call("GET", "/failover")):
            bits = int(ip_address(entry["netmask"])).bit_count()
            if self._request.ip in ip_network((entry["ip"], bits), strict=False):
                self._request.seen.block = entry["ip"]
                return self._configured_spelling(entry["active_server_ip"])
        raise ProviderMisconfigured(f"the account has no failover address {self._request.ip}")

    def move(self) -> str:
        """Move the address to this node. Hetzner's Robot API answers only after the route has changed."""
        path = f"/failover/{self._request.seen.block or self._request.ip}"
        self._call("POST", path, urlencode({"active_server_ip": self._request.server}))
        return ""

    def finished(self, task: str) -> bool:
        return True

    def check(self) -> None:
        servers = [entry["server"] for entry in self._call("GET", "/server")]
        account_addresses = set()
        for entry in servers:
            for key in ("server_ip", "server_ipv6_net"):
                account_addresses.add(self._configured_spelling(entry.get(key)))
        if self._request.server not in account_addresses:
            raise ProviderMisconfigured(f"the account has no server {self._request.server}; correct `servers`")
        for node, server in self._request.others.items():
            if ip_address(server) in self._request.own_ips:
                raise ProviderMisconfigured(f"{server} is this machine and not {node}; correct `servers`")

    def _configured_spelling(self, address: str | None) -> str:
        """Return the address as the parameter `servers` spells it, since an IPv6 address has several spellings."""
        servers = filter(None, (self._request.server, *self._request.others.values()))  # `init` knows none at first.
        known = {ip_address(server): server for server in servers}
        return known.get(ip_address(address), address) if address else ""

    def _call(self, method: str, path: str, body: str = "") -> Any:
        reply = self._web.request(method, path, self._headers, body, MOVE_TIMEOUT_S if body else REQUEST_TIMEOUT_S)
        code, message = _error_code_and_message(reply)
        if reply.ok or code == "FAILOVER_ALREADY_ROUTED":
            return reply.body
        error = reply.to_error(code, message)
        if code == "RATE_LIMIT_EXCEEDED":
            raise RateLimited(str(error))
        if reply.status == 401:
            raise ProviderMisconfigured(f"{error}; after two failed logins hamail waits ten minutes", ROBOT_BLOCK_S)
        raise error


def _cloud_error(reply: HttpReply) -> ProviderError:
    code, message = _error_code_and_message(reply)
    error = reply.to_error(code, message)
    if code in CLOUD_PASSING_ERRORS and isinstance(error, ProviderMisconfigured):
        return ProviderError(str(error), reply.retry_after_s)
    return error


def _error_code_and_message(reply: HttpReply) -> tuple[str, str]:
    error = reply.body.get("error") if isinstance(reply.body, dict) else None
    return (str(error.get("code", "")), str(error.get("message", ""))) if isinstance(error, dict) else ("", "")
