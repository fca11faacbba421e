"""Check each node: what starts at boot, pauses, sleep, upgrades, the watchdog, the self-test and notifications.

These are checks of `hamailctl doctor`. Each yields results with a subject, a text and possibly a remedy. A check with
`@for_each_machine` is called once for each mail server, with the facts that were collected there.
"""

from collections import defaultdict

from hamail.admin.doctor import detection_advice
from hamail.admin.doctor.completeness import untested_groups
from hamail.admin.inspection.units import resource_units
from hamail.config.rules import copies
from hamail.core.model.cluster_spec import ADD_CHANNEL_HINT, NO_CHANNEL_WARNING, NotifySpec, RequiredProof
from hamail.core.model.executor_messages import WatchdogStatus
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.machine_facts import UNIT_UNKNOWN, MachineFacts
from hamail.core.model.resource_reports import describe_flaws
from hamail.core.timing import WATCHDOG_S_MAX, guest_detection_ms, guest_watchdog_s
from hamail.core.wording.render import format_exact_duration
from hamail.services.base.checks import (
    CheckResults,
    Findings,
    Scope,
    check,
    fail,
    for_each_machine,
    ok,
    unknown,
    warn,
)
from hamail.system.text.shell import shell_words

# The unit file states that count as "started at boot".
ENABLED_STATES = ("enabled", "enabled-runtime", "linked", "alias")
HAMAIL_UNITS = ("hamaild.service", "hamail-executor.service")


@for_each_machine
def check_services_disabled(_findings: Findings, node: str, machine: MachineFacts) -> CheckResults:
    """Check that systemd starts none of the services of a resource group at boot.

    On a spare node, such a service would run outside hamail's control and without the mail storage, while the active
    node runs the same service.
    """
    enabled = [unit for unit, state in machine.units.items() if unit not in HAMAIL_UNITS and state in ENABLED_STATES]
    for unit in enabled:
        text = f"{unit} is started at boot, even where the group does not run"
        yield fail(f"{unit} on {node}", text, f"on {node}: systemctl disable {shell_words(unit)}")
    for unit, state in machine.units.items():
        if unit not in HAMAIL_UNITS and state.startswith(UNIT_UNKNOWN):
            yield unknown(f"{unit} on {node}", state)
    disabled = [unit for unit in machine.units if unit not in HAMAIL_UNITS and unit not in enabled]
    if not enabled and disabled:
        yield ok(node, f"not started at boot: {', '.join(disabled)}")
    elif not machine.units:
        yield unknown(node, "systemd reported no units there")


@check(
    "boot-mail",
    "on a single server: systemd starts Postfix and Dovecot at boot",
    "mail stays down after a boot if hamail does not work",
    Scope.SINGLE,
)
@for_each_machine
def check_services_enabled(findings: Findings, node: str, machine: MachineFacts) -> CheckResults:
    """Check that each service has an enabled unit. It may have several, of which one starts the others."""
    for group in findings.spec.groups.values():
        for server in GroupParts(group).mail_servers:
            units = [unit for unit in resource_units(server.resource) if unit in machine.units]
            states = [machine.units[unit] for unit in units]
            if any(state in ENABLED_STATES for state in states):
                yield ok(server.resource.name, "is started at boot, with or without hamail")
            elif not units or states[0].startswith(UNIT_UNKNOWN):
                yield unknown(server.resource.name, "it is not known whether systemd starts it at boot")
            else:
                text = f"is {states[0]}: after a boot, it runs only if hamail starts it"
                yield warn(units[0], text, f"on {node}: systemctl enable {shell_words(units[0])}")


@for_each_machine
def check_hamail_enabled(findings: Findings, node: str, machine: MachineFacts) -> CheckResults:
    for unit in HAMAIL_UNITS:
        state = machine.units.get(unit, "")
        if not state:
            yield unknown(f"{unit} on {node}", "is not a systemd unit there")
        elif state not in ENABLED_STATES:
            effect = "is not watched" if findings.spec.is_single else "stays out of the cluster"
            text = f"is {state}: after a boot {node} {effect} until somebody starts it"
            yield warn(f"{unit} on {node}", text, f"on {node}: systemctl enable {shell_words(unit)}")
        else:
            yield ok(f"{unit} on {node}", "is started at boot")


@for_each_machine
def check_no_other_cluster_manager(_findings: Findings, node: str, machine: MachineFacts) -> CheckResults:
    """Check that no other program, such as Keepalived or Pacemaker, manages an address or a service of a group."""
    for rival in machine.rivals:
        remedy = (
            "on every node: stop the program permanently (systemctl disable --now), "
            "or remove the address from that file: only hamail may set it"
        )
        yield fail(node, rival, remedy)
    if not machine.rivals:
        yield ok(node, "no other program manages the resources of a group")


@for_each_machine
def check_facts_collected(_findings: Findings, node: str, machine: MachineFacts) -> CheckResults:
    """Report which nodes have sent the doctor facts about their machine, and which facts they could not collect."""
    for problem in machine.problems:
        yield unknown(node, problem)
    if not machine.problems:
        yield ok(node, "has been checked")


VM_GUIDE = "/usr/share/doc/hamail/docs/05-storage-and-fencing.md"
EDIT_TIMER_COMMAND = "systemctl edit apt-daily-upgrade.timer"


@for_each_machine
def check_vm_pauses(findings: Findings, node: str, machine: MachineFacts) -> CheckResults:
    """Check that the timeouts tolerate the pauses of a virtual machine during a snapshot, a backup or a migration."""
    if machine.virtual == "":
        return  # It is unknown whether this is a virtual machine, which `check_virtual_flag` reports.
    if machine.virtual == "none":
        yield ok(node, "is not a virtual machine, so nothing pauses it")
        return
    advised_detection_ms = guest_detection_ms(machine.hoster)
    # This is the watchdog timeout that a virtual machine should have with the present `detection`.
    watchdog_s = guest_watchdog_s(findings.spec.detection_ms)
    limit = format_exact_duration(findings.spec.detection_ms)
    if findings.spec.detection_ms < advised_detection_ms and not detection_advice.replaces_guess(findings):
        text = (
            f"is a virtual machine ({machine.virtual}), and counts as lost after a pause of {limit}: "
            "a snapshot, a backup or a migration can take that long"
        )
        advised = format_exact_duration(advised_detection_ms).replace(" ", "")
        yield warn(node, text, f'set detection = "{advised}" in [cluster] ({VM_GUIDE})')
    elif findings.spec.nodes[node].watchdog_device and findings.spec.watchdog_timeout_s < watchdog_s:
        text = f"is a virtual machine, and its watchdog may reset it in a pause of {findings.spec.watchdog_timeout_s} s"
        step = f'set watchdog_timeout = "{watchdog_s}s" in cluster.toml and node.toml ({VM_GUIDE})'
        yield warn(node, text, step)
    else:
        yield ok(node, f"is a virtual machine, and may be paused for nearly {limit}")


@for_each_machine
def check_sleep_disabled(_findings: Findings, node: str, machine: MachineFacts) -> CheckResults:
    """Check that the node cannot sleep, because after waking it would use the storage even if it had been fenced."""
    if machine.sleeps is None:
        yield unknown(node, "it is not known whether systemd would suspend or hibernate it")
    elif machine.sleeps:
        text = (
            f"systemctl {machine.sleeps[0]} would work: when it wakes up, it keeps writing alongside the new "
            "active node"
        )
        yield fail(node, text, f"on {node}: remove what allows it (systemd-analyze cat-config systemd/sleep.conf)")
    else:
        yield ok(node, "systemd neither suspends nor hibernates it")


def check_automatic_upgrades(findings: Findings) -> CheckResults:
    """Check that the nodes do not upgrade or reboot at the same time, which would leave no node to take over."""
    nodes_by_reboot_time: dict[str, list[str]] = defaultdict(list)
    nodes_by_timer: dict[str, list[str]] = defaultdict(list)
    nodes_with_facts = list[str]()

    def note_schedule(node: str, machine: MachineFacts) -> CheckResults:
        upgrades = machine.upgrades
        if upgrades is None:
            yield unknown(node, "it is not known whether it installs upgrades automatically")
            return
        nodes_with_facts.append(node)
        if upgrades.automatic:
            nodes_by_timer[upgrades.timer].append(node)
            if upgrades.reboots:
                nodes_by_reboot_time[upgrades.reboots].append(node)

    yield from findings.check_each_machine(note_schedule)
    shared_reboot_times = [
        (reboot_time, nodes) for reboot_time, nodes in nodes_by_reboot_time.items() if len(nodes) > 1
    ]
    for reboot_time, nodes in shared_reboot_times:
        who = " and ".join(nodes)
        last = nodes[-1]
        moment = "right" if reboot_time == "now" else f"at {reboot_time}"
        when = f"{moment} after an automatic upgrade"
        remedy = (
            f'on {last}: Unattended-Upgrade::Automatic-Reboot-Time "{_other_reboot_time(reboot_time)}"; '
            "in /etc/apt/apt.conf.d/52hamail, "
            "and a different time on the others"
        )
        yield warn(who, f"restart {when}: for minutes no server could run mail", remedy)
    for timer, nodes in nodes_by_timer.items():
        if len(nodes) > 1 and not shared_reboot_times:
            text = f"install upgrades automatically at the same time ({timer}): a bad upgrade hits all of them at once"
            remedy = f"on {nodes[-1]}: {EDIT_TIMER_COMMAND}; [Timer], OnCalendar=, OnCalendar=18:00"
            yield warn(" and ".join(nodes), text, remedy)
    if nodes_with_facts and not shared_reboot_times and not any(len(nodes) > 1 for nodes in nodes_by_timer.values()):
        yield ok(" and ".join(nodes_with_facts), "do not upgrade or restart automatically at the same time")


def _other_reboot_time(at: str) -> str:
    return "04:00" if at != "04:00" else "02:00"


SOFTDOG_IDENTITY = "software watchdog"
IPMI_IDENTITY = "IPMI"
LOAD_SOFTDOG_COMMAND = "echo softdog >/etc/modules-load.d/softdog.conf"


def check_watchdog(findings: Findings) -> CheckResults:
    for node in findings.mail_nodes():
        device = findings.spec.nodes[node].watchdog_device
        if device is None and copies.need_no_fence(findings.spec, node):
            yield ok(node, "has no watchdog, and needs none; softdog is recommended, as it resets a server that hangs")
            continue
        if device is None:
            yield warn(
                node,
                "has no watchdog: if stopping hangs there, nothing resets it, and the others must fence it",
                f"set watchdog_device for {node} in cluster.toml and its node.toml; a machine without one of its own "
                f"has softdog: modprobe softdog; {LOAD_SOFTDOG_COMMAND}",
            )
            continue
        report = findings.reports.get(node)
        if findings.before_start:
            yield unknown(node, f"{device} will be armed once hamail-executor runs", "meanwhile: wdctl")
        elif report is None:
            yield unknown(node, findings.why_no_machine_facts(node))
        elif report.watchdog is None:
            yield unknown(node, "its hamaild has no connection to its executor", "systemctl status hamail-executor")
        elif not report.watchdog.armed:
            why = report.watchdog.detail or "nothing feeds it"
            yield fail(node, f"{device} is not armed: {why}", _step_to_arm_watchdog(node, report.watchdog))
        elif report.watchdog.timeout_s and report.watchdog.timeout_s != findings.spec.watchdog_timeout_s:
            actual_s = report.watchdog.timeout_s
            expected_s = findings.spec.watchdog_timeout_s
            text = f"{device} resets after {actual_s} s, but the other nodes expect {expected_s} s"
            value = (
                f'= "{actual_s}s"' if actual_s <= WATCHDOG_S_MAX else f"to another value of up to {WATCHDOG_S_MAX} s"
            )
            step = f"set watchdog_timeout {value} in cluster.toml and node.toml"
            yield fail(node, text, f"{step}: the driver does not accept {expected_s} s")
        elif SOFTDOG_IDENTITY in report.watchdog.identity.lower():
            yield from _check_softdog(node, device, report.machine, copies.need_no_fence(findings.spec, node))
        elif report.watchdog.identity == IPMI_IDENTITY and _failover_relies_on_watchdog(findings, node):
            text = f"{device} belongs to the management board, which may answer seconds late, and then resets late"
            yield warn(node, text, 'use the chipset\'s watchdog (iTCO_wdt, sp5100_tco), or requires = "fencing"')
        else:
            what = report.watchdog.identity or "a watchdog"
            yield ok(node, f"{device} ({what}) is armed, {report.watchdog.timeout_s} s")


def _step_to_arm_watchdog(node: str, watchdog: WatchdogStatus) -> str:
    # The executor reports a timeout only for a device that it has opened.
    if watchdog.timeout_s:
        return f"on {node}: journalctl -u hamail-executor; after a change, restart that unit while it is the spare"
    return (
        f"on {node}: load the driver, or stop the program that holds the device (systemd's RuntimeWatchdogSec, "
        "watchdog); hamail then arms it automatically"
    )


def _check_softdog(node: str, device: str, machine: MachineFacts | None, softdog_suffices: bool) -> CheckResults:
    if machine is not None and "softdog" not in machine.boot_modules:
        yield warn(
            node,
            f"{device} is softdog, which nothing loads at boot: it is gone after the next one",
            f"on {node}: {LOAD_SOFTDOG_COMMAND}",
        )
    text = f"{device} is softdog: it resets the machine when programs hang, not when the kernel does"
    remedy = "use the machine's own watchdog where it has one (iTCO_wdt, sp5100_tco, ipmi_watchdog)"
    yield ok(node, text) if softdog_suffices else warn(node, text, remedy)


def _failover_relies_on_watchdog(findings: Findings, node: str) -> bool:
    """True if `node` may run a resource group that is configured with requires = "watchdog".

    Before such a group fails over, the cluster relies on the watchdog to have reset the failed node.
    """
    return any(
        group.requires is RequiredProof.WATCHDOG and node in group.nodes for group in findings.spec.groups.values()
    )


@for_each_machine
def check_virtual_flag(findings: Findings, node: str, machine: MachineFacts) -> CheckResults:
    """Check that cluster.toml marks every virtual machine as virtual, and no physical machine.

    hamail must know which nodes are virtual, because pausing a virtual machine also stops its clock and its watchdog.
    """
    declared = findings.spec.nodes[node].virtual
    if not machine.virtual:
        yield unknown(node, "it is unknown whether this is a virtual machine")
    elif machine.virtual != "none" and not declared:
        text = f"is a virtual machine ({machine.virtual}), but is not marked as one in cluster.toml"
        yield warn(node, text, f"set virtual = true in [nodes.{node}]: hamail then does not rely on a lease alone")
    elif machine.virtual == "none" and declared:
        yield warn(
            node,
            "is marked as virtual in cluster.toml, but is not a virtual machine",
            f"remove `virtual` from [nodes.{node}]",
        )
    else:
        yield ok(node, "real hardware" if machine.virtual == "none" else f"a virtual machine ({machine.virtual})")


def check_self_test(findings: Findings) -> CheckResults:
    """Report each node's self-test, which checks whether the node could start its groups in a failover."""
    for node in findings.mail_nodes():
        report = findings.reports.get(node)
        if report is None:
            yield unknown(node, findings.why_no_machine_facts(node))
            continue
        faults = {group: why for group, why in sorted(report.spare.items()) if why}
        for group, folders in sorted(report.unlinked.items()):
            yield fail(node, f"could start {group}, but some mail would be hidden", folders)
        for group, why in faults.items():
            yield fail(node, f"could not start {group}: {why}", f"correct that on {node}; until then it is not a spare")
        for group, flaws in sorted(report.flaws.items()):
            yield fail(
                node, f"would not serve all users of {group}: {describe_flaws(flaws)}", f"correct that on {node}"
            )
        for group, proof in sorted(report.proofs.items()):
            if proof.untested and not proof.is_due and group not in faults | report.flaws:
                yield warn(node, f"is untested as a spare of {group}: {proof.untested}", "run hamailctl test spare")
        if untested := untested_groups(findings, node):
            yield unknown(node, f"has not yet tested whether it could start {', '.join(untested)}")
        elif not faults and not report.unlinked and not report.flaws:
            startable_groups = ", ".join(sorted(report.spare))
            due = ", and its rehearsal is due" if any(proof.is_due for proof in report.proofs.values()) else ""
            yield ok(
                node,
                f"was tested: it could start {startable_groups}{due}"
                if startable_groups
                else "has nothing to take over now",
            )


def check_notification_channels(findings: Findings) -> CheckResults:
    """Check that every node can send notifications, since any node may be the one that survives a failure."""
    spec = findings.spec.notify or NotifySpec()
    if not spec.channels:
        yield warn(findings.spec.name, NO_CHANNEL_WARNING, ADD_CHANNEL_HINT)
    results_by_channel = {}
    if findings.status and findings.status.notify:
        results_by_channel = {view.name: view.nodes for view in findings.status.notify.channels}
    alive = {node.name for node in findings.status.nodes if node.alive} if findings.status else set()
    for name in sorted(spec.channels):
        results = {node: why for node, why in results_by_channel.get(name, {}).items() if node in alive}
        test = f"hamailctl notify test {name}"
        for node, why in results.items():
            if why:
                yield warn(name, f"fails on {node}: {why}", f"fix that on {node}, then: {test}")
        if working := [node for node, why in results.items() if not why]:
            yield ok(name, f"passed its last check on {', '.join(working)}")
        if untried := sorted(findings.spec.nodes.keys() - results.keys()):
            yield unknown(name, f"has not been checked on {', '.join(untried)}", test)
