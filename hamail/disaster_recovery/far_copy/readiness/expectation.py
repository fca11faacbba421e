"""Collects the addresses, domains and users that the main site serves, so that a far server can be tested for them."""

import os
import random
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice

from hamail.admin.mail_store.store import Store
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy.readiness import recipients
from hamail.disaster_recovery.far_copy.readiness.messages import Expectation
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.dovecot.mailtest import Doveadm
from hamail.services.mail.mailtest import RecipientResolver, UnsuitableRecipient
from hamail.services.postfix.mailtest import PostfixTools, run_checked
from hamail.services.shared_settings import shared_files
from hamail.system.errors import HamailError
from hamail.system.stored_records import RebuildableRecord

SAMPLE = 100  # How many random users a regular test covers.
ALIASES = 20  # The most aliases that are tested.
MAILBOXES = 3  # How many addresses are offered for the test mail.
DRILL_MAILBOXES = 5
MAILBOXES_TRIED = 20  # The most candidates that are examined to find those addresses.
_ADDRESS = re.compile(r"\w[\w.+'=-]*@\w[\w.-]*", re.ASCII)  # Matches "ann@example.org".
_DOMAIN = re.compile(r"\w[\w-]*\.[\w.-]+", re.ASCII)  # Matches "example.org".

RECORD = RebuildableRecord(Expectation, makes_folder=True)  # The far server keeps the last one for a takeover.


def postfix_instances(store: Store) -> list[PostfixTools]:
    return [PostfixTools(folder, run_checked) for folder in store.configs("postfix")]


def of_main_site(
    store: Store, users: Mapping[str, User], *, suspects: Collection[str] = (), is_drill: bool = False
) -> Expectation:
    """Return what the main site serves, according to its running Postfix. Raises HamailError or OSError.

    A drill covers all users. Any other test covers a sample, which includes the `suspects` that have failed before.
    """
    users = _without_suspended(users)
    instances = postfix_instances(store)
    domains = _shared_domains(instances)
    default_domains = domains or [postfix.instance.value("myhostname") for postfix in instances]
    address_of = _addresses_of(users, default_domains)
    names = list(users) if is_drill else _sample(users, address_of, suspects)
    addresses = [address_of[name] for name in names if name in address_of]
    aliases = _aliases(instances)
    accepted = _accepted(instances, list(dict.fromkeys([*addresses, *aliases])))
    candidates = [address_of[name] for name in _without_filters_first(users, names) if address_of.get(name) in accepted]
    candidates += [alias for alias in aliases if alias in accepted]
    mailboxes = _single_mailboxes(store, instances, [*_test_account(store), *candidates])
    mailboxes_max = DRILL_MAILBOXES if is_drill else MAILBOXES
    return Expectation(
        addresses=sorted(accepted),
        domains=[domain for domain in domains if not recipients.domain_problem(instances, f"postmaster@{domain}")],
        users=names,
        mailboxes=list(dict.fromkeys(islice(mailboxes, mailboxes_max))),
        mydomains={postfix.folder: postfix.instance.value("mydomain") for postfix in instances},
        is_drill=is_drill,
    )


def _without_suspended(users: Mapping[str, User]) -> dict[str, User]:
    return {name: user for name, user in users.items() if not user.is_suspended}


def _accepted(instances: Sequence[PostfixTools], addresses: list[str]) -> set[str]:
    """Return the addresses that Postfix accepts. Raise HamailError if it accepts none, and a refusal is temporary.

    A Postfix that is down or cannot look users up accepts nothing, and any far server would be as good as that.
    """
    refused = recipients.refusals(instances, addresses)
    accepted = set(addresses).difference(refused)
    temporary = list(filter(recipients.is_temporary, refused.values()))
    if temporary and not accepted:
        raise HamailError(f"the main site's Postfix accepts no mail just now: {temporary[0]}")
    return accepted


def guessed(store: Store, users: Mapping[str, User]) -> Expectation:
    """Return what a far server expects of itself if the main site has never tested it."""
    users = _without_suspended(users)
    address_of = _addresses_of(users, _shared_domains(postfix_instances(store)))
    names = [name for name in _sample(users, address_of, ()) if name in address_of]
    candidates = [*_test_account(store), *(address_of[name] for name in _without_filters_first(users, names))]
    addresses = [address_of[name] for name in names]
    return Expectation(addresses=addresses, mailboxes=candidates[:MAILBOXES], is_confirmed=False)


def _shared_domains(instances: Sequence[PostfixTools]) -> list[str]:
    """Return the domains that the settings list directly, without the names of this one machine."""
    domains: list[str] = []
    for postfix in instances:
        domains += postfix.domains("virtual_mailbox_domains")
        listed = f"mydestination = {postfix.instance.value('mydestination')}"
        for name, is_shared in shared_files.destinations(listed.encode()).items():
            if is_shared and name != postfix.instance.value("myhostname"):
                domains.append(name)
        domains += postfix.domains("virtual_alias_domains")
    return list(dict.fromkeys(filter(_DOMAIN.fullmatch, domains)))


def _addresses_of(users: Iterable[str], domains: Sequence[str]) -> dict[str, str]:
    """Return an address for each user who can have one. A name without "@" gets the first of the domains."""
    addresses = {}
    for name in users:
        address = name if "@" in name or not domains else f"{name}@{domains[0]}"
        if _ADDRESS.fullmatch(address):
            addresses[name] = address
    return addresses


def _sample(users: Collection[str], address_of: Mapping[str, str], suspects: Collection[str]) -> list[str]:
    """Choose the suspects, one user of each domain, and others at random."""
    shuffled = random.sample(sorted(users), len(users))
    chosen = [name for name in shuffled if name in suspects or address_of.get(name) in suspects][:SAMPLE]
    by_domain = {name.partition("@")[2]: name for name in shuffled}
    chosen += islice(by_domain.values(), SAMPLE)
    return sorted({*chosen, *shuffled[:SAMPLE]})


def _aliases(instances: Sequence[PostfixTools]) -> list[str]:
    keys = [key for postfix in instances for key in postfix.table_keys("virtual_alias_maps")]
    return sorted(filter(_ADDRESS.fullmatch, keys))[:ALIASES]


def _test_account(store: Store) -> list[str]:
    """Return the address of the account that hamail's probes use, as a list of at most one."""
    parameters = [server.resource.parameters for server in GroupParts(store.group).mail_servers]
    probe_names = [given.get(key, "") for key in ("probe_address", "probe_user") for given in parameters]
    return list(filter(_ADDRESS.fullmatch, probe_names))[:1]


def _without_filters_first(users: Mapping[str, User], names: Iterable[str]) -> list[str]:
    """Sort the users without a Sieve script first, because a script could forward or discard the test mail."""
    return sorted(names, key=lambda name: os.path.lexists(f"{users[name].home}/.dovecot.sieve"))


def _single_mailboxes(store: Store, instances: Sequence[PostfixTools], addresses: Iterable[str]) -> Iterable[str]:
    """Yield the addresses whose mail goes to one mailbox and nowhere else."""
    resolver = RecipientResolver(instances, Doveadm(store.configs("dovecot")[0], run_checked))
    for address in islice(dict.fromkeys(addresses), MAILBOXES_TRIED):
        with suppress(UnsuitableRecipient):
            yield resolver.resolve(address).address
