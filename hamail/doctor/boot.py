"""What starts at boot, and which other programs manage the same resources."""

from hamail.doctor.check import Opinions, fail, ok, unknown, warn
from hamail.doctor.findings import Findings
from hamail.model.machine import UNIT_UNKNOWN, MachineFacts

STARTS = ("enabled", "enabled-runtime", "linked", "alias")
HAMAIL = ("hamaild.service", "hamail-executor.service")


def services(f: Findings) -> Opinions:
    """A service that starts at boot runs alongside the active node's, on an empty disk, outside hamail's control."""

    def one(node: str, machine: MachineFacts) -> Opinions:
        wrong = [unit for unit, state in machine.units.items() if unit not in HAMAIL and state in STARTS]
        for unit in wrong:
            text = f"{unit} is started at boot, even where the group does not run"
            yield fail(f"{unit} on {node}", text, f"on {node}: systemctl disable {unit}")
        for unit, state in machine.units.items():
            if unit not in HAMAIL and state.startswith(UNIT_UNKNOWN):
                yield unknown(f"{unit} on {node}", state)
        known = [unit for unit in machine.units if unit not in HAMAIL and unit not in wrong]
        if not wrong and known:
            yield ok(node, f"not started at boot: {', '.join(known)}")
        elif not machine.units:
            yield unknown(node, "systemd reported no units there")

    yield from f.each_machine(one)


def hamail(f: Findings) -> Opinions:
    def one(node: str, machine: MachineFacts) -> Opinions:
        for unit in HAMAIL:
            state = machine.units.get(unit, "")
            if not state:
                yield unknown(f"{unit} on {node}", "is not a systemd unit there")
            elif state not in STARTS:
                text = f"is {state}: after a boot {node} stays out of the cluster until somebody starts it"
                yield warn(f"{unit} on {node}", text, f"on {node}: systemctl enable {unit}")
            else:
                yield ok(f"{unit} on {node}", "is started at boot")

    yield from f.each_machine(one)


def rivals(f: Findings) -> Opinions:
    """Two managers of one address fight about it, or one starts what the other has stopped."""

    def one(node: str, machine: MachineFacts) -> Opinions:
        for rival in machine.rivals:
            remedy = (
                "on every node: stop the program permanently (systemctl disable --now), "
                "or remove the address from that file: only hamail may set it"
            )
            yield fail(node, rival, remedy)
        if not machine.rivals:
            yield ok(node, "no other program manages the resources of a group")

    yield from f.each_machine(one)


def looked_at(f: Findings) -> Opinions:
    """Which nodes have reported their facts, and which facts they could not collect."""

    def one(node: str, machine: MachineFacts) -> Opinions:
        for problem in machine.problems:
            yield unknown(node, problem)
        if not machine.problems:
            yield ok(node, "has been checked")

    yield from f.each_machine(one)
