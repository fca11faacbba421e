"""The steps of `init` and `join` for a pair in two sites: the distance, the node's own entry, and the DNS records."""

import shlex
import time
from contextlib import suppress

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from hamail.admin.doctor.local_facts import try_connect
from hamail.admin.setup.answers import parse_public_address, validate_name
from hamail.admin.setup.join import mail_group
from hamail.api.client import ControlError
from hamail.cli.app import App
from hamail.cli.setup.output_and_prompts import ask_until_valid
from hamail.cli.setup.shared_steps import send_when_ready
from hamail.config import sites
from hamail.config.problem import KeyLineIndex, ProblemCollector
from hamail.config.rules.addresses import check_public_addresses
from hamail.core.model.api_requests import NodeRequest
from hamail.core.model.cluster_spec import ClusterSpec, NodeSpec
from hamail.core.model.node_report import public_addresses
from hamail.services.base.setup_host import Machine
from hamail.system.errors import SetupError

HANDSHAKES = 5
OPTIONS = {"site": "--site", "public_address": "--public-address"}


def measure_round_trip_ms(node: NodeSpec) -> float | None:
    """Return the time of the fastest TCP handshake, or None without an answer. A refusal takes just as long."""
    times_s = []
    for _ in range(HANDSHAKES):
        began_s = time.monotonic()
        if try_connect(node.address, node.port) not in ("", "refused"):
            break
        times_s.append(time.monotonic() - began_s)
    return min(times_s) * 1000 if times_s else None


def show_distance(app: App, spec: ClusterSpec, me: str) -> None:
    group = mail_group(spec, me)
    if app.json or group is None or me not in group.nodes or not sites.spans_sites(spec, group):
        return
    for other in (spec.nodes[name] for name in group.nodes if name != me):
        if (ms := measure_round_trip_ms(other)) is None:
            app.warn([f"the round trip is not known, because {other.name} does not answer on TCP port {other.port}"])
        else:
            app.print(f"\nThe round trip to {other.name} takes {ms:.0f} ms: {sites.describe_cost(ms)}.")
            app.warn([sites.TOO_FAR] if sites.is_too_far(ms) else [])


class OwnLocation:
    """The site and the public address that `join` was given. They enter the configuration once the node runs."""

    def __init__(self, app: App, site: str, public: str) -> None:
        self._app = app
        self._given = {"site": site and validate_name(site), "public_address": parse_public_address(public)}
        self._new: dict[str, str] = {}

    def add_to(self, spec: ClusterSpec, me: str, *, asking: bool) -> ClusterSpec:
        """Return the configuration with these values. Raises SetupError if one is missing, or does not fit."""
        group = mail_group(spec, me)
        needed = group is not None and me in group.nodes and bool(public_addresses(spec, group, *group.nodes))
        for (key, option), read in zip(OPTIONS.items(), (validate_name, parse_public_address), strict=True):
            known = getattr(spec.nodes[me], key)
            given = self._given[key]
            if known and given and set(known.split()) != set(given.split()):
                hint = f"Leave {option} out. To change it afterwards: hamailctl node renumber {me} {option} ..."
                raise SetupError(f"the cluster has {key} = {known!r} for {me}; nothing was changed", hint)
            if needed and not (known or given):
                if not asking:
                    raise SetupError(f"the pair has no floating address, so {me} needs {option}; nothing was changed")
                given = ask_until_valid(self._app, f"{key.replace('_', ' ').capitalize()} of {me}", "", read)
            if given and not known:
                self._new[key] = given
        located = replace(spec, nodes=spec.nodes | {me: replace(spec.nodes[me], **self._new)})
        check_public_addresses(located, problems := ProblemCollector("--public-address", KeyLineIndex("")))
        if problems:
            raise SetupError(f"--public-address: {problems.in_line_order()[0].reason}; nothing was changed")
        return located

    def record(self, me: str, *, can_send: bool) -> list[str]:
        """Write the new values into the running cluster's configuration, and return any problem."""
        words = (word for key, value in self._new.items() for word in (OPTIONS[key], value))
        todo = f"To complete the entry of {me}, run on a mail server: hamailctl node renumber {me} {shlex.join(words)}"
        if self._new and not can_send:  # A witness may not change the configuration.
            self._app.warn([todo])
        elif self._new:
            site, public = map(self._new.get, OPTIONS)
            try:
                send_when_ready(self._app, NodeRequest(what="renumber", node=me, site=site, public_address=public))
            except ControlError as error:
                with suppress(ControlError):  # An earlier attempt may have succeeded.
                    if all(
                        getattr(self._app.client.state().spec.nodes.get(me), k, "") == v for k, v in self._new.items()
                    ):
                        return []
                return [f"{'; '.join((error.reason, *error.reasons))}. {todo}"]
        return []


def show_dns_records(app: App, machine: Machine, spec: ClusterSpec, me: str) -> tuple[str, ...] | UnsetType:
    """Print and return the DNS records that a mail group without a floating address needs."""
    group = mail_group(spec, me)
    if group is None or me not in group.nodes or not public_addresses(spec, group, me):
        return UNSET
    if not all(spec.nodes[name].public_address for name in group.nodes):
        app.print("\nGive the second server's --site and --public-address to its join, which prints the DNS records.")
        return UNSET
    domain = machine.run(["postconf", "-xh", "mydomain"]).stdout.strip()
    domain = domain if "." in domain else "example.org"
    places = [(name, at, 6 if ":" in at else 4) for name in group.nodes for at in spec.nodes[name].public_addresses]
    records = (
        *(f"{domain}. MX 10 {name}.{domain}." for name in group.nodes),
        f'{domain}. TXT "v=spf1 {" ".join(f"ip{version}:{at}" for _, at, version in places)} -all"',
        *(f"{name}.{domain}. {'A' if version == 4 else 'AAAA'} {at}" for name, at, version in places),
    )
    app.print("\nPublish these DNS records, with the MX and SPF records in each mail domain:", "bold")
    app.print("\n".join(f"  {record}" for record in records))
    app.print("If a domain has an SPF record, add the addresses to it. The certificate must have both MX names.")
    app.print(f"Set the PTR of each address to its name, and here: postconf -e 'smtp_helo_name = {me}.{domain}'")
    app.print("For mail programs, let hamail:dns move a name with the mail: /usr/share/doc/hamail/docs/dns.md")
    return records
