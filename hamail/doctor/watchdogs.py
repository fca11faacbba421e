"""The last resort: a machine on which a stop hangs must reset itself."""

from hamail.doctor.check import Opinions, fail, ok, unknown, warn
from hamail.doctor.findings import Findings
from hamail.model.machine import MachineFacts
from hamail.model.spec import Requirement

SOFTWARE = "software watchdog"
BOARD = "IPMI"
AT_BOOT = "echo softdog >/etc/modules-load.d/softdog.conf"


def armed(f: Findings) -> Opinions:
    for node in f.mail_nodes():
        device = f.spec.nodes[node].watchdog_device
        if device is None:
            yield warn(
                node,
                "has no watchdog: if stopping hangs there, nothing resets it, and the others must fence it",
                f"set watchdog_device for {node} in cluster.toml and its node.toml; a machine without one of its own "
                f"has softdog: modprobe softdog; {AT_BOOT}",
            )
            continue
        report = f.reports.get(node)
        if f.before_start:
            yield unknown(node, f"{device} will be armed once hamail-executor runs", "meanwhile: wdctl")
        elif report is None:
            yield unknown(node, f.why_unknown(node))
        elif report.watchdog is None:
            yield unknown(node, "its hamaild has no connection to its executor", "systemctl status hamail-executor")
        elif not report.watchdog.armed:
            why = report.watchdog.detail or "nothing feeds it"
            remedy = f"on {node}: wdctl {device}; another program may hold it (systemd's RuntimeWatchdogSec, watchdog)"
            yield fail(node, f"{device} is not armed: {why}", f"{remedy}; then restart hamail-executor")
        elif report.watchdog.timeout_s and report.watchdog.timeout_s != f.spec.watchdog_timeout_s:
            said, wanted = report.watchdog.timeout_s, f.spec.watchdog_timeout_s
            yield fail(
                node,
                f"{device} resets after {said} s, but the other nodes expect {wanted} s",
                f"set watchdog_timeout = {said}s in cluster.toml and node.toml: the driver does not support {wanted} s",
            )
        elif SOFTWARE in report.watchdog.identity.lower():
            yield from _softdog(node, device, report.machine)
        elif report.watchdog.identity == BOARD and _relied_on(f, node):
            text = f"{device} belongs to the management board, which may answer seconds late, and then resets late"
            yield warn(node, text, 'use the chipset\'s watchdog (iTCO_wdt, sp5100_tco), or requires = "fencing"')
        else:
            what = report.watchdog.identity or "a watchdog"
            yield ok(node, f"{device} ({what}) is armed, {report.watchdog.timeout_s} s")


def _softdog(node: str, device: str, machine: MachineFacts | None) -> Opinions:
    if machine is not None and "softdog" not in machine.boot_modules:
        yield warn(
            node,
            f"{device} is softdog, which nothing loads at boot: it is gone after the next one",
            f"on {node}: {AT_BOOT}",
        )
    text = f"{device} is softdog: it resets the machine when programs hang, not when the kernel does"
    yield warn(node, text, "use the machine's own watchdog where it has one (iTCO_wdt, sp5100_tco, ipmi_watchdog)")


def _relied_on(f: Findings, node: str) -> bool:
    """Does a group start elsewhere because this node's watchdog must have reset it by then?"""
    return any(group.requires is Requirement.WATCHDOG and node in group.nodes for group in f.spec.groups.values())


def guests(f: Findings) -> Opinions:
    """A paused guest stops its clock and its watchdog together: the cluster must know which nodes are guests."""

    def one(node: str, machine: object) -> Opinions:
        facts = f.machine(node)
        assert facts is not None
        believed = f.spec.nodes[node].virtual
        if not facts.virtual:
            yield unknown(node, "it is unknown whether this is a virtual machine")
        elif facts.virtual != "none" and not believed:
            text = f"is a virtual machine ({facts.virtual}), but is not marked as one in cluster.toml"
            yield warn(node, text, f"set virtual = true in [nodes.{node}]: hamail then does not rely on a lease alone")
        elif facts.virtual == "none" and believed:
            yield warn(
                node,
                "is marked as virtual in cluster.toml, but is not a virtual machine",
                f"remove `virtual` from [nodes.{node}]",
            )
        else:
            yield ok(node, "real hardware" if facts.virtual == "none" else f"a virtual machine ({facts.virtual})")

    yield from f.each_machine(one)
