"""From a pair back to one server, as docs/guides/one-server.md describes it."""

from collections.abc import Iterator

import pytest

from tests.cluster.conftest import BARE_NAME, SAY, missing
from tests.cluster.world import World
from tests.lab import fenced, mail
from tests.lab.cluster import WITNESS
from tests.lab.instruments import other
from tests.lab.lab import Lab, Missing

REFUSED = 3


@pytest.fixture
def pair() -> Iterator[World]:
    world = World(Lab(BARE_NAME, **SAY))
    try:
        world.lab.down()
        world.start()
        yield world
    except Missing as error:
        missing(error)
    finally:
        world.stop()
        world.lab.down()


def mail_flows(world: World) -> None:
    before = world.load.progress().acknowledged
    world.until(lambda: world.load.progress().acknowledged > before + 2, 120, "mail is accepted")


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
