"""From a pair back to one server, as chapter 12 of the manual describes it."""

from collections.abc import Iterator

import pytest

from tests.cluster.conftest import BARE_NAME, SAY, missing
from tests.cluster.interrupting import hang_up, hold_up, mail_flows, start_command, until_no_work_is_left
from tests.cluster.world import World
from tests.lab import fenced, mail
from tests.lab.cluster import WITNESS
from tests.lab.instruments import other
from tests.lab.lab import Lab, Missing

REFUSED = 3
# On a real machine, systemd makes this unit from /etc/fstab. In a container, it ignores the lines with a device.
MOUNT_UNIT = "[Mount]\nWhat=/dev/lun\nWhere=/srv/mail\n"


@pytest.fixture
def pair() -> Iterator[World]:
    world = World(Lab(BARE_NAME, **SAY))
    try:
        world.lab.down()
        world.start(detection="5s")
        yield world
    except Missing as error:
        missing(error)
    finally:
        world.stop()
        world.lab.down()


@pytest.mark.debian(13)
@pytest.mark.xdist_group("dissolve on Debian 13")
def test_one_server_serves_all_mail_without_hamail(pair: World) -> None:
    keep = pair.active
    spare, command, server = other(keep), f"dissolve --keep {keep} --yes", pair.nodes[keep]
    assert f"--gone {spare}" in pair.ctl(keep, command, REFUSED).stderr, "the spare has to leave first"
    assert f"--gone {keep}" in pair.ctl(WITNESS, command, REFUSED).stderr, "the witness has to wait"
    mail_flows(pair)
    masters = server.run("pgrep -x 'master|dovecot'").stdout
    for node in (spare, keep, WITNESS):
        print(pair.ctl(node, command, timeout_s=180).stdout)
    pair.ctl(keep, command)
    mail_flows(pair)
    assert server.run("pgrep -x 'master|dovecot'").stdout == masters, "mail was restarted"
    assert server.run("grep -c /srv/mail /etc/fstab").stdout == "1\n"

    server.run("touch /etc/hamail/forget-on-purge; dpkg --purge hamail", timeout_s=180)
    generation = server.generation
    server.run("systemctl reboot", check=False)
    pair.until(lambda: server.generation > generation, 120, "it boots again")
    pair.lab.cut(spare)
    pair.lab.on(spare)
    mail_flows(pair)
    assert pair.lab.addresses.vip6 in server.run("ip address").stdout
    for unit in ("hamaild", "hamail-executor"):
        assert pair.nodes[spare].run(f"systemctl start {unit}", check=False).returncode
        pair.nodes[spare].run(f"systemctl stop {unit}")
    assert not pair.holds(spare)
    assert fenced.since(pair.lab, 0) == []
    verdict = mail.verdict(pair.load, pair.load.stop(), lambda script: server.run(script).stdout, 150)
    assert verdict.passed, verdict


def test_mail_comes_back_after_a_power_cut_and_a_hang_up(pair: World) -> None:
    keep = pair.active
    spare = other(keep)
    server = pair.nodes[keep]
    command = f"dissolve --keep {keep}"
    mail_flows(pair)
    hold_up(pair.nodes[spare], "hamail-leave.service", "ExecStop", seconds=3)
    hang_up(pair.nodes[spare], f"{command} --yes", when="test ! -e /etc/hamail/node.toml")
    until_no_work_is_left(pair, spare)
    assert pair.ctl_json(spare, f"{command} --dry-run")["left"]

    hold_up(server, "hamail-leave.service", "ExecStop", seconds=100)
    start_command(server, f"{command} --yes", until="test ! -e /etc/hamail/node.toml")
    pair.lab.cut(keep)
    pair.lab.on(keep)
    assert "/srv/mail" not in server.run("cat /etc/fstab /proc/mounts", check=False).stdout
    status = pair.ctl(keep, "status", code=None)
    assert f"hamailctl {command}" in status.stdout + status.stderr

    server.run("cat >/run/systemd/system/srv-mail.mount", input=MOUNT_UNIT)
    hold_up(server, "dovecot.service", "ExecStartPre", seconds=3)
    hang_up(server, f"{command} --yes", when="grep -q /srv/mail /etc/fstab")
    until_no_work_is_left(pair, keep)
    mail_flows(pair)
    pair.ctl(WITNESS, f"{command} --yes", timeout_s=180)
    assert fenced.since(pair.lab, 0) == []
    verdict = mail.verdict(pair.load, pair.load.stop(), lambda script: server.run(script).stdout, 150)
    assert verdict.passed, verdict
