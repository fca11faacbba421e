"""Parses the TOML text of a cluster into a ClusterSpec. Types and ranges are checked here, the rest in `rules`.

In the calls that read a number or a duration, the key is followed by its default, its lowest and its highest value.
"""

from collections.abc import Callable
from pathlib import Path

from msgspec import UNSET
from msgspec.structs import replace

from hamail import registry
from hamail.config import group_settings, monitoring_settings, rules
from hamail.config.problem import ConfigError, KeyLineIndex, Problem, ProblemCollector
from hamail.config.rules.addresses import standard_addresses
from hamail.config.toml_reader import FILE_BYTES_MAX, TomlSection, parse_with_reader, read_file, read_watchdog_timeout_s
from hamail.config.value_forms import FENCE_FORMS, forms_of
from hamail.core.model import dns_names
from hamail.core.model.base import DeviceName, GroupName, NodeName, ResourceName
from hamail.core.model.cluster_spec import (
    FAILOVER_PROOFS,
    ClusterSpec,
    FenceDeviceSpec,
    GroupSpec,
    NodeSpec,
    RequiredProof,
    ResourceSpec,
)
from hamail.core.model.fence_kinds import KINDS

# The highest values of a fence device's `level`, and of the count in a group's `restarts`.
LEVEL_MAX = 9
RESTARTS_MAX = 100


def load_cluster(path: Path, doubts: list[Problem] | None = None) -> tuple[ClusterSpec, str]:
    """Load the configuration that the cluster already uses, and return it with its text. Raises ConfigError.

    Some rules apply only to new configurations, and must not prevent a start. Violations of those rules are appended to
    `doubts`.
    """
    text = read_file(path)

    def collect_doubts(spec: ClusterSpec, _: ProblemCollector) -> None:
        problems = ProblemCollector(str(path), KeyLineIndex(text))
        rules.check_new(spec, problems)
        if doubts is not None:
            doubts.extend(problems.in_line_order())

    return _parse_and_check(text, str(path), collect_doubts), text


def parse_cluster(text: str, place: str) -> ClusterSpec:
    """Parse a new configuration. Raises ConfigError with every problem. `place` is the file name for messages."""
    return _parse_and_check(text, place, rules.check_new)


def _parse_and_check(
    text: str, place: str, extra_checks: Callable[[ClusterSpec, ProblemCollector], None]
) -> ClusterSpec:
    """Parse the text, and apply the common rules and `extra_checks`. Raises ConfigError with every problem."""

    def read(root: TomlSection, problems: ProblemCollector) -> ClusterSpec:
        if root.has("node") and not root.has("cluster") and not root.has("nodes"):
            cause = "looks like node.toml, the settings of one node; the cluster's configuration is cluster.toml"
            raise ConfigError((Problem(place, cause),))
        spec = read_cluster(root)
        if not problems.incomplete:
            rules.check(spec, problems)
            extra_checks(spec, problems)
        return spec

    if len(text.encode("utf-8", "surrogatepass")) > FILE_BYTES_MAX:
        raise ConfigError((Problem(place, f"is over {FILE_BYTES_MAX} bytes"),))
    return parse_with_reader(text, place, read)


def read_cluster(root: TomlSection) -> ClusterSpec:
    cluster = root.table("cluster")
    spec = ClusterSpec(
        name=cluster.name("name"),
        detection_ms=cluster.duration_ms("detection", "1s", "1ms", "1h"),
        watchdog_timeout_s=read_watchdog_timeout_s(cluster),
        quarantine=group_settings.read_quarantine(cluster),
        quarantine_for_ms=cluster.duration_ms("quarantine_for", "1h", "1m", "30d"),
        power_on_after_fence=cluster.boolean("power_on_after_fence", True),
        quick_failover=cluster.boolean("quick_failover", False) or UNSET,
        nodes=(nodes := {name: _read_node(name, section) for name, section in root.tables("nodes", required=True)}),
        fencing={name: _read_fence_device(name, section) for name, section in root.tables("fencing")},
        thresholds=monitoring_settings.read_thresholds(root),
        gateway=monitoring_settings.read_gateway(root),
        placement=group_settings.read_placements(groups := list(root.tables("groups"))),
        groups={name: _read_group(name, section, nodes) for name, section in groups},
        objectives=monitoring_settings.read_objectives(root),
        contacts=monitoring_settings.read_contacts(root),
        notify=monitoring_settings.read_notify(root),
    )
    cluster.report_unknown_keys()
    root.report_unknown_keys()
    return replace(spec, quarantine=None) if spec.is_single else spec  # No other node could be preferred to it.


def _read_node(name: NodeName, section: TomlSection) -> NodeSpec:
    spec = NodeSpec(
        name=name,
        address=section.text("address"),
        port=section.integer("port", 7461, 1, 65_535),
        witness=section.boolean("witness", False),
        virtual=section.boolean("virtual", False),
        watchdog_device=section.optional_path("watchdog_device"),
        second_address=section.optional_text("second_address") or UNSET,
        site=section.optional_name("site") or UNSET,
        public_address=standard_addresses(section.joined_text("public_address", " ")) or UNSET,
    )
    section.report_unknown_keys()
    return spec


def read_device_kind(section: TomlSection) -> str:
    """Return the declared kind of a fence device, or "" for "auto", which lets hamail decide."""
    kind = section.one_of("kind", (*KINDS, "auto"), "auto")
    return "" if kind == "auto" else kind


def _read_fence_device(name: DeviceName, section: TomlSection) -> FenceDeviceSpec:
    spec = FenceDeviceSpec(
        name=name,
        agent=section.text("agent"),
        targets=section.string_or_list_table("targets"),
        parameters=section.parameters("parameters", FENCE_FORMS),
        secret_files=section.string_table("secret_files"),
        level=section.integer("level", 1, 1, LEVEL_MAX),
        timeout_ms=section.duration_ms("timeout", "60s", "1s", "10m"),
        executors=section.name_list("executors"),
        together=section.optional_name("together"),
        never_suspended=section.boolean("never_suspended", False),
        kind=read_device_kind(section),
    )
    section.report_unknown_keys()
    return spec


def _read_group(name: GroupName, section: TomlSection, nodes: dict[NodeName, NodeSpec]) -> GroupSpec:
    restarts, window_ms = _read_restarts(section)
    proofs = (RequiredProof.NOTHING,) if len(nodes) == 1 and not section.has("requires") else FAILOVER_PROOFS
    requires = RequiredProof(section.one_of("requires", proofs, proofs[0]))
    members = section.name_list("nodes", required=True)
    assignments = []
    for node in sorted(nodes.keys() & members):
        assignments += [f"{node}={address}" for address in nodes[node].public_addresses]
    public_addresses = " ".join(assignments)  # For example, "n1=192.0.2.10 n2=198.51.100.10".
    spec = GroupSpec(
        name=name,
        nodes=members,
        resources=tuple(
            _read_resource(resource_name, table, public_addresses)
            for resource_name, table in section.tables("resources", required=True)
        ),
        requires=requires,
        shared_storage=section.boolean("shared_storage", requires not in (RequiredProof.COPIES, RequiredProof.NOTHING)),
        unsafe_reason=section.optional_text("unsafe_reason", free=True),
        restarts=restarts,
        restarts_window_ms=window_ms,
        give_up_after_ms=group_settings.read_give_up_after(section),
        failovers=group_settings.read_failovers(section),
    )
    section.report_unknown_keys()
    return spec


def _read_restarts(section: TomlSection) -> tuple[int, int]:
    """Return `restarts = "3 in 10m"` as (count, period in ms). An invalid value is reported, and gives the default."""
    default = (3, 600_000)
    text = section.text("restarts", "3 in 10m", free=True)
    try:
        restarts, window_ms = group_settings.parse_count_and_period(section, "restarts", text)
    except ValueError as error:
        section.add_problem("restarts", str(error))
        return default
    if restarts > RESTARTS_MAX or not window_ms:
        section.add_problem("restarts", f"is {text!r}; at most {RESTARTS_MAX} restarts, in a time above zero")
        return default
    return restarts, window_ms


def _read_resource(name: ResourceName, section: TomlSection, public_addresses: str) -> ResourceSpec:
    agent = section.text("agent")
    parameters = section.parameters("parameters", forms_of(agent))
    if agent == registry.DNS_AGENT:  # As a parameter, the addresses reach the agent through any executor.
        if dns_names.ADDRESSES in parameters:
            section.add_problem("parameters", f"remove `{dns_names.ADDRESSES}`: they are the nodes' public_address")
        parameters[dns_names.ADDRESSES] = public_addresses
    spec = ResourceSpec(
        name=name,
        agent=agent,
        parameters=parameters,
        after=section.name_list("after"),
        monitor_interval_ms=section.duration_ms("monitor_interval", "10s", "200ms", "1h"),
        monitor_timeout_ms=section.optional_duration_ms("monitor_timeout", "100ms", "1h"),
        start_timeout_ms=section.optional_duration_ms("start_timeout", "100ms", "1h"),
        stop_timeout_ms=section.optional_duration_ms("stop_timeout", "100ms", "1h"),
        critical=section.boolean("critical", agent not in registry.AUXILIARY_AGENTS),
        network_check=section.one_of("network_check", ("on", "off"), "on") == "on",
        replicated=group_settings.read_replication(section, agent) or UNSET,
        stateless=section.boolean("stateless", False) or UNSET,
    )
    section.report_unknown_keys()
    return spec
