"""Chooses a hosting provider's client, and lets `hamailctl init` try an account before it relies on it."""

import contextlib
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address

from hamail.core.model.hosting_provider import HETZNER_CLOUD, HETZNER_ROBOT, OVH
from hamail.services.vip.provider import hetzner, ovh
from hamail.services.vip.provider.api import (
    IP,
    ActionTimer,
    ProviderApi,
    RouteRequest,
    Seen,
    errors_without_secrets,
)

SECRETS_FOLDER = "/etc/hamail/secrets"
# The first line of a credentials file that `init` has written, and that `init --cancel` therefore removes.
WRITTEN_BY_INIT = "# Written by `hamailctl init`.\n"
# For each provider, the lines of its credentials file, with the names that its console gives them.
CREDENTIALS = {
    HETZNER_CLOUD: {"token": "API token"},
    HETZNER_ROBOT: {"user": "Webservice user", "password": "Webservice password"},
    OVH: {
        "application_key": "Application key",
        "application_secret": "Application secret",
        "consumer_key": "Consumer key",
        "endpoint": "Endpoint (ovh-eu, ovh-ca or ovh-us)",
    },
}
# Maps the providers that a machine's firmware can name to their API.
BY_FIRMWARE = {"hetzner": HETZNER_CLOUD}


def client_for(provider: str, request: RouteRequest, secret: str, path: str) -> ProviderApi:
    """Return the provider's client. `secret` is the text of the credentials file at `path`."""
    if provider == OVH:
        return ovh.Ovh(request, secret, path)
    if provider == HETZNER_CLOUD:
        return hetzner.HetznerCloud(request, secret, path)
    return hetzner.HetznerRobot(request, secret, path)


def credentials_file(provider: str) -> str:
    return f"{SECRETS_FOLDER}/{provider}"


def credentials_text(values: Mapping[str, str]) -> str:
    return WRITTEN_BY_INIT + "".join(f'{name} = "{value}"\n' for name, value in values.items())


class _NoDeadline(ActionTimer):
    """Outside an agent's action, only each request has a time limit."""

    def __init__(self) -> None:
        pass

    def left_s(self) -> float:
        return math.inf


@dataclass(frozen=True, kw_only=True)
class Account:
    """An account at a provider, with one floating address. The methods change nothing, and raise ProviderError."""

    provider: str
    secret: str = field(repr=False)  # The text of the credentials file.
    ip: IP

    def find_servers(self, addresses: Mapping[str, str]) -> dict[str, str]:
        """Check that the account has the address, and return the provider's names for the nodes that it recognises."""
        with self._client("", {}, ()) as client:
            client.where()
            names = client.servers_by_address() if isinstance(client, hetzner.HetznerCloud) else {}
        return {node: names[address] for node, address in addresses.items() if address in names}

    def check(self, me: str, servers: Mapping[str, str], own_addresses: tuple[str, ...]) -> None:
        """Check that this machine could move the address to itself."""
        others = {node: server for node, server in servers.items() if node != me}
        with self._client(servers[me], others, own_addresses) as client:
            client.check()

    def parameters(self, servers: Mapping[str, str]) -> dict[str, str]:
        """Return the parameters with which hamail:vip uses this account."""
        return {
            "provider": self.provider,
            "servers": " ".join(f"{node}={server}" for node, server in servers.items()),
            "credentials_file": credentials_file(self.provider),
        }

    @contextlib.contextmanager
    def _client(self, server: str, others: dict[str, str], own_addresses: tuple[str, ...]) -> Iterator[ProviderApi]:
        own_ips = frozenset(map(ip_address, own_addresses))
        request = RouteRequest(
            ip=self.ip, server=server, others=others, own_ips=own_ips, waiter=_NoDeadline(), seen=Seen()
        )
        with errors_without_secrets(self.secret):
            yield client_for(self.provider, request, self.secret, credentials_file(self.provider))
