"""Finds the authoritative servers of the names, and asks each of them what it tells clients."""

from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import chain, product
from typing import NamedTuple

import dns.exception
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.resolver

from hamail.services.dns.settings import Settings, is_in_zone
from hamail.services.dns.updates import ADDRESS_KINDS, Primary, answer_of
from hamail.services.vip.provider.api import ProviderError

TIMEOUT_S = 2.0
THREADS = 16
Servers = dict[str, list[str]]  # The addresses of each name server, by its name.


class Answer(NamedTuple):
    """What one name server answers. If it gives no usable answer, `error` has the reason."""

    server: str
    addresses: dict[str, frozenset[str]]
    error: str = ""

    def disagreement(self, wanted: Collection[str]) -> str:
        """Return a sentence if this server does not point all names at exactly these addresses, or else ""."""
        if self.error:
            return f"{self.server} {self.error}"
        for name, found in self.addresses.items():
            if found != set(wanted):
                return f"{self.server} points {name} at {' and '.join(sorted(found)) or 'nothing'}"
        return ""


def _resolve(name: str, kind: str) -> list[str]:
    try:
        return [str(record) for record in dns.resolver.resolve(f"{name}.", kind, lifetime=TIMEOUT_S)]
    except (dns.exception.DNSException, OSError):
        return []


def _from_primary(settings: Settings) -> Servers:
    """Return the zone's servers, with the addresses of those that are in the zone. Return none if that fails."""
    found: Servers = {}
    try:
        primary = Primary(settings)
        with primary.connect() as link:
            for record in primary.ask(link, primary.zone, "NS"):
                server = str(record).lower().rstrip(".")
                found[server] = []
                if is_in_zone(server, primary.zone):
                    for kind in ADDRESS_KINDS:
                        found[server] += map(str, primary.ask(link, server, kind))
    except ProviderError:
        return {}
    return found


def _from_resolver(settings: Settings) -> Servers:
    found: Servers = {}
    with suppress(dns.exception.DNSException, OSError):
        zones = {dns.resolver.zone_for_name(name, lifetime=TIMEOUT_S) for name in settings.names}
        for zone in zones:
            for server in _resolve(zone.to_text(omit_final_dot=True), "NS"):
                found[server.lower().rstrip(".")] = []
    return found


def _look_up_addresses(names: Sequence[str]) -> Servers:
    """Ask the resolver for all addresses at once, so that a dead resolver costs only one time limit."""
    with ThreadPoolExecutor(THREADS) as pool:
        lookups = {name: pool.map(partial(_resolve, name), ADDRESS_KINDS) for name in names}
    return {name: list(chain.from_iterable(results)) for name, results in lookups.items()}


def find(settings: Settings, known: Servers | None = None) -> Servers:
    """Return the servers in the zone's NS records, so a hidden primary is not among them. Raises ProviderError.

    `known` is an earlier result. It fills the gaps if the primary or the resolver is down.
    """
    if settings.name_servers:
        return {address: [address] for address in settings.name_servers}
    known = known or {}
    found: Servers = {}
    if not settings.command:
        found = _from_primary(settings)
    if not found:
        found = _from_resolver(settings) or dict(known)
    if not found:
        raise ProviderError(f"the name servers of {settings.names[0]} cannot be looked up")
    without_address = [server for server, addresses in found.items() if not addresses]
    for server, addresses in _look_up_addresses(without_address).items():
        found[server] = addresses or known.get(server, [])
    return dict(sorted(found.items()))


def _ask(names: Sequence[str], server: str, address: str) -> Answer:
    found = dict.fromkeys(names, frozenset[str]())
    for name, kind in product(names, ADDRESS_KINDS):
        query = dns.message.make_query(name, kind, flags=0)
        try:
            reply, _ = dns.query.udp_with_fallback(query, address, TIMEOUT_S)
        except (dns.exception.DNSException, OSError, EOFError):
            return Answer(server, {}, error="does not answer")
        is_authoritative = reply.flags & dns.flags.AA
        if not is_authoritative or reply.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            return Answer(server, {}, error=f"does not serve {name} ({dns.rcode.to_text(reply.rcode())})")
        found[name] |= {record.address for record in answer_of(reply)}
    return Answer(server, found)


def survey(settings: Settings, servers: Mapping[str, Sequence[str]]) -> list[Answer]:
    """Ask these servers at all their addresses. One that answers is enough, because a node may lack IPv6."""
    with ThreadPoolExecutor(THREADS) as pool:
        asked = {server: pool.map(partial(_ask, settings.names, server), servers[server]) for server in servers}
    found = []
    for server, results in asked.items():
        answers = list(results)
        usable = [answer for answer in answers if not answer.error]
        if usable:
            found += usable
        elif answers:
            found.append(answers[0])
        else:
            found.append(Answer(server, {}, error="has no address that the resolver knows"))
    return found
