"""The building blocks of `hamailctl doctor`: the facts that a check receives, and the results that it returns."""

from collections.abc import Callable, Iterable, Iterator
from enum import StrEnum
from functools import partial
from ipaddress import ip_interface
from typing import Generic, NamedTuple, TypeAlias, TypeVar

from msgspec import Struct

from hamail.config.toml_reader import parse_ip
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import ClusterSpec, ResourceSpec, Timings
from hamail.core.model.good_state import Signature
from hamail.core.model.group_parts import GroupParts, is_replicated_by_hamail, mail_program_of
from hamail.core.model.machine_facts import CopyFacts, MachineFacts, ProgramFacts
from hamail.core.model.node_report import NodeReport, public_addresses
from hamail.core.model.plan import Situation
from hamail.core.model.status import Status

T = TypeVar("T")


class Verdict(StrEnum):
    OK = "ok"
    WARN = "warn"  # The checked item works today, but with less safety margin than it could have.
    FAIL = "fail"  # A failover, or the protection against two active nodes, will not work.
    UNKNOWN = "unknown"  # The check could not determine the state. This is not a failure.


class CheckResult(Struct, frozen=True):
    """A check's verdict on one subject, such as a node or a device. A FAIL always has a `remedy`."""

    subject: str
    verdict: Verdict
    reason: str
    remedy: str = ""


class Line(Struct, frozen=True, kw_only=True):
    """One line of doctor's report: a check's result, with the name and the area of that check."""

    check: str
    area: str
    subject: str
    verdict: Verdict
    reason: str
    remedy: str = ""

    @property
    def is_advice(self) -> bool:
        return self.verdict is Verdict.OK and bool(self.remedy)


CheckResults: TypeAlias = Iterator[CheckResult]


class Scope(StrEnum):
    """The clusters to which a check applies."""

    ALL = "all"
    PAIR = "pair"  # It is about other nodes, or about what a move needs.
    SINGLE = "single"

    def covers(self, spec: ClusterSpec) -> bool:
        return self in (Scope.ALL, Scope.SINGLE if spec.is_single else Scope.PAIR)


class DoctorCheck(Struct, frozen=True, kw_only=True):
    """One check of `hamailctl doctor`. The function `judge` computes its results.

    The administrator is shown `looks_at` (what is compared) and `impact` (what happens later if the check fails).
    """

    name: str
    area: str
    looks_at: str
    impact: str
    judge: "Callable[[Findings], CheckResults]"
    scope: Scope = Scope.ALL


def check(
    name: str, looks_at: str, impact: str, scope: Scope = Scope.ALL
) -> Callable[["Callable[[Findings], CheckResults]"], DoctorCheck]:
    """Return a decorator that makes a function a DoctorCheck, whose `area` is `name` up to the first hyphen."""
    return lambda judge: DoctorCheck(
        name=name, area=name.partition("-")[0], looks_at=looks_at, impact=impact, judge=judge, scope=scope
    )


class Fault(NamedTuple, Generic[T]):
    """A setting that breaks a rule. `hamailctl doctor` reports it, and `hamailctl init` corrects it with `fix`.

    T is the type of the editor that `fix` gets, such as PostfixEditor.
    """

    verdict: Verdict
    problem: str
    remedy: str
    fix: Callable[[T], None]


def results_for_faults(subject: str, faults: Iterable[Fault[T]], otherwise: str = "") -> list[CheckResult]:
    """Return one check result per fault. Without faults, return one OK result with the text `otherwise`, if given."""
    results = [CheckResult(subject, fault.verdict, fault.problem, fault.remedy) for fault in faults]
    if not results and otherwise:
        return [ok(subject, otherwise)]
    return results


def fix_all(editor: T, faults: Iterable[Fault[T]]) -> None:
    """Apply the fixes in order. A fix that several faults share is applied only once."""
    for fix in dict.fromkeys(fault.fix for fault in faults):
        fix(editor)


def ok(subject: str, reason: str) -> CheckResult:
    return CheckResult(subject, Verdict.OK, reason)


def advise(subject: str, reason: str, remedy: str) -> CheckResult:
    """Return a passed check with a suggestion, which doctor prints even without --all."""
    return CheckResult(subject, Verdict.OK, reason, remedy)


def warn(subject: str, reason: str, remedy: str) -> CheckResult:
    return CheckResult(subject, Verdict.WARN, reason, remedy)


def fail(subject: str, reason: str, remedy: str) -> CheckResult:
    return CheckResult(subject, Verdict.FAIL, reason, remedy)


def unknown(subject: str, reason: str, remedy: str = "") -> CheckResult:
    return CheckResult(subject, Verdict.UNKNOWN, reason, remedy)


class DnsAnswer(Struct, frozen=True, kw_only=True):
    """The answer to one DNS query.

    `records` are in text form, with the parts of a TXT record joined. `alias` is the target if the name is a CNAME.
    `why` explains a failed lookup.
    """

    records: tuple[str, ...] = ()
    ttl_s: int = 0
    alias: str = ""
    authentic: bool = False  # True if the resolver has validated the answer with DNSSEC (the AD flag).
    why: str = ""


NOT_ASKED = DnsAnswer(why="not asked")
DnsLookup: TypeAlias = Callable[[str, str], DnsAnswer]
"""A lookup takes a name (without final dot) and a type. An empty answer without `why` means no such record exists."""


class DkimSelector(Struct, frozen=True, kw_only=True):
    domain: str
    selector: str
    public: str = ""  # The public half of the signing key in DNS format, or "" if only the selector is known.
    source: str = ""  # The node that reported this DKIM selector, or "given" if the administrator named it.
    problem: str = ""
    signature: Signature | None = None  # One that a test mail has got, which the published key must verify.


class DnsFacts(Struct, frozen=True, kw_only=True):
    hostname: str  # The host name of the mail service, or "" if it is unknown.
    domains: tuple[str, ...] = ()  # The domains for which the cluster receives mail.
    answers: dict[str, DnsAnswer] = {}  # The DNS answers by query. A key has the form "name TYPE".
    selectors: tuple[DkimSelector, ...] = ()
    policies: dict[str, str] = {}  # The text of each domain's MTA-STS policy.
    policy_problems: dict[str, str] = {}  # For each domain, why its MTA-STS policy could not be fetched.
    primaries: dict[str, str] = {}  # With two sites, each zone's primary name server, or "" if it is not known.
    down: str = ""  # An error message that is set if no name server answers at all.

    def get(self, name: str, kind: str) -> DnsAnswer:
        return self.answers.get(f"{name.rstrip('.').lower()} {kind}", NOT_ASKED)


class ServedCertificate(Struct, frozen=True, kw_only=True):
    """The certificate served on a port of a floating address. If `der` is None, `why` explains why there is none."""

    der: bytes | None = None
    why: str = ""
    # Which configured certificate this port should serve, as a key of MachineFacts.certificates.
    use: str = "SMTP"


class Findings(Struct, frozen=True, kw_only=True):
    """All facts that the checks of `hamailctl doctor` use. The facts are collected before the first check runs."""

    spec: ClusterSpec
    timings: Timings
    me: NodeName | None  # This node's name, or None if this machine is not a node.
    at_ms: int  # Unix time in milliseconds, used to compute the age of certificates.
    before_start: bool = False
    backup_reported: bool = False  # True if `hamailctl backup done` has ever been run.
    status: Status | None = None
    situation: Situation | None = None  # The input for predictions.
    reports: dict[NodeName, NodeReport] = {}
    silent: dict[NodeName, str] = {}  # For each node that sent no report, the reason.
    # The result of a test connection to each node before the cluster starts: "" (success), "refused" or another error.
    reach: dict[NodeName, str] = {}
    # The certificate that each port serves. A key looks like "SMTP 10.0.0.100:25".
    served: dict[str, ServedCertificate] = {}
    dns: DnsFacts | None = None  # The results of the DNS lookups, or None if no DNS checks were requested.

    def mail_nodes(self) -> tuple[NodeName, ...]:
        """Return the names of all nodes except witnesses."""
        return tuple(name for name, node in sorted(self.spec.nodes.items()) if not node.witness)

    def machine(self, node: NodeName) -> MachineFacts | None:
        report = self.reports.get(node)
        return report.machine if report else None

    def why_no_machine_facts(self, node: NodeName) -> str:
        report = self.reports.get(node)
        if report is None:
            return self.silent.get(node, "it was not asked")
        return report.machine_problem or "it was not checked"

    def machines(self) -> dict[NodeName, MachineFacts]:
        return {node: facts for node in self.mail_nodes() if (facts := self.machine(node)) is not None}

    def results_for_missing_facts(self) -> Iterator[CheckResult]:
        for node in self.mail_nodes():
            if self.machine(node) is None:
                yield unknown(node, self.why_no_machine_facts(node))

    def check_each_machine(
        self, judge: Callable[[NodeName, MachineFacts], Iterator[CheckResult]]
    ) -> Iterator[CheckResult]:
        """Call `judge` for each mail server and yield its results. Yield UNKNOWN for a server that sent no facts."""
        for node in self.mail_nodes():
            facts = self.machine(node)
            if facts is None:
                yield unknown(node, self.why_no_machine_facts(node))
            else:
                yield from judge(node, facts)

    def resources_where(self, is_wanted: Callable[[ResourceSpec], object]) -> tuple[tuple[str, ResourceSpec], ...]:
        """Return each resource that passes a test from `group_parts`, paired with the name of its group."""
        groups = sorted(self.spec.groups.items())
        return tuple((name, resource) for name, group in groups for resource in group.resources if is_wanted(resource))

    def group_parts(self) -> list[GroupParts]:
        return [GroupParts(group) for _, group in sorted(self.spec.groups.items())]

    def replica_facts(
        self, is_wanted: Callable[[ResourceSpec], bool] = is_replicated_by_hamail
    ) -> Iterator[tuple[str, str, dict[NodeName, CopyFacts]]]:
        """Yield (group name, resource name, each node's report on its replica) for each replicated resource."""
        for group, resource in self.resources_where(is_wanted):
            machines = {node: self.machine(node) for node in self.spec.groups[group].nodes}
            key = f"{group}/{resource.name}"
            copies = {
                node: machine.copies[key] for node, machine in machines.items() if machine and key in machine.copies
            }
            yield group, resource.name, copies

    def uses_mail_server(self, program: str) -> bool:
        """Return whether any resource group runs this mail program (Postfix or Dovecot)."""
        return any(program in parts.mail_programs for parts in self.group_parts())

    def program_facts(self, node: NodeName, program: str) -> ProgramFacts | None:
        facts = self.machine(node)
        return facts.program(program) if facts is not None else None

    def is_node_hostname(self, name: str) -> bool:
        """True if `name` is the host name of a node. A node called "example" does not own the name example.org."""
        machines = {*self.spec.nodes, *(machine.hostname.lower() for machine in self.machines().values())}
        first_label, _, domain = name.partition(".")
        is_name_of_a_host = "." in domain or domain in ("", "localdomain")
        return is_name_of_a_host and (name in machines or first_label in machines)

    def settings_by_node(self, program: str) -> dict[NodeName, dict[str, str]]:
        """Return each node's settings for Postfix or Dovecot, if a resource group runs that program."""
        facts_by_node = {
            node: self.program_facts(node, program) for node in self.mail_nodes() if self.uses_mail_server(program)
        }
        return {node: facts.settings for node, facts in facts_by_node.items() if facts is not None and facts.settings}

    def vips(self) -> tuple[str, ...]:
        """Return the floating addresses without their prefix lengths."""
        return tuple(dict.fromkeys(address for parts in self.group_parts() for address in parts.written_addresses))

    def public_addresses(self) -> dict[str, NodeName]:
        """Return the node of each public address at which clients reach a mail group without a floating address."""
        groups = {name for name, _ in self.resources_where(mail_program_of)}
        places = ((self.spec.groups[name], node) for name in sorted(groups) for node in self.spec.groups[name].nodes)
        return {
            address: node
            for group, node in places
            for address in public_addresses(self.spec, group, node) or self.addresses_of_single_server(node)
        }

    def addresses_of_single_server(self, node: NodeName) -> list[str]:
        """Return the addresses at which clients probably reach a single server, best first, or [] for a pair.

        These are its own addresses that the DNS names, and at least one IPv4 address. Before the lookups, all count.
        """
        machine = self.machine(node)
        if not self.spec.is_single or machine is None:
            return []
        own = (ip_interface(text).ip for given in machine.networks.values() for text in given)
        usable = sorted(
            (ip for ip in own if not (ip.is_loopback or ip.is_link_local)),
            key=lambda ip: (ip.version, not ip.is_global),
        )
        if self.dns is None:
            return list(map(str, usable))
        published = [record for answer in self.dns.answers.values() for record in answer.records]
        named = [ip for ip in usable if is_address_in(str(ip), published)]
        first_ipv4 = [ip for ip in (*named, *usable) if ip.version == 4][:1]
        return list(map(str, dict.fromkeys((*first_ipv4, *named))))

    @property
    def on_each_server(self) -> str:
        """Return the words with which a remedy asks for a change on all mail servers, or "" if there is only one."""
        return "" if self.spec.is_single else " on both nodes"

    def client_addresses(self) -> tuple[str, ...]:
        return (*self.vips(), *self.public_addresses())

    def postfix_name(self, node: NodeName, key: str) -> str:
        """Return the host name in one of the node's Postfix settings, or "" if it is not known."""
        return self.settings_by_node("postfix").get(node, {}).get(key, "").lower()

    def is_vip(self, text: str) -> bool:
        return is_address_in(text, self.vips())

    def mount_points(self) -> tuple[str, ...]:
        """Return the folders at which the groups mount their storage."""
        return tuple(disk.directory.rstrip("/") for parts in self.group_parts() for disk in parts.file_systems)

    def is_on_storage(self, path: str) -> bool:
        """True if the path is on storage that a group mounts, and therefore moves with the group."""
        plain = path.rstrip("/")
        return any(plain == mount_point or plain.startswith(mount_point + "/") for mount_point in self.mount_points())


def for_each_machine(
    judge: Callable[[Findings, NodeName, MachineFacts], CheckResults],
) -> Callable[[Findings], CheckResults]:
    """Turn a function that checks one mail server into a function that checks every mail server."""
    return lambda findings: findings.check_each_machine(partial(judge, findings))


def is_address_in(text: str, addresses: Iterable[str]) -> bool:
    """True if `text` is one of the IP `addresses`. Different spellings of one IPv6 address count as equal."""
    address = parse_ip(text)
    return address is not None and address in map(parse_ip, addresses)


def values_differ(values: dict[NodeName, T]) -> bool:
    return len({repr(value) for value in values.values()}) > 1


def format_by_node(values: dict[NodeName, T]) -> str:
    """Return a text such as "n1: a, n2: b"."""
    return ", ".join(f"{node}: {value}" for node, value in sorted(values.items()))
