"""Reads the parameters of hamail:dns and its credentials file, and defines what is stored in the DNS (ADR 59)."""

import base64
import ipaddress
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from msgspec import Struct

from hamail.core.model.dns_names import is_name, split
from hamail.services.vip.provider.api import ProviderMisconfigured, parse_credentials, read_credentials

TTL_S = 60
GUARD_PREFIX = "_hamail."  # The guard of a name is the TXT record of this name below it.
ALGORITHMS = ("hmac-sha256", "hmac-sha384", "hmac-sha512", "hmac-sha224", "hmac-sha1")


class Guard(Struct, frozen=True):
    """Who holds a name. The TXT record lists the fields as words, such as "cluster=example group=mail epoch=7"."""

    cluster: str
    group: str
    epoch: int = 0
    takeover: int = 0  # The time of a takeover by hand. It outranks `epoch`, but not the next epoch.
    far: str = ""  # The far copy that has taken over. It is another holder than the cluster.

    def __str__(self) -> str:
        return " ".join(f"{key}={value}" for key in self.__struct_fields__ if (value := getattr(self, key)))

    @classmethod
    def parse(cls, text: str) -> "Guard":
        """Return the guard in a TXT record. Any other text counts as the guard of an unknown holder."""
        given = dict(word.partition("=")[::2] for word in text.split())
        with suppress(KeyError, ValueError):
            numbers = int(given.get("epoch", 0)), int(given.get("takeover", 0))
            return cls(given["cluster"], given["group"], *numbers, given.get("far", ""))
        return cls("?", "?")

    def has_same_holder(self, other: "Guard") -> bool:
        return (self.cluster, self.group, self.far) == (other.cluster, other.group, other.far)

    def may_replace(self, other: "Guard") -> bool:
        return self.has_same_holder(other) and (self.epoch, self.takeover) >= (other.epoch, other.takeover)

    @property
    def holder(self) -> str:
        if self.far:
            return f"the far copy {self.far}"
        return f"group {self.group} of cluster {self.cluster} (epoch {self.epoch}{', by hand' * bool(self.takeover)})"


class Records(NamedTuple):
    """What the primary has for one name."""

    addresses: frozenset[str]
    ttls_s: frozenset[int]
    texts: tuple[str, ...]  # The guard's TXT records. There is at most one, unless somebody has added more.

    @property
    def guards(self) -> list[Guard]:
        return [Guard.parse(text) for text in self.texts]


class Credentials(NamedTuple):
    server: str
    port: int
    zone: str
    key: str
    algorithm: str
    secret: bytes


class Settings(Struct, frozen=True, kw_only=True):
    names: tuple[str, ...]
    ttl_s: int = TTL_S
    credentials_file: str = ""
    command: str = ""  # The program for hosted DNS, or "" for dynamic updates.
    name_servers: tuple[str, ...] = ()  # The addresses that are checked instead of the zone's NS records.

    @classmethod
    def of(cls, given: Mapping[str, str]) -> "Settings":
        """`given` are the parameters of a resource from a checked configuration."""
        return cls(
            names=split(given["name"]),
            ttl_s=int(given.get("ttl_s") or TTL_S),
            credentials_file=given.get("credentials_file", ""),
            command=given.get("command", ""),
            name_servers=split(given.get("name_servers", "")),
        )

    def secret(self) -> str:
        return read_credentials(self.credentials_file) if self.credentials_file else ""

    def credentials(self) -> Credentials:
        """Read the primary, the zone and the key. Raises ProviderMisconfigured, which never quotes the secret."""
        path = self.credentials_file
        given = parse_credentials(self.secret(), path, ("server", "zone", "key", "secret"), ("algorithm", "port"))
        zone, key, algorithm = (given.get(k, ALGORITHMS[0]).lower().rstrip(".") for k in ("zone", "key", "algorithm"))
        server = ""
        port = given.get("port", "53")
        secret = b""
        with suppress(ValueError):
            server = str(ipaddress.ip_address(given["server"]))
        with suppress(ValueError):
            secret = base64.b64decode(given["secret"], validate=True)
        outside = next((name for name in self.names if not f".{name}".endswith(f".{zone}")), "")
        for right, problem in (
            (server, "server must be the primary's IP address, because a failover must not depend on a resolver"),
            (port.isdigit() and len(port) < 6 and 0 < int(port) < 65536, "port must be a number from 1 to 65535"),
            (is_name(zone) and is_name(key), "zone and key must be names, such as example.org and hamail"),
            (algorithm in ALGORITHMS, f"algorithm must be one of {', '.join(ALGORITHMS)}"),
            (secret, "secret is not in Base64; copy it again from the name server's key"),
            (not outside, f"{outside} is not in the zone {zone}; if it is a CNAME, let `name` be its target"),
        ):
            if not right:
                raise ProviderMisconfigured(f"{path}: {problem}")
        return Credentials(server, int(port), zone, key, algorithm, secret)
