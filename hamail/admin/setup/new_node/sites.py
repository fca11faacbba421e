"""The parts of `init` and `join` for a pair in two sites: the node's own entry, and the DNS records.

Servers in two sites (data centres) usually cannot share a floating address, so each has a public address of its own.
"""

from collections.abc import Callable

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from hamail.admin.procedure.model import Console
from hamail.admin.setup.answers import parse_public_address, validate_name
from hamail.admin.setup.join import mail_group
from hamail.admin.setup.new_node import requests
from hamail.admin.setup.new_node.dialogue import Dialogue
from hamail.api.client import ControlClient, ControlError
from hamail.config.problem import KeyLineIndex, ProblemCollector
from hamail.config.rules.addresses import check_public_addresses
from hamail.core.model.api_requests import NodeRequest
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.node_report import public_addresses
from hamail.services.base.setup_host import Machine
from hamail.services.postfix import commands as postfix_commands
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words

OPTIONS = {"site": "--site", "public_address": "--public-address"}
PARSERS: dict[str, Callable[[str], str]] = {"site": validate_name, "public_address": parse_public_address}


class OwnLocation:
    """The site and the public address that `join` was given. They enter the configuration once the node runs."""

    def __init__(self, site: str = "", public_address: str = "") -> None:
        self._given = {"site": site, "public_address": public_address}
        self._new: dict[str, str] = {}  # The values that the cluster's configuration does not have yet.

    def add_to(self, spec: ClusterSpec, me: str, dialogue: Dialogue | None) -> ClusterSpec:
        """Return the configuration with the site and the public address of node `me`.

        Raises SetupError if one of them is missing, or does not fit.

        With a `dialogue`, a missing value is asked for.
        """
        group = mail_group(spec, me)
        is_needed = group is not None and me in group.nodes and bool(public_addresses(spec, group, *group.nodes))
        for key, option in OPTIONS.items():
            configured_value = getattr(spec.nodes[me], key)
            given_value = PARSERS[key](self._given[key]) if self._given[key] else ""
            if configured_value and given_value and set(configured_value.split()) != set(given_value.split()):
                hint = f"Leave {option} out. To change it afterwards: hamailctl node renumber {me} {option} ..."
                raise SetupError(f"the cluster has {key} = {configured_value!r} for {me}; nothing was changed", hint)
            if is_needed and not configured_value and not given_value:
                if dialogue is None:
                    raise SetupError(f"the pair has no floating address, so {me} needs {option}; nothing was changed")
                given_value = dialogue.ask_until_valid(
                    f"{key.replace('_', ' ').capitalize()} of {me}", "", PARSERS[key]
                )
            if given_value and not configured_value:
                self._new[key] = given_value
        new_spec = replace(spec, nodes=spec.nodes | {me: replace(spec.nodes[me], **self._new)})
        problems = ProblemCollector("--public-address", KeyLineIndex(""))
        check_public_addresses(new_spec, problems)
        if problems:
            raise SetupError(f"--public-address: {problems.in_line_order()[0].reason}; nothing was changed")
        return new_spec

    def options(self) -> list[str]:
        """Return the options for the values that the cluster does not have yet."""
        words = []
        # `_new` is empty until `add_to` has compared the values with the cluster's. All given values count then.
        for key, value in (self._new or self._given).items():
            if value:
                words += [OPTIONS[key], value]
        return words

    def renumber_command(self, me: str) -> str:
        """Return the command that completes the node's entry, or "" if nothing is missing."""
        return shell_words("hamailctl", "node", "renumber", me, *self.options()) if self._new else ""

    def send(self, cluster: ControlClient, me: str) -> str:
        """Write the new values into the running cluster's configuration. Return the error, or ""."""
        if not self._new:
            return ""
        request = NodeRequest(
            what="renumber", node=me, site=self._new.get("site"), public_address=self._new.get("public_address")
        )
        error = requests.send_when_ready(cluster, request)
        # An earlier attempt may have succeeded, although its answer was lost.
        if error and self._is_known_to(cluster, me):
            return ""
        return error

    def _is_known_to(self, cluster: ControlClient, me: str) -> bool:
        try:
            node = cluster.state().spec.nodes.get(me)
        except ControlError:
            return False
        return all(getattr(node, key, "") == value for key, value in self._new.items())


def announce_dns_records(console: Console, machine: Machine, spec: ClusterSpec, me: str) -> tuple[str, ...] | UnsetType:
    """Show and return the DNS records that a mail group without a floating address needs."""
    group = mail_group(spec, me)
    if group is None or me not in group.nodes or not public_addresses(spec, group, me):
        return UNSET
    if not all(spec.nodes[name].public_address for name in group.nodes):
        console.say("\nGive the second server's --site and --public-address to its join, which prints the DNS records.")
        return UNSET
    domain = machine.run(postfix_commands.SHOW_DOMAIN).stdout.strip()
    if "." not in domain:
        domain = "example.org"
    records = _dns_records(domain, {name: spec.nodes[name].public_addresses for name in group.nodes})
    console.say("\nPublish these DNS records, with the MX and SPF records in each mail domain:", "bold")
    console.say("\n".join(f"  {record}" for record in records))
    console.say("If a domain has an SPF record, add the addresses to it. The certificate must have both MX names.")
    console.say(f"Set the PTR of each address to its name, and here: postconf -e 'smtp_helo_name = {me}.{domain}'")
    console.say(
        "For mail programs, let hamail:dns move a name with the mail: "
        "/usr/share/doc/hamail/docs/06-addresses-and-sites.md"
    )
    return records


def _dns_records(domain: str, addresses_by_node: dict[str, tuple[str, ...]]) -> tuple[str, ...]:
    exchangers = []
    senders = []
    hosts = []
    for name, addresses in addresses_by_node.items():
        exchangers.append(f"{domain}. MX 10 {name}.{domain}.")
        for address in addresses:
            is_ipv6 = ":" in address
            senders.append(f"ip6:{address}" if is_ipv6 else f"ip4:{address}")
            hosts.append(f"{name}.{domain}. {'AAAA' if is_ipv6 else 'A'} {address}")
    return (*exchangers, f'{domain}. TXT "v=spf1 {" ".join(senders)} -all"', *hosts)
