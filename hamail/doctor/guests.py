"""Machines that pause or restart unexpectedly: guests of a hypervisor, and automatic upgrades."""

from collections import defaultdict

from hamail.core.timing import guest_detection_ms, guest_watchdog_s
from hamail.doctor.check import Opinions, fail, ok, unknown, warn
from hamail.doctor.findings import Findings
from hamail.model.machine import MachineFacts
from hamail.wording.times import span

PAGE = "/usr/share/doc/hamail/docs/guides/virtual-machines.md"
DROP_IN = "systemctl edit apt-daily-upgrade.timer"


def pauses(f: Findings) -> Opinions:
    """Snapshots, backups and migrations pause a guest for seconds."""

    def one(node: str, machine: MachineFacts) -> Opinions:
        if machine.virtual in ("", "none"):
            if machine.virtual:
                yield ok(node, "is not a virtual machine, so nothing pauses it")
            return
        wanted_ms = guest_detection_ms(machine.hoster)
        watchdog_s = guest_watchdog_s(f.spec.detection_ms)
        limit = span(f.spec.detection_ms)
        if f.spec.detection_ms < wanted_ms:
            text = (
                f"is a virtual machine ({machine.virtual}), and counts as lost after a pause of {limit}: "
                "a snapshot, a backup or a migration can take that long"
            )
            yield warn(node, text, f'set detection = "{span(wanted_ms).replace(" ", "")}" in [cluster] ({PAGE})')
        elif f.spec.nodes[node].watchdog_device and f.spec.watchdog_timeout_s < watchdog_s:
            text = f"is a virtual machine, and its watchdog may reset it in a pause of {f.spec.watchdog_timeout_s} s"
            step = f'set watchdog_timeout = "{watchdog_s}s" in cluster.toml and node.toml ({PAGE})'
            yield warn(node, text, step)
        else:
            yield ok(node, f"is a virtual machine, and may be paused for nearly {limit}")

    yield from f.each_machine(one)


def sleep(f: Findings) -> Opinions:
    """A machine that wakes up keeps using the storage as before, even after a fence."""

    def one(node: str, machine: MachineFacts) -> Opinions:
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

    yield from f.each_machine(one)


def upgrades(f: Findings) -> Opinions:
    """A restart switches mail over cleanly, but another node must be there to take it."""
    restarts: dict[str, list[str]] = defaultdict(list)
    installs: dict[str, list[str]] = defaultdict(list)
    seen = list[str]()

    def one(node: str, machine: MachineFacts) -> Opinions:
        known = machine.upgrades
        if known is None:
            yield unknown(node, "it is not known whether it installs upgrades automatically")
            return
        seen.append(node)
        if known.automatic:
            installs[known.timer].append(node)
            if known.reboots:
                restarts[known.reboots].append(node)

    yield from f.each_machine(one)
    both = [(at, nodes) for at, nodes in restarts.items() if len(nodes) > 1]
    for at, nodes in both:
        who, last = " and ".join(nodes), nodes[-1]
        when = "right after an automatic upgrade" if at == "now" else f"at {at} after an automatic upgrade"
        remedy = (
            f'on {last}: Unattended-Upgrade::Automatic-Reboot-Time "{_other(at)}"; in /etc/apt/apt.conf.d/52hamail, '
            "and a different time on the others"
        )
        yield warn(who, f"restart {when}: for minutes no server could run mail", remedy)
    for timer, nodes in installs.items():
        if len(nodes) > 1 and not both:
            text = f"install upgrades automatically at the same time ({timer}): a bad upgrade hits all of them at once"
            remedy = f"on {nodes[-1]}: {DROP_IN}; [Timer], OnCalendar=, OnCalendar=18:00"
            yield warn(" and ".join(nodes), text, remedy)
    if seen and not both and not any(len(nodes) > 1 for nodes in installs.values()):
        yield ok(" and ".join(seen), "do not upgrade or restart automatically at the same time")


def _other(at: str) -> str:
    return "04:00" if at != "04:00" else "02:00"
