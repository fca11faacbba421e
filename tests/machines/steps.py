"""The steps of a run, in their order. Each returns the machines that were active during it, in turn."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.machines import qemu
from tests.machines.cluster import Cluster
from tests.machines.guide import PID_FILE, Guide, last_token
from tests.machines.machine import Failure, Machine
from tests.machines.rack import MAIL_SERVERS

# An emulated processor is some twenty times slower than a real one.
EMULATED_DETECTION = "30s"
TRICKLE_PAUSE_S = 5
LOAD_SENDERS = 3
LOAD_MAILS = 15
EXECUTOR_PID = "systemctl show --property MainPID --value hamail-executor"


class Steps:
    def __init__(self, cluster: Cluster, package: Path) -> None:
        self.cluster = cluster
        self.rack = cluster.rack
        self.guide = Guide(self.rack)
        self.package = package

    def install(self) -> list[str]:
        """Install the package on three machines, and load softdog."""

        def install_on(machine: Machine) -> None:
            machine.run(f"cat >{self.package.name}", input=self.package.read_bytes())
            machine.run("apt install --yes ./hamail_*.deb")

        self.rack.on_each(install_on)
        self.rack.on_each(lambda machine: machine.run("modprobe softdog && echo softdog >>/etc/modules"), MAIL_SERVERS)
        first = self.rack.nodes["n1"]
        self.cluster.wait(
            "n1 has mail to migrate", lambda: "" if self.cluster.mail.send(first.address) else "It has none."
        )
        return []

    def init(self) -> list[str]:
        """Run init and the witness's join, and cut the power right after each."""
        first = self.rack.nodes["n1"]
        witness = self.rack.nodes["n3"]
        command = self.guide.command("n1", "hamailctl init")
        option = f" --detection {EMULATED_DETECTION}" if self.rack.accelerator == qemu.EMULATION else ""
        text = re.sub(r" --provider \S+", "", command.text)  # In this network, ARP moves the address.
        with self.guide.typing(command, f"echo $$ >{PID_FILE}; exec {text}{option}") as terminal:
            self.guide.follow(command, terminal, until="Waiting for n3")
            # Suspend init, which would otherwise begin to need the witness just when that loses its power.
            first.run(f"kill -STOP $(cat {PID_FILE})")
            self.rack.say("init waits for the witness, which joins now.")
            self.guide.type(self.guide.command("n3", "hamailctl join"), last_token(terminal.lines))
            witness.cut()
            self.rack.boot(witness)
            first.run(f"kill -CONT $(cat {PID_FILE})")
            self.rack.say("init continues.")
            self.guide.follow(command, terminal)
            first.cut()
        self.rack.boot(first)
        self.cluster.wait_for_mail_on(first)
        return ["n1"]

    def join(self) -> list[str]:
        """Run the second server's join, and cut its power right after."""
        second = self.rack.nodes["n2"]
        # The token that init has printed has ended with n1's boot, as every token does.
        token = last_token(self.rack.nodes["n1"].run("hamailctl token create").stdout.splitlines())
        with self.cluster.mail.sending(1, TRICKLE_PAUSE_S):
            self.guide.type(self.guide.command("n2", "hamailctl join"), token)
            second.cut()
            self.rack.boot(second)
            self.cluster.wait_for_spare(second)
        return ["n1"]

    def tunnel(self) -> list[str]:
        """Check that each machine has a connection to both others in the kernel's WireGuard, and that DRBD uses it."""
        active, _ = self.cluster.active_and_spare()

        def obstacle() -> str:
            for machine in self.rack.nodes.values():
                times = machine.run("wg show hamail0 latest-handshakes").stdout.split()[1::2]
                if len(times) != 2 or "0" in times:
                    return f"{machine.name} has these handshakes: {times}"
            return ""

        self.cluster.wait("all machines are connected in the tunnel", obstacle)
        active.run("grep -q DEVTYPE=wireguard /sys/class/net/hamail0/uevent")
        resource = active.run("drbdadm dump mail").stdout
        _require("10.74.60.2:" in resource and "203.0.113." not in resource, "DRBD does not use the tunnel.")
        return [active.name]

    def doctor(self) -> list[str]:
        """Let doctor check the pair."""
        active, _ = self.cluster.active_and_spare()
        self.guide.type(self.guide.command("n1", "hamailctl doctor"))
        return [active.name]

    def watchdog(self) -> list[str]:
        """Start the spare's executor before the watchdog's driver is loaded."""
        active, spare = self.cluster.active_and_spare()
        spare.run("systemctl stop hamail-executor && rmmod softdog && systemctl start hamail-executor")
        executor = spare.run(EXECUTOR_PID).stdout.strip()
        spare.run("modprobe softdog")

        def obstacle() -> str:
            state = spare.run("cat /sys/class/watchdog/watchdog0/state").stdout.strip()
            return "" if state == "active" else f"It is {state}."

        self.cluster.wait("the watchdog is armed", obstacle)
        _require(spare.run(EXECUTOR_PID).stdout.strip() == executor, "The executor had to restart for that.")
        # Before a reset, the executor writes the reason to the console. Its control group decides whether it may.
        spare.run(f"echo $$ >/sys/fs/cgroup$(cut -d: -f3 /proc/{executor}/cgroup)/cgroup.procs && : >/dev/console")
        self.cluster.wait_for_spare(spare)
        return [active.name]

    def switchover(self) -> list[str]:
        """Move mail with a command."""

        def move(active: Machine) -> None:
            active.run("hamailctl switchover mail --yes")

        return self._move(move)

    def reboot(self) -> list[str]:
        """Reboot the active node."""

        def move(active: Machine) -> None:
            with self._expecting_reset(active):
                active.run("reboot", check=False)
            console = active.last_boot_on_console()
            _require("reboot: Restarting system" in console, f"{active.name} has not shut down in order.")
            _require("-> Diskless )" in console, f"{active.name} has not taken DRBD down.")
            _require("Could not detach DM" not in console, f"The volume of {active.name} was in use to the end.")

        return self._move(move)

    def freeze(self) -> list[str]:
        """Freeze the active node's executor, so that the kernel's watchdog resets the machine."""

        def move(active: Machine) -> None:
            with self._expecting_reset(active):
                active.run(f"kill -STOP $({EXECUTOR_PID})")
            is_reset = "softdog: Initiating system reboot" in active.last_boot_on_console()
            _require(is_reset, f"It was not the watchdog that reset {active.name}.")

        return self._move(move)

    def cut(self) -> list[str]:
        """Cut the active node's power under load, right after an acknowledgement."""
        mail = self.cluster.mail

        def move(active: Machine) -> None:
            wanted = len(mail.acknowledged_at) + LOAD_MAILS
            with mail.sending(LOAD_SENDERS, 0):
                self.cluster.wait(
                    "the load is flowing",
                    lambda: "" if len(mail.acknowledged_at) >= wanted else "Too few mails are acknowledged.",
                    poll_s=0.005,
                )
                active.cut()

        return self._move(move)

    def _move(self, move: Callable[[Machine], None]) -> list[str]:
        """While mail arrives, `move` makes the spare take over. The former active node must become the spare."""
        active, spare = self.cluster.active_and_spare()
        self.cluster.wait_for_mail_on(active)
        with self.cluster.mail.sending(1, TRICKLE_PAUSE_S):
            move(active)
            self.cluster.wait_for_mail_on(spare)
            if not active.is_on:
                self.rack.boot(active)
            self.cluster.wait_for_spare(active)
        return [active.name, spare.name]

    @contextmanager
    def _expecting_reset(self, machine: Machine) -> Iterator[None]:
        machine.must_run = False
        yield
        self.cluster.wait_for_reset(machine)


def _require(condition: bool, problem: str) -> None:
    if not condition:
        raise Failure(problem)


STEPS = {
    step.__name__: step
    for step in (
        Steps.install,
        Steps.init,
        Steps.join,
        Steps.tunnel,
        Steps.doctor,
        Steps.watchdog,
        Steps.switchover,
        Steps.reboot,
        Steps.freeze,
        Steps.cut,
    )
}
