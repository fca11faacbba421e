"""Refuses a notification channel by mail that depends on this cluster's own mail service.

Such a channel would pass every test, and fall silent exactly when mail is down.
"""

from contextlib import suppress

from hamail.admin.protect import places
from hamail.core.model.cluster_spec import ClusterSpec, MailChannel
from hamail.core.model.own_relays import own_addresses
from hamail.services.base.setup_host import Machine
from hamail.services.postfix.facts import read_instances
from hamail.services.postfix.mailtest import PostfixTools, run_checked
from hamail.system.errors import SetupError
from hamail.system.host import Host
from hamail.system.programs import ProgramError

DOMAIN_LISTS = ("mydestination", "virtual_mailbox_domains", "virtual_alias_domains")
HOST_NAME_ADDRESS = "127.0.1.1"  # Debian gives this to a machine's own name.


def require_independent(host: Host, spec: ClusterSpec, channel: MailChannel) -> None:
    own = {*own_addresses(spec), HOST_NAME_ADDRESS}
    if spec.is_single:  # Its configuration need not name the address that its clients use.
        own.update(Machine().addresses())
    if places.addresses_of(channel.relay) & own:
        problem = f"the relay {channel.relay} is this cluster, so it cannot report that mail is down"
        raise SetupError(problem, "Name a relay outside this cluster")
    if all(_is_own_domain(host, address.rpartition("@")[2]) for address in channel.to):
        problem = f"mail to {', '.join(channel.to)} goes to this cluster, so it cannot arrive while mail is down"
        raise SetupError(problem, "Add a recipient whose mailbox is elsewhere")


def _is_own_domain(host: Host, domain: str) -> bool:
    for postfix in local_postfixes(host):
        for setting in DOMAIN_LISTS:
            with suppress(ProgramError):  # A spare cannot ask a directory that moves with the mail.
                if postfix.lists_domain(setting, domain):
                    return True
    return False


def local_postfixes(host: Host) -> list[PostfixTools]:
    try:
        return [PostfixTools(instance.folder, run_checked) for instance in read_instances(host)]
    except ProgramError:
        return []  # A witness has no Postfix.
