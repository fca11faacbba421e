"""Finds the authoritative servers of the names, and asks each of them what it tells clients."""

from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import dns.exception
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.resolver

from hamail.services.dns.settings import Settings
from hamail.services.dns.updates import Primary, answer_of
from hamail.services.vip.provider.api import ProviderError

TIMEOUT_S = 2.0
THREADS = 16
KINDS = ("A", "AAAA")
Servers = dict[str, list[str]]  # The addresses of each name server, by its name.


class Answer(NamedTuple):
    """What one name server says. If it says nothing, `error` has the reason."""

    server: str
    addresses: dict[str, frozenset[str]]
    error: str = ""

    def disagreement(self, wanted: Collection[str]) -> str:
        """Return a sentence if this server does not point all names at exactly these addresses, or else ""."""
        if self.error:
            return f"{self.server} {self.error}"
        wrong = ((name, sorted(found)) for name, found in self.addresses.items() if found != set(wanted))
        return next((f"{self.server} points {n} at {' and '.join(found) or 'nothing'}" for n, found in wrong), "")


def _resolve(name: str, kind: str) -> list[str]:
    with suppress(dns.exception.DNSException, OSError):
        return [str(record) for record in dns.resolver.resolve(f"{name}.", kind, lifetime=TIMEOUT_S)]
    return []


def _from_primary(primary: Primary) -> Servers:
    with primary.connect() as link:
        found: Servers = {str(r).lower().rstrip("."): [] for r in primary.ask(link, primary.zone, "NS") or ()}
        for server in (server for server in found if f".{server}".endswith(f".{primary.zone}")):
            found[server] = [str(record) for kind in KINDS for record in primary.ask(link, server, kind) or ()]
    return found


def _from_resolver(settings: Settings) -> Servers:
    found: Servers = {}
    with suppress(dns.exception.DNSException, OSError):
        for zone in {dns.resolver.zone_for_name(name, lifetime=TIMEOUT_S) for name in settings.names}:
            found |= {server.lower().rstrip("."): [] for server in _resolve(zone.to_text(True), "NS")}
    return found


def find(settings: Settings, known: Servers | None = None) -> Servers:
    """Return the servers in the zone's NS records, so a hidden primary is not among them. Raises ProviderError.

    `known` is an earlier result. It fills the gaps if the primary or the resolver is down.
    """
    if settings.name_servers:
        return {address: [address] for address in settings.name_servers}
    found = Servers()
    known = known or {}
    with suppress(ProviderError):
        found = {} if settings.command else _from_primary(Primary(settings))
    found = found or _from_resolver(settings) or dict(known)
    if not found:
        raise ProviderError(f"the name servers of {settings.names[0]} cannot be looked up")
    with ThreadPoolExecutor(THREADS) as pool:
        lookups = {s: [pool.submit(_resolve, s, kind) for kind in KINDS] for s in found if not found[s]}
    found |= {s: [a for one in both for a in one.result()] or known.get(s, []) for s, both in lookups.items()}
    return dict(sorted(found.items()))


def _ask(names: Sequence[str], server: str, address: str) -> Answer:
    found = dict.fromkeys(names, frozenset[str]())
    for name, kind in ((name, kind) for name in names for kind in KINDS):
        try:
            reply, _ = dns.query.udp_with_fallback(dns.message.make_query(name, kind, flags=0), address, TIMEOUT_S)
        except (dns.exception.DNSException, OSError, EOFError):
            return Answer(server, {}, "does not answer")
        if not reply.flags & dns.flags.AA or reply.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            return Answer(server, {}, f"does not serve {name} ({dns.rcode.to_text(reply.rcode())})")
        found[name] |= {record.address for record in answer_of(reply) or ()}
    return Answer(server, found)


def survey(settings: Settings, servers: Mapping[str, Sequence[str]]) -> list[Answer]:
    """Ask these servers at all their addresses. One that answers is enough, because a node may lack IPv6."""
    with ThreadPoolExecutor(THREADS) as pool:
        asked = {server: pool.map(partial(_ask, settings.names, server), servers[server]) for server in servers}
    found = []
    for server, results in asked.items():
        answers = [*results, Answer(server, {}, "has no address that the resolver knows")]
        found += [answer for answer in answers if not answer.error] or answers[:1]
    return found
