"""Reads who holds the group's DNS names, and claims them, by dynamic updates or through the administrator's program.

A name's holder is stored in a TXT record, called its guard. The functions raise ProviderError.
"""

import ipaddress
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from hamail.core.model.dns_names import is_name
from hamail.core.model.hosting_provider import COMMAND_PATTERN, COMMANDS_FOLDER
from hamail.services.dns.settings import Guard, Records, Settings
from hamail.services.vip.provider.api import ProviderError, ProviderMisconfigured, without_secrets

if TYPE_CHECKING:
    from hamail.services.dns.updates import Primary

PROGRAM_S = 15.0  # The time limit for one call of the administrator's program.


class HeldByOther(ProviderMisconfigured):
    """A name has another holder or a higher epoch, so only a person may take it."""


class Program:
    """The administrator's program for hosted DNS. docs/reference/addresses.md describes how it is called."""

    def __init__(self, settings: Settings) -> None:
        # The configuration's rules check this too, but hamaild must not be able to choose what root runs.
        if not COMMAND_PATTERN.fullmatch(settings.command) or not all(map(is_name, settings.names)):
            raise ProviderMisconfigured(f"only a program in {COMMANDS_FOLDER} is run, and only for host names")
        self._settings = settings
        self._secret = settings.secret()

    def _run(self, *arguments: str) -> str:
        from hamail.services.vip.provider.custom_programs import require_trusted, run_program

        require_trusted(self._settings.command)
        try:
            return run_program([self._settings.command, *arguments], self._secret, PROGRAM_S)
        except ProviderError as error:
            raise type(error)(without_secrets(error.reason, self._secret)) from None

    def read(self) -> dict[str, Records]:
        return {name: self._read_name(name) for name in self._settings.names}

    def _read_name(self, name: str) -> Records:
        addresses = set()
        ttls_s = set()
        texts = []
        # The program prints one record on each line, such as "A 60 192.0.2.1".
        lines = self._run("read", name).splitlines()
        try:
            for line in lines:
                kind, ttl, value = line.split(maxsplit=2)
                if kind == "TXT":
                    texts.append(value.strip('" '))
                else:
                    addresses.add(str(ipaddress.ip_address(value)))
                    ttls_s.add(int(ttl))
        except ValueError:
            raise ProviderMisconfigured(f"{self._settings.command} read must print TYPE TTL VALUE") from None
        return Records(addresses=frozenset(addresses), ttls_s=frozenset(ttls_s), texts=tuple(texts))

    def write(self, seen: Mapping[str, Records], guard: Guard, addresses: Collection[str]) -> None:
        for name, records in seen.items():
            self._run("write", name, str(self._settings.ttl_s), "\n".join(records.texts), str(guard), *addresses)

    def check(self) -> None:
        for name in self._settings.names:
            self._run("check", name)


def provider(settings: Settings) -> "Primary | Program":
    """Return the client that reads and changes the names: the configured program, or else the primary name server."""
    if settings.command:
        return Program(settings)
    from hamail.services.dns.updates import Primary  # The agent server must not keep dnspython in its memory.

    return Primary(settings)


def read(settings: Settings) -> dict[str, Records]:
    return provider(settings).read()


def outdated(settings: Settings, seen: Mapping[str, Records], guard: Guard, addresses: Collection[str]) -> list[str]:
    """Return the names whose guard, addresses or TTL are not as wanted. Without addresses, only the guard counts."""
    wanted = Records(addresses=frozenset(addresses), ttls_s=frozenset([settings.ttl_s]), texts=(str(guard),))
    if not addresses:
        return [name for name, records in seen.items() if records.texts != wanted.texts]
    return [name for name, records in seen.items() if records != wanted]


def held_by_others(seen: Mapping[str, Records], guard: Guard) -> dict[str, Records]:
    """Return the names that `guard` may not claim, because they have another holder or a higher epoch."""
    return {name: records for name, records in seen.items() if not all(map(guard.may_replace, records.guards))}


def claim(
    settings: Settings,
    guard: Guard,
    addresses: Collection[str] = (),
    *,
    force: bool = False,
    seen: Mapping[str, Records] | None = None,
) -> None:
    """Make `guard` the holder of the names, and point them at `addresses`. Without addresses, only the guard changes.

    A name with another holder or a higher epoch is taken only with `force`. Otherwise the other names are written, and
    HeldByOther is raised. `seen` is what `read` has returned. A name whose guard has changed since is never written.
    """
    addresses = [str(ipaddress.ip_address(address)) for address in addresses]
    if seen is None:
        seen = read(settings)
    held_names = {} if force else held_by_others(seen, guard)
    names_to_write = {name: seen[name] for name in outdated(settings, seen, guard, addresses) if name not in held_names}
    if names_to_write:
        provider(settings).write(names_to_write, guard, addresses)
    problems = []
    for name, records in held_names.items():
        problems += [f"{name} is held by {other.holder}" for other in records.guards]
    if problems:
        raise HeldByOther("; ".join(problems))
