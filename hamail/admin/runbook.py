"""Generate the runbook, a printable emergency guide for administrators, from the configuration, without any I/O.

It is a list of scenarios. Each ProcedureStep in them has what to do, the command to type, and the expected output.
"""

import hashlib
import ipaddress
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC

from hamail import registry
from hamail.config.rules import copies
from hamail.core.explain.group_status import floating_addresses
from hamail.core.model.cluster_spec import ClusterSpec, FenceDeviceSpec, GroupSpec, RequiredProof, ResourceSpec, Timings
from hamail.core.model.dns_names import split
from hamail.core.model.fence_kinds import uses_reservations
from hamail.core.model.group_parts import (
    GroupParts,
    agent_type,
    folders_of,
    has_own_agent,
    is_auxiliary,
    is_far_copy,
    is_file_system,
    is_own_address,
    is_own_file_system,
    is_stack,
    is_unit,
)
from hamail.core.model.state import ClusterState
from hamail.core.resource_order import ready_to_start
from hamail.core.wording.render import format_two_units
from hamail.entry_points import EntryPoint
from hamail.services.backup.settings import secret_file
from hamail.services.companions.bind_mounts import CHANGED_BY_HAND, source_of
from hamail.services.docker import engine
from hamail.system import holds
from hamail.system.text.markup import (
    Block,
    Code,
    Document,
    Facts,
    Heading,
    Html,
    Paragraph,
    Procedure,
    ProcedureStep,
    Table,
    as_html,
    as_markdown,
    svg,
    tag,
)
from hamail.system.text.shell import shell_words
from hamail.system.text.times import format_time

DRILLS_SHOWN = 5
STOP_ALL = "systemctl stop hamaild hamail-executor"
START_ALL = "systemctl start hamail-executor hamaild"
SWITCH_OFF_BY_HAND = "pull its power cords, or switch it off in the hosting provider's console"
# The systemd unit that starts each mail server by hand.
UNITS = {name: service.units[0] for name, service in registry.MAIL_SERVERS.items() if service.units}
UNITS["postfix"] = "postfix@-.service"
# Up to Debian 12 this unit wraps postfix@-.service. From Debian 13 it runs Postfix itself.
POSTFIX_WRAPPER_UNIT = "postfix.service"
# This option keeps systemctl from starting or stopping the other Postfix instances along with postfix.service.
IGNORE_DEPENDENCIES = "--job-mode=ignore-dependencies"


def render_markdown(book: Document, picture: Html | str) -> str:
    return as_markdown(_with_picture(book, picture))


def render_html(book: Document, picture: Html | str) -> str:
    return as_html(_with_picture(book, picture))


def _with_picture(book: Document, picture: Html | str) -> Document:
    """Return the runbook with the cluster's diagram after its first block, or unchanged if `picture` is not Html."""
    first, *rest = book.blocks
    return book._replace(blocks=[first, picture, *rest]) if isinstance(picture, Html) else book


def config_checksum(state: ClusterState) -> str:
    """Return the SHA-256 of the configuration as `hamailctl config show` prints it, including the final newline."""
    printed = state.config.source.removesuffix("\n") + "\n"
    return hashlib.sha256(printed.encode()).hexdigest()


def build_runbook(
    state: ClusterState, timings: Timings, made_at: str, repositories: Mapping[str, str] | None = None
) -> Document:
    """Return the runbook as a document.

    `repositories` maps the name of each backup resource to its repository's address, where that is known.
    """
    spec = state.spec
    facts = (
        ("made", made_at),
        ("configuration", f"revision {state.config.revision}, SHA-256 {config_checksum(state)}"),
        ("still valid if", (Code("hamailctl config show | sha256sum"), "prints the same checksum")),
    )
    if spec.is_single:
        blocks = [Facts(facts), *_overview_section(state), *_single_server_procedures(spec), *_far_copy_section(spec)]
        blocks += [*_restore_section(spec, repositories or {}), *_objectives_section(spec)]
        return Document(f"Runbook of {spec.name}", blocks)
    blocks = [Facts((*facts, ("a node counts as lost after", f"{timings.detection_ms} ms"))), *_overview_section(state)]
    blocks += [*_emergency_procedures(spec, timings), *_sites_section(spec)]
    blocks += [*_far_copy_section(spec), *_manual_takeover_section(spec)]
    for group in spec.groups.values():
        # The runbook describes a failover without hamail only for groups without replication. A replica must not be
        # promoted by hand, because the cluster has to record which other replicas become outdated.
        if not any(resource.replication for resource in group.resources):
            blocks += _manual_failover_section(spec, group)
    blocks += _restore_section(spec, repositories or {})
    return Document(f"Runbook of cluster {spec.name}", [*blocks, *_drills_section(state), *_objectives_section(spec)])


def _overview_section(state: ClusterState) -> Iterator[Block]:
    spec = state.spec
    machines = []
    for name, node in sorted(spec.nodes.items()):
        owned = _format_groups_active_on(state, name)
        if node.witness:
            role = "witness"
        elif owned:
            role = f"active for {owned}"
        else:
            role = "spare"
        fence_methods = "; or ".join(_describe_plugs(spec, device, name) for device in spec.fence_devices_for(name))
        machines.append((name, node.address, role, fence_methods or "-", node.watchdog_device or "-"))
    yield Heading("Machines")
    if spec.is_single:
        yield Table(("node", "address"), [machine[:2] for machine in machines])
    else:
        yield Table(("node", "address", "role when printed", "switched off by", "watchdog"), machines)
    yield Heading("Contacts")
    no_contacts = "None is configured: fill in [contacts] of cluster.toml, and write them here by hand."
    yield Table(("who", "how"), list(spec.contacts.items())) if spec.contacts else Paragraph(no_contacts)
    resources = []
    for group in spec.groups.values():
        for number, stage in enumerate(_start_stages(group), start=1):
            for resource in stage:
                parameters = " ".join(f"{key}={value}" for key, value in resource.parameters.items())
                resources.append((group.name, str(number), resource.name, resource.agent, parameters or "-"))
    yield Heading("Start order")
    yield Paragraph("Each group starts in this order; it stops in the reverse one.")
    yield Table(("group", "step", "resource", "agent", "parameters"), resources)


def _format_groups_active_on(state: ClusterState, node: str) -> str:
    return ", ".join(group for group in state.spec.groups if state.group(group).owner == node)


def _describe_plugs(spec: ClusterSpec, device: FenceDeviceSpec, node: str) -> str:
    """Describe all plugs that must be cut to fence `node` with `device`."""
    plugs_by_device = ((paired, paired.plugs(node)) for paired in spec.paired_devices(device, node))
    return " and ".join(
        f"{paired.name} (plug {' and '.join(plugs)}, {paired.agent})" for paired, plugs in plugs_by_device
    )


def _start_stages(group: GroupSpec) -> Iterator[tuple[ResourceSpec, ...]]:
    """Yield the group's resources in start order, in stages. The resources of one stage may start at the same time."""
    started: frozenset[str] = frozenset()
    while stage := tuple(ready_to_start(group.resources, started, started)):
        yield stage
        started |= {resource.name for resource in stage}


def _procedure(title: str, *parts: Paragraph | ProcedureStep) -> Iterator[Block]:
    yield Heading(title)
    yield from (part for part in parts if isinstance(part, Paragraph))
    yield Procedure([part for part in parts if isinstance(part, ProcedureStep)])


def _describe_proof(spec: ClusterSpec, node: str, timings: Timings) -> str:
    """Describe what the cluster does about the lost `node` before it starts mail elsewhere."""
    if not copies.need_no_fence(spec, node):
        return "fences the server"
    wait = f"waits until {timings.wait_ms} ms have passed"
    return f"fences the server or else {wait}," if spec.fence_devices_for(node) else wait


def _emergency_procedures(spec: ClusterSpec, timings: Timings) -> Iterator[Block]:
    group = next(iter(spec.groups), "GROUP")
    node = min((name for name, node in spec.nodes.items() if not node.witness), default="NODE")
    yield from _procedure(
        "First, check the state",
        ProcedureStep(
            "Which node is active, which could take over, and what is wrong", "hamailctl status", "mail is active on …"
        ),
        ProcedureStep("Why a group is where it is", "hamailctl why GROUP", "sentences, newest first"),
        ProcedureStep("What has happened", "hamailctl events | tail -30", "one line each"),
        ProcedureStep("What could go wrong later", "hamailctl doctor", "every line with a verdict and a remedy"),
    )
    yield from _procedure(
        "Scenario: planned work on a server",
        ProcedureStep("Empty it", f'hamailctl standby {node} --reason "…"', f"{node} is in standby"),
        ProcedureStep("Work; reboot as often as needed. Then", f"hamailctl unstandby {node}", "it may take over again"),
        ProcedureStep("Is the pair redundant again?", "hamailctl status", f"{node} could take over"),
    )
    unfenced = copies.need_no_fence(spec, node)
    proof = _describe_proof(spec, node, timings)
    yield from _procedure(
        "Scenario: the active server has died",
        Paragraph(
            f"The cluster handles this automatically: it notices after {timings.detection_ms} ms, {proof} and "
            "starts mail on the other one."
        ),
        ProcedureStep("Check that the failover is complete", "hamailctl history", "a move with the result done"),
        ProcedureStep(
            "Fix the dead server and switch it on. It joins as a spare automatically", "hamailctl status", "ready"
        ),
        ProcedureStep("If you want it back on that server now", f"hamailctl switchover {group}", "is active on"),
    )
    off = SWITCH_OFF_BY_HAND if unfenced else "pull its power cords, or cut it off from the storage"
    why = "only you can confirm" if unfenced else "must be fenced before another node may start it"
    confirmed = "asks you to type the name; the group then starts elsewhere"
    yield from _procedure(
        f"Scenario: {'a stop has failed' if unfenced else 'fencing does not work'}, and the group is blocked",
        Paragraph(
            "Two active servers destroy mailboxes. Confirm only what you have seen with your own eyes.", danger=True
        ),
        ProcedureStep("Why?", f"hamailctl why {group}", why),
        ProcedureStep(f"Switch the dead server off: {off}"),
        ProcedureStep("Only then confirm it, on a mail server", f"hamailctl fence confirm {node}", confirmed),
    )
    yield from _procedure(
        "Scenario: a service does not start anywhere",
        ProcedureStep("What failed, where", f"hamailctl why {group}", "the resource and its agent's message"),
        ProcedureStep("Fix the cause, then", f"hamailctl clear {group}", "it is tried again at once"),
    )
    yield from _whole_cluster_procedures(spec)


def _single_server_procedures(spec: ClusterSpec) -> Iterator[Block]:
    group = next(iter(spec.groups), "GROUP")
    yield from _procedure(
        "First, check the state",
        ProcedureStep("Whether mail is served, and what is wrong", "hamailctl status", f"{group} is active on …"),
        ProcedureStep("What has happened", "hamailctl events | tail -30", "one line each"),
        ProcedureStep("What could go wrong later", "hamailctl doctor", "every line with a verdict and a remedy"),
    )
    yield from _procedure(
        "Scenario: planned work on the server",
        ProcedureStep("Keep hamail from restarting what you stop", 'hamailctl maintenance on --reason "…"'),
        ProcedureStep("Work; reboot as often as needed. Then", "hamailctl maintenance off"),
    )
    yield from _procedure(
        "Scenario: a service does not start",
        ProcedureStep("What has failed", "hamailctl status", "the service and its error"),
        ProcedureStep("Fix the cause, then", f"hamailctl clear {group}", "it is tried again at once"),
    )
    yield from _procedure(
        "Scenario: hamail does not work",
        Paragraph("Mail keeps running, and starts at boot. It is not checked meanwhile, and no backups are made."),
        ProcedureStep("Check the containers", "docker ps", "those of the mail server are up")
        if any(GroupParts(one).stack for one in spec.groups.values())
        else ProcedureStep("Check the mail services", "systemctl status postfix dovecot", "active"),
        ProcedureStep("Find the cause", "journalctl -u hamaild -u hamail-executor -p warning"),
        ProcedureStep("Fix it, then", START_ALL, f"hamailctl status: {group} is active"),
    )


def _whole_cluster_procedures(spec: ClusterSpec) -> Iterator[Block]:
    quorum = f"At least {spec.majority()} of {len(spec.nodes)} machines"
    yield from _procedure(
        "Scenario: no majority",
        Paragraph(f"{quorum} must reach each other, or the cluster cannot act."),
        ProcedureStep("Which nodes are reachable?", "hamailctl status", "which machine to switch on"),
        ProcedureStep("Start one more, for example the witness", "systemctl start hamaild", "a majority again"),
        ProcedureStep("If no other machine can be started, see Manual takeover below"),
    )
    yield from _procedure(
        "Maintenance, and stopping everything",
        ProcedureStep(
            "Nobody takes over while this is on", 'hamailctl maintenance on --reason "…"', "acknowledged by all"
        ),
        ProcedureStep("End maintenance", "hamailctl maintenance off"),
        ProcedureStep(
            "Outside maintenance, stop hamail and its groups on every machine: the spare first (or it takes the "
            "groups over), then the active one, the witness last",
            STOP_ALL,
            "returns when the groups have stopped cleanly; no node is fenced",
        ),
        ProcedureStep("Start everything again, on every machine", START_ALL, "hamailctl status: active on one"),
    )


def _names_step(groups: Iterable[GroupSpec], place: str) -> ProcedureStep:
    """Return the step that makes sure that mail programs find the server in `place`."""
    resources = [resource for group in groups for resource in GroupParts(group).dns_names]
    names = [name for resource in resources for name in split(resource.parameters["name"])]
    if not names:
        return ProcedureStep(f"Unless a floating address has moved, point the name that mail programs use at {place}")
    command = f"dig +short {shell_words(*names)}"
    return ProcedureStep("Check that the DNS has followed", command, f"the address of {place}, once the TTL has passed")


def _sites_section(spec: ClusterSpec) -> Iterator[Block]:
    """Yield the procedures for a cluster whose mail servers are in several sites."""
    mail_sites = {node.site for node in spec.nodes.values() if node.site and not node.witness}
    if len(mail_sites) < 2:
        return
    rows = []
    for site, nodes in spec.sites().items():
        unproven = any(
            each_group.requires is RequiredProof.FENCING and set(each_group.nodes) & set(nodes)
            for each_group in spec.groups.values()
        )
        outcome = "mail waits for a fence, or for hamailctl fence confirm" if unproven else "mail moves automatically"
        if any(set(each_group.nodes) <= set(nodes) for each_group in spec.groups.values()):
            outcome = "mail stops: a group has no server elsewhere"
        elif len(set(spec.voters()) - set(nodes)) < spec.majority():
            outcome = "mail stops: no majority is left, so see Manual takeover"
        elif site not in mail_sites:
            outcome = "mail goes on, but stops if another site is lost"
        public = ", ".join(address for node in nodes for address in spec.nodes[node].public_addresses)
        rows.append((site, ", ".join(nodes), public or "-", outcome))
    yield Heading("Sites")
    yield Table(("site", "nodes", "public addresses", "if it is lost while it is in use"), rows)
    group = next(iter(spec.groups), "GROUP")
    yield from _procedure(
        "Scenario: a site is lost",
        Paragraph("The table above shows whether mail moves automatically. Senders use the other MX record."),
        ProcedureStep("In another site, see whether mail has moved", f"hamailctl why {group}", "has been running on"),
        _names_step(spec.groups.values(), "the active node"),
    )
    if not any(resource.replication for each_group in spec.groups.values() for resource in each_group.resources):
        return
    yield from _procedure(
        "Scenario: a site or the link between the sites is down, and a copy is old",
        Paragraph("If only the link is down, mail stays where it is. The other site then has an old copy."),
        ProcedureStep("See which copy is old", "hamailctl copies", "since when it has missed writes"),
        ProcedureStep(
            "If only that copy is left, wait, or accept the loss", "hamailctl copies use --help", "the steps"
        ),
        ProcedureStep("When the site or the link is back, that copy is updated", "hamailctl copies", "all are current"),
    )


def _far_copy_section(spec: ClusterSpec) -> Iterator[Block]:
    for group in spec.groups.values():
        for far in filter(is_far_copy, group.resources):
            server = far.parameters["server"]
            group_option = f" --group {group.name}" if len(spec.groups) > 1 else ""
            yield from _procedure(
                f"Scenario: the main site is lost, and {server} has a far copy of {group.name}",
                Paragraph("Nothing moves automatically. The newest mail is missing there until the site returns."),
                ProcedureStep(f"As root on {server}, see what may be missing", "hamailctl far takeover --dry-run"),
                ProcedureStep(f"If you cannot wait, start mail on {server}", "hamailctl far takeover", "it asks first"),
                _names_step([group], server),
                ProcedureStep(
                    "When the main site is back, merge both sides and bring mail home. As root on its active node",
                    f"hamailctl far merge{group_option}",
                    "it ends without an error; if it does not, run it again",
                ),
                ProcedureStep("Check that the far copy follows again", "hamailctl copies", "how far behind it is"),
            )


def _manual_takeover_section(spec: ClusterSpec) -> Iterator[Block]:
    danger = (
        "First make sure that the other mail server is OFF. Two active servers destroy mail. While this server "
        "is off or unreachable, never start both other machines."
    )
    return _procedure(
        "Manual takeover",
        Paragraph(danger, danger=True),
        Paragraph("When only one mail server is left. All commands as root there; hamaild must be running."),
        *dict.fromkeys(step for group in spec.groups.values() for step in _power_off_steps(spec, group)),
        ProcedureStep("See whether the data here is current, and start mail", "hamailctl takeover", "runs … alone"),
        ProcedureStep("After a reboot of this server, start mail again", "hamailctl takeover", "runs … alone"),
        ProcedureStep(
            "Start the witness, then the other server. Hand back", "hamailctl takeover --end", "runs … again"
        ),
    )


def _manual_failover_section(spec: ClusterSpec, group: GroupSpec) -> Iterator[Block]:
    """Yield the exact commands that start this group's resources by hand, and those that stop them again."""
    resources = [resource for wave in _start_stages(group) for resource in wave if not is_auxiliary(resource)]
    where = f"Choose ONE of {', '.join(group.nodes)}; all commands as root there."
    yield from _procedure(
        f"Manual failover of {group.name} without hamail",
        Paragraph(
            "First make sure that the other server is OFF. If both mount the storage, all mail is lost.", danger=True
        ),
        Paragraph(("Only if hamaild does not run, so that", Code("hamailctl takeover"), "cannot be used.", where)),
        ProcedureStep("On EVERY mail server, the spare first: stop hamail, so that it does not interfere", STOP_ALL),
        *_power_off_steps(spec, group),
        *(step for resource in resources for step in (*_folder_steps(group, resource), *_start_steps(group, resource))),
    )
    yield from _procedure(
        f"Back to hamail after a manual failover of {group.name}",
        Paragraph("Later, when hamail can be used again. Stop everything on the machine where you started it."),
        *(_stop_step(group, resource) for resource in reversed(resources)),
        ProcedureStep("Then on every machine", START_ALL, "hamailctl status: active on one"),
    )


def _restore_section(spec: ClusterSpec, repositories: Mapping[str, str]) -> Iterator[Block]:
    backups = [(group, backup.name) for group in spec.groups.values() for backup in GroupParts(group).backups]
    yield Heading("Backups")
    if not backups:
        yield Paragraph(("hamail makes no backups of this cluster. To start them:", Code("hamailctl backup setup")))
        return
    unknown = "unknown; print this as root on a mail server"
    rows = [(group.name, name, repositories.get(name, unknown), str(secret_file(name))) for group, name in backups]
    yield Table(("group", "repository", "address", "secret"), rows)
    yield Paragraph("Nobody can read the backups without the secret. A copy of it is kept at: ____________________")
    group = backups[0][0]
    group_option = f" --group {group.name}" if len(spec.groups) > 1 else ""
    yield from _procedure(
        "Scenario: a user has lost mail",
        ProcedureStep(
            "As root on the active node, choose a time", f"hamailctl backup list{group_option}", "the backups"
        ),
        ProcedureStep(
            "Add what is missing", f'hamailctl restore USER{group_option} --at "…"', "a folder Restored DATE"
        ),
    )
    yield from _procedure(
        "Scenario: all mail is damaged or deleted",
        Paragraph("Mail programs drop mail that is newer than the backup. Have users save it first.", danger=True),
        ProcedureStep(
            "As root on the active node", f'hamailctl restore --all{group_option} --at "…"', "The mail is restored"
        ),
        ProcedureStep("If it was interrupted", f"hamailctl restore --all{group_option}", "it continues"),
    )
    restore_command = f"hamailctl restore --all{group_option} --secret /root/secret"
    yield from (
        _lost_server_procedure(restore_command) if spec.is_single else _lost_pair_procedure(group, restore_command)
    )


def _lost_server_procedure(restore_command: str) -> Iterator[Block]:
    return _procedure(
        "Scenario: the server is lost",
        Paragraph("Make sure that the old server can never start again.", danger=True),
        ProcedureStep("Install hamail and restic on a new one", "apt install restic"),
        ProcedureStep("Put the secret into /root/secret"),
        ProcedureStep("Restore. It names any missing packages", restore_command, "the remaining commands"),
        ProcedureStep("Run the printed commands, and check", "hamailctl doctor", "No failure"),
    )


def _lost_pair_procedure(group: GroupSpec, restore_command: str) -> Iterator[Block]:
    mounts = [file_system.directory for file_system in GroupParts(group).file_systems]
    return _procedure(
        "Scenario: all machines are lost",
        Paragraph("Make sure that the old machines can never start again.", danger=True),
        ProcedureStep("Install hamail on three machines, and restic on the mail servers", "apt install restic"),
        ProcedureStep("Put the secret into /root/secret on both mail servers"),
        *(ProcedureStep("On the first, mount an empty disk", f"mount --mkdir DEVICE {shell_words(m)}") for m in mounts),
        ProcedureStep("On the first. It names any missing packages", restore_command, "the remaining commands"),
        ProcedureStep("On the second", f"{restore_command} --without-mail"),
        ProcedureStep("On the first, run the printed init. Join the other two as it shows", "", "mail is active"),
        ProcedureStep("Run the printed config apply, and check", "hamailctl doctor", "No failure"),
    )


def _power_off_steps(spec: ClusterSpec, group: GroupSpec) -> Iterator[ProcedureStep]:
    for node in group.nodes:
        # By hand, the "off" of an agent for SCSI reservations proves nothing.
        devices = [
            lead_device
            for lead_device in spec.fence_devices_for(node)
            if not any(uses_reservations(device.agent) for device in spec.paired_devices(lead_device, node))
        ]
        for lead_device in devices:
            cuts = [(device, plug) for device in spec.paired_devices(lead_device, node) for plug in device.plugs(node)]
            for number, (device, plug) in enumerate(cuts, 1):
                what = f"switch it off with {device.name}"
                if len(cuts) > 1:
                    what += f", plug {plug} ({number} of {len(cuts)}: it is off only when all are cut)"
                yield ProcedureStep(f"Only if {node} is lost: {what}", _power_off_command(device, plug), "off")
        if not devices:
            yield ProcedureStep(f"Only if {node} is lost: {SWITCH_OFF_BY_HAND}")


def _power_off_command(device: FenceDeviceSpec, plug: str) -> str:
    """Return a shell command that switches a plug off. As in hamail, the fence agent gets its password on stdin."""
    given = {"action": "off", **device.parameters, "plug": plug}
    arguments = " ".join(shell_words(f"{key}={value}") for key, value in given.items())
    secrets = "".join(f'; echo "{key}=$(cat {shell_words(file)})"' for key, file in device.secret_files.items())
    return f"(printf '%s\\n' {arguments}{secrets}) | {device.agent}"


def _start_steps(group: GroupSpec, resource: ResourceSpec) -> Iterator[ProcedureStep]:
    given = resource.parameters
    name = resource.name
    if is_file_system(resource):
        device = shell_words(given.get("device", "DEVICE"))
        directory = shell_words(given.get("directory", "DIRECTORY"))
        fstype = f"-t {shell_words(given['fstype'])} " if given.get("fstype") else ""
        options = f"-o {shell_words(given['options'])} " if given.get("options") else ""
        yield ProcedureStep(
            f"{name}: mount", f"mount --mkdir {fstype}{options}{device} {directory}", f"findmnt {directory} shows it"
        )
        if is_own_file_system(resource) and not GroupParts(group).stack:
            command = shell_words(*EntryPoint.PLACES.installed("open", given.get("directory", "DIRECTORY")))
            yield ProcedureStep(f"{name}: mount the mail folders", command, "it prints nothing")
        yield ProcedureStep(
            f"{name}: make sure that no restore is unfinished",
            f"test ! -e {directory}/{holds.MARK} && echo whole",
            'it prints "whole"; otherwise the mail may be half replaced, so do NOT go on',
        )
    elif is_own_address(resource):
        interface = given.get("interface") or "$CARD"
        addresses = given.get("address", "").split()
        if addresses and not given.get("interface"):
            yield ProcedureStep(
                f"{name}: find the interface",
                f"CARD=$({_find_interface_command(addresses[0])}); echo $CARD",
                "its name",
            )
        for address in addresses:
            add = f"ip address add {address} dev {interface}"
            if ":" in address:  # For IPv6, ndisc_notify makes the kernel announce the address to its neighbours.
                add = f"sysctl -w net.ipv6.conf.{interface}.ndisc_notify=1; {add}"
            yield ProcedureStep(f"{name}: address", add, f"ip address show {interface}")
            if ":" not in address:
                bare = address.partition("/")[0]
                yield ProcedureStep("announce it to the network", f"arping -U -c 3 -I {interface} {bare}")
        if given.get("provider"):
            what = f"{name}: move the address to this server in the provider's web console ({given.get('servers', '')})"
            yield ProcedureStep(what, "", "clients reach it")
    elif is_stack(resource):
        yield ProcedureStep(f"{name}: start Docker", "systemctl start docker.service", "docker ps shows the containers")
        yield ProcedureStep(
            f"{name}: hamail's firewall rules are missing now. Mail leaves from this server's own address. If the "
            "stack has no IPv6, block its SMTP ports for IPv6, or anybody could relay through Docker's proxy"
        )
    elif _systemd_unit(resource) == UNITS["postfix"]:
        command = f"systemctl start {UNITS['postfix']}; systemctl start {IGNORE_DEPENDENCIES} {POSTFIX_WRAPPER_UNIT}"
        yield ProcedureStep(
            f"{name}: start; on Debian 13, ignore 'Assertion failed'", command, "postfix status: running"
        )
    elif unit := _systemd_unit(resource):
        yield ProcedureStep(
            f"{name}: start", f"systemctl start {shell_words(unit)}", f"systemctl is-active {shell_words(unit)}: active"
        )
    else:
        yield ProcedureStep(f"{name}: its agent", _agent_command(resource, "start"), "0")


def _find_interface_command(address: str) -> str:
    """Return a shell command that prints the network interface for this address."""
    floating = ipaddress.ip_interface(address)
    if floating.network.num_addresses == 1:
        return f"ip route get {floating.ip} | grep -o 'dev [^ ]*' | cut -c5-"
    return f"ip -o address show up to {floating.network} | awk '{{print $2; exit}}'"


def _folder_steps(group: GroupSpec, resource: ResourceSpec) -> Iterator[ProcedureStep]:
    """Yield a step for each of a service's folders, which mounts its data from the storage.

    The data first gets the owner of the local folder, which shows the ids that the service's user has on this server.
    """
    points = [disk.directory for disk in GroupParts(group).file_systems] or ["DIRECTORY"]
    for folder in folders_of(resource):
        data = source_of(points[0], folder)
        source = shell_words(data)
        target = shell_words(folder)
        mark = shell_words(data.with_name(CHANGED_BY_HAND))
        command = (
            f"touch {mark}; chown -R --from=$(stat -c %u:%g {source}) --reference={target} {source}; "
            f"mountpoint {target} || mount --mkdir --bind {source} {target}"
        )
        yield ProcedureStep(f"{resource.name}: its data", command, f"findmnt {target}")


def _stop_step(group: GroupSpec, resource: ResourceSpec) -> ProcedureStep:
    parameters = resource.parameters
    name = resource.name
    if is_file_system(resource):
        point = shell_words(parameters.get("directory", "DIRECTORY"))
        return ProcedureStep(f"{name}: unmount", f"umount --all-targets {point}", f"findmnt {point} shows nothing")
    if is_own_address(resource):
        interface = parameters.get("interface")
        command = "; ".join(
            f"ip address del {address} dev {interface}"
            if interface
            else f"ip address flush to {address.partition('/')[0]}"
            for address in parameters.get("address", "").split()
        )
        return ProcedureStep(f"{name}: address", command, "ip address show: gone")
    if is_stack(resource):
        command = f"systemctl stop {' '.join(engine.UNITS)}"
        return ProcedureStep(f"{name}: stop Docker", command, f"systemd-cgls /{engine.SLICE} shows no process")
    if _systemd_unit(resource) == UNITS["postfix"]:
        return ProcedureStep(
            f"{name}: stop",
            f"systemctl stop {IGNORE_DEPENDENCIES} {UNITS['postfix']} {POSTFIX_WRAPPER_UNIT}",
            "postfix status: not running",
        )
    if unit := _systemd_unit(resource):
        return ProcedureStep(
            f"{name}: stop", f"systemctl stop {shell_words(unit)}", f"systemctl is-active {shell_words(unit)}: inactive"
        )
    return ProcedureStep(f"{name}: its agent", _agent_command(resource, "stop"), "0")


def _systemd_unit(resource: ResourceSpec) -> str:
    """Return the systemd unit that runs a resource, or "" if there is none or its name is unknown."""
    kind = agent_type(resource)
    unit = resource.parameters.get("unit", "")
    if not has_own_agent(resource) or (kind not in UNITS and not is_unit(resource)):
        return ""
    extra_instance = (
        kind == "postfix" and resource.parameters.get("config_dir", "/etc/postfix").rstrip("/") != "/etc/postfix"
    )
    if extra_instance and unit in ("", "auto", "none"):
        # The unit of an additional Postfix instance is unknown, because it depends on the Debian release.
        return ""
    return UNITS.get(kind, unit) if unit in ("", "auto", "none") else unit


def _agent_command(resource: ResourceSpec, action: str) -> str:
    given = " ".join(f"OCF_RESKEY_{k}={shell_words(v)}" for k, v in resource.parameters.items())
    path = f"/usr/lib/ocf/resource.d/{resource.agent.replace(':', '/')}"
    return f"OCF_ROOT=/usr/lib/ocf {given} {path} {action}; echo $?"


def _drills_section(state: ClusterState) -> Iterator[Block]:
    rows = []
    for drill in reversed(state.drills[-DRILLS_SHOWN:]):
        rto = "did not come back" if drill.rto_ms is None else f"{drill.rto_ms} ms"
        rpo = "not measured" if drill.rpo is None else str(drill.rpo)
        rows.append((format_time(drill.at_ms, UTC), drill.name, drill.group, drill.verdict, rto, rpo))
    none = Paragraph(("No drill has been run:", Code("hamailctl drill switchover"), "is a good first one."))
    yield Heading("Last drills")
    yield Table(("when", "drill", "group", "verdict", "outage", "mails lost"), rows) if rows else none


def _objectives_section(spec: ClusterSpec) -> Iterator[Block]:
    objectives = spec.objectives
    rows = [
        ("longest outage (RTO)", f"{objectives.rto_ms} ms" if objectives.rto_ms is not None else "not set"),
        ("mails that may be lost (RPO)", str(objectives.rpo)),
        (
            "age of the newest backup",
            format_two_units(objectives.backup_age_ms) if objectives.backup_age_ms else "not set",
        ),
        (
            "time for a full restore",
            format_two_units(objectives.restore_time_ms) if objectives.restore_time_ms else "not set",
        ),
        ("availability", f"{objectives.availability} %" if objectives.availability else "not set"),
    ]
    for group in () if spec.is_single else spec.groups.values():
        proof = {
            RequiredProof.FENCING: "a confirmed fence",
            RequiredProof.COPIES: "a confirmed fence, or the end of the lease if the spare's copies are current",
        }.get(group.requires, f"{group.requires} (no fence needed)")
        rows.append((f"{group.name} starts elsewhere only after", proof))
    yield Heading("Objectives and guarantees")
    yield Table(("what", "value"), rows)


# The dimensions in pixels of the cluster's diagram, which shows clients, nodes, storage and fence devices.

WIDTH = 820
BOX_WIDTH = 200
BOX_HEIGHT = 92
GAP = 30
NODES_Y = 110
STORAGE_Y = 252
DEVICES_Y = 312
INK = "#202124"
LINE = "#5f6368"
FILL = "#f1f3f4"
ACTIVE = "#d7efe0"
WITNESS = "#fdf1d8"


def draw_topology(state: ClusterState) -> Html:
    spec = state.spec
    names = sorted(spec.nodes, key=lambda n: (spec.nodes[n].witness, n))
    width = max(WIDTH, len(names) * (BOX_WIDTH + GAP) + GAP)
    middle = width / 2
    first = middle - (len(names) - 1) * (BOX_WIDTH + GAP) / 2
    x = {name: first + number * (BOX_WIDTH + GAP) for number, name in enumerate(names)}
    servers = [name for name in names if not spec.nodes[name].witness]
    vips = ", ".join(address for group in spec.groups.values() for address in floating_addresses(group))
    shapes = [
        _draw_box(middle, 10, 380, 34, "#e8f0fe"),
        _draw_text(middle, 32, f"clients use {vips}" if vips else "clients", bold=True),
    ]
    shapes += [
        _draw_line(middle, 44, x[name], NODES_Y, dashed=not _format_groups_active_on(state, name)) for name in servers
    ]
    shapes += [shape for name in names for shape in _draw_node(state, name, x[name])]
    disks = [disk for group in spec.groups.values() for disk in GroupParts(group).file_systems if not disk.is_plain]
    mirrored = any(GroupParts(group).mirrors for group in spec.groups.values())
    if storage := "; ".join(f"{disk.device or '?'} at {disk.directory}" for disk in disks):
        shapes += [_draw_line(x[name], NODES_Y + BOX_HEIGHT, middle, STORAGE_Y) for name in servers]
        shapes.append(_draw_box(middle, STORAGE_Y, 460, 34, "#fce8e6"))
        shapes.append(
            _draw_text(middle, STORAGE_Y + 22, f"{'mirrored disk' if mirrored else 'shared storage'}: {storage}")
        )
    # Draw each fence device as a box that lists the nodes it switches. Lines to those nodes would cross the whole
    # picture.
    for number, device in enumerate(sorted(spec.fencing.values(), key=lambda d: (d.level, d.name))):
        at = first + number * (BOX_WIDTH + GAP)
        shapes.append(_draw_box(at, DEVICES_Y, BOX_WIDTH, 42, "#ffffff", dashed=True))
        shapes.append(_draw_text(at, DEVICES_Y + 18, f"fence device {device.name}", bold=True))
        shapes.append(_draw_text(at, DEVICES_Y + 35, f"switches {', '.join(sorted(device.targets))}", colour=LINE))
    return svg(f"topology of cluster {spec.name}", width, DEVICES_Y + (56 if spec.fencing else 0), shapes, 13)


def _draw_node(state: ClusterState, name: str, x: float) -> Iterator[Html]:
    node = state.spec.nodes[name]
    owned = _format_groups_active_on(state, name)
    if node.witness:
        colour = WITNESS
        role = "witness: votes only"
    elif owned:
        colour = ACTIVE
        role = f"runs {owned}"
    else:
        colour = FILL
        role = "spare"
    yield _draw_box(x, NODES_Y, BOX_WIDTH, BOX_HEIGHT, colour)
    yield _draw_text(x, NODES_Y + 24, name, bold=True)
    yield _draw_text(x, NODES_Y + 44, f"{node.address}, port {node.port}", colour=LINE)
    yield _draw_text(x, NODES_Y + 64, role)
    if node.watchdog_device:
        yield _draw_text(x, NODES_Y + 82, f"watchdog {node.watchdog_device}", colour=LINE)


def _draw_box(middle: float, y: float, width: float, height: float, fill: str, *, dashed: bool = False) -> Html:
    x = middle - width / 2
    dashes = "5 3" if dashed else None
    return tag("rect", x=x, y=y, width=width, height=height, rx=6, fill=fill, stroke=LINE, stroke_dasharray=dashes)


def _draw_text(middle: float, y: float, text: str, *, bold: bool = False, colour: str = INK) -> Html:
    return tag("text", text, x=middle, y=y, text_anchor="middle", fill=colour, font_weight="bold" if bold else None)


def _draw_line(x1: float, y1: float, x2: float, y2: float, *, dashed: bool = False) -> Html:
    return tag("line", x1=x1, y1=y1, x2=x2, y2=y2, stroke=LINE, stroke_dasharray="4 4" if dashed else None)
