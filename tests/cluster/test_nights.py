"""Nights on real nodes: `hamailctl status` alone, on a terminal of 80x24, says what happened, why, and what to do.

Where a night ends with a command, the test takes that command from the screen.
"""

import re

from tests.cluster.test_spare import MAIN_CF, line_added
from tests.cluster.world import MASTER_PID, World
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other

PATIENCE_S = 90.0
TYPO = "inet_protocols = ipv4, ipv8"
SECRET = "/etc/hamail/secrets/pdu"


class Screen:
    """What a terminal of 80x24 shows after `hamailctl status`."""

    def __init__(self, world: World, node: str, options: str = "") -> None:
        command = f"stty cols 80 rows 24; TERM=dumb hamailctl status {options}"
        done = world.nodes[node].run(["script", "-qec", command, "/dev/null"], check=False)
        self.code, self.lines = done.returncode, done.stdout.splitlines()
        self.text = " ".join(done.stdout.split())
        print(f"--- {node}# hamailctl status {options}", *self.lines, sep="\n")
        assert options == "-v" or len(self.lines) <= 22, "the headline has scrolled away"
        assert max(map(len, self.lines)) <= 80

    def says(self, headline: str, *more: str) -> "Screen":
        assert self.text.startswith(headline), self.text
        assert not [words for words in more if words not in self.text], self.text
        return self

    def command(self, beginning: str) -> str:
        """From one line, as the mouse would copy it."""
        found = re.search(rf"hamailctl {beginning}[^;(\n]*", "\n".join(self.lines))
        assert found, self.text
        return found[0]


def until_alert(world: World, node: str, alert: str) -> None:
    world.until(lambda: alert in world.alerts(node), PATIENCE_S, alert)


def test_a_quiet_night(world: World) -> None:
    active, node = world.active, world.nodes[WITNESS]
    screen = Screen(world, WITNESS, "--strict")
    screen.says(f"mail is active on {active}; {other(active)} could take over", world.lab.addresses.vip, "no alert")
    assert screen.code == 0 and world.holds(active)
    asked = "_HAMAILCTL_COMPLETE=bash_complete COMP_WORDS='hamailctl restart mail p' COMP_CWORD=3 hamailctl"
    assert node.run(asked).stdout.split() == ["plain,postfix"]


def test_the_active_server_loses_its_power(world: World) -> None:
    lost = world.active
    world.lab.cut(lost)
    world.until_active(other(lost), PATIENCE_S)
    screen = Screen(world, WITNESS).says(
        f"mail is active on {other(lost)}; no node could take over",
        f"moved from {lost}: node lost",
        "with pdu at",
        "it stays off",
    )
    assert (screen.code, Screen(world, WITNESS, "--strict").code) == (0, 1)
    world.nodes[WITNESS].run(screen.command("fence on"))
    assert world.nodes[lost].powered


def test_postfix_is_broken_on_the_active_server(world: World) -> None:
    broken = world.active
    with line_added(world, broken, MAIN_CF, TYPO):
        world.nodes[broken].run(f"kill -9 $(cat {MASTER_PID})")
        world.until_active(other(broken), PATIENCE_S)
        screen = Screen(world, WITNESS).says(f"mail is active on {other(broken)}; ", "service failed (postfix)", "ipv8")
        assert screen.lines[0] != f"mail is active on {other(broken)}; {broken} could take over"
        assert re.search(f"next: fix (postfix|that) on {broken}", screen.text)
    world.until(world.spares_fit, PATIENCE_S, "its test passes again")
    screen = Screen(world, WITNESS).says(f"mail is active on {other(broken)}; ", f"failed on {broken}", "ipv8")
    world.nodes[WITNESS].run(screen.command("clear"))
    assert "ipv8" not in Screen(world, WITNESS).text


def test_postfix_is_broken_on_the_spare(world: World) -> None:
    spare = other(world.active)
    with line_added(world, spare, MAIN_CF, TYPO):
        world.client(WITNESS).reports()  # makes it test itself now, instead of within a minute
        until_alert(world, WITNESS, "no-standby mail")
        headline = f"mail is active on {world.active}; no node could take over: {spare} could not start it"
        Screen(world, WITNESS).says(headline, "ipv8", f"next: fix that on {spare}")


def test_the_mail_storage_is_full(world: World) -> None:
    node = world.nodes[world.active]
    node.run("runuser -u mail -- dd if=/dev/zero of=/srv/mail/box/fill bs=1M", check=False, timeout_s=PATIENCE_S)
    try:
        until_alert(world, WITNESS, "storage-full mail")
        headline = f"mail is active on {node.name}, but its storage is FULL"
        assert Screen(world, WITNESS).says(headline, "/srv/mail", f"next: on {node.name}: delete").code == 1
    finally:
        node.run("rm /srv/mail/box/fill")
    world.until(lambda: not world.alerts(WITNESS), PATIENCE_S, "making room is enough")


def test_the_fence_password_is_wrong_and_then_the_active_server_dies(world: World) -> None:
    lost, spare = world.active, world.nodes[other(world.active)]
    spare.run(f"cp -p {SECRET} /root/secret && echo wrong >{SECRET}")
    try:
        world.ctl(WITNESS, "doctor --only fence", None)  # has the device asked now, instead of within a minute
        until_alert(world, WITNESS, f"fence-not-ready {lost}")
        Screen(world, WITNESS).says(
            f"mail is active on {lost}; {spare.name} could take over, but only with your help", "login denied"
        )
        world.lab.cut(lost)
        world.until(lambda: world.view(lost, WITNESS).get("fence_failure"), PATIENCE_S, "the fence fails")
        screen = Screen(world, WITNESS).says(
            f"mail is down: {lost} could not be fenced", "login denied", f"(on {spare.name}, not on the witness)"
        )
        assert screen.code == 1 and not world.holds(spare.name)
        spare.run(screen.command("fence confirm"), input=f"{lost}\n")
        world.until_active(spare.name, PATIENCE_S)
    finally:
        spare.run(f"cp -p /root/secret {SECRET}")


def test_the_witness_is_off_and_then_the_spare_dies(world: World) -> None:
    active, spare = world.active, other(world.active)
    world.lab.cut(WITNESS)
    until_alert(world, active, f"witness-lost {WITNESS}")
    screen = Screen(world, active, "--strict")
    assert screen.says(f"mail is active on {active}", "if another node fails, mail stops", "switch n3 on").code == 1

    world.lab.cut(spare)
    world.until(lambda: not world.holds(active), PATIENCE_S, "it stops without a majority")
    world.until(lambda: not world.group(active)["held"], PATIENCE_S, "its executor has verified the stop")
    world.until(lambda: not world.group(active)["lease_ms"], PATIENCE_S, "its lease is over")
    headline, step = f"mail is down on {active}, which had to stop it", f"switch on {spare} or {WITNESS}"
    screen = Screen(world, active).says(headline, "last known", step)
    why = world.ctl(active, "why").stdout
    assert why.startswith(headline) and step in why and not re.search("runs on|has been running on", why)
    assert "Manual failover" in world.nodes[active].run(screen.command("runbook")).stdout

    world.lab.on(WITNESS)
    world.until(lambda: world.holds(active), PATIENCE_S, "one is enough")


def test_both_servers_reboot_at_once(world: World) -> None:
    before = world.active
    for name in MAIL_NODES:
        world.lab.cut(name)
    until_alert(world, WITNESS, f"no-majority {WITNESS}")
    headline = f"mail was last known active on {before}"
    Screen(world, WITNESS).says(headline, f"switch on {before} or {other(before)}")
    assert world.ctl(WITNESS, "why").stdout.startswith(headline)
    world.lab.all_on()
    world.wait_healthy(PATIENCE_S)
    screen = Screen(world, WITNESS).says(f"mail is active on {world.active}")
    assert re.search("node (restarted|lost)", screen.text)


def test_nothing_is_up_above_a_storage_that_has_failed(world: World) -> None:
    active, spare = world.active, other(world.active)
    world.ctl(WITNESS, f"standby {spare} --yes --force")
    try:
        world.ctl(WITNESS, "maintenance on --group mail --yes")
        world.nodes[active].run("umount -l /srv/mail")
        world.until(lambda: world.group()["resources"]["storage"] == "failed", PATIENCE_S, "it is noticed")
        assert set(world.group()["resources"].values()) <= {"failed", "down"}
        screen = Screen(world, WITNESS).says(f"mail is down on {active}: storage FAILED there")
        world.nodes[WITNESS].run(screen.command("maintenance off"), input="y\n")
        world.until(lambda: set(world.group()["resources"].values()) == {"up"}, PATIENCE_S, "it is repaired")
        world.nodes[WITNESS].run(Screen(world, WITNESS).command("unstandby"))
    finally:
        world.ctl(WITNESS, "maintenance off --group mail --yes", None)
        world.ctl(WITNESS, f"unstandby {spare}", None)
