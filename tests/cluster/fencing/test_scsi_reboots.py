"""Reboots of a cluster that fences through the disk, with the older fence_scsi of Debian 12."""

import pytest

from hamail.config.cluster import parse_cluster
from hamail.core.model.disk_keys import reservations_for
from tests.cluster.fencing.scsi_pair import PATIENCE_S, READ, boots, can_write, sg_persist
from tests.cluster.fencing.scsi_pair import cluster as cluster  # noqa: PLC0414
from tests.cluster.fencing.scsi_pair import pair as pair  # noqa: PLC0414
from tests.cluster.world import World
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other

pytestmark = pytest.mark.debian(12)


def test_a_reboot_of_the_node_that_holds_the_reservation_harms_nobody(pair: World) -> None:
    key = reservations_for(parse_cluster(pair.source(), "cluster.toml"), WITNESS).keys
    reservation = sg_persist(pair, pair.active, "/dev/lun", READ[1])[1]
    (holder,) = (node for node in MAIL_NODES if key[node] in reservation)
    before = boots(pair)
    pair.nodes[holder].run("systemctl reboot --no-block", check=False)
    pair.until(lambda: boots(pair) != before, PATIENCE_S, "it reboots")
    pair.wait_healthy(PATIENCE_S)
    pair.until(pair.devices_ready, PATIENCE_S, "the disk is still reserved")
    assert boots(pair) == before | {holder: before[holder] + 1}
    assert can_write(pair, holder) and not pair.recorded("event.fence_ordered")


def test_a_spare_without_a_watchdog_reboots_when_its_key_is_removed(pair: World) -> None:
    active = pair.active
    spare = pair.nodes[other(active)]
    before = boots(pair)
    key = reservations_for(parse_cluster(pair.source(), "cluster.toml"), active).keys
    spare.run("systemctl stop hamaild hamail-executor; sed -i.whole /watchdog_device/d /etc/hamail/node.toml")
    preempt = f"--out --preempt-abort --param-rk={key[active]} --param-sark={key[spare.name]} --prout-type=5"
    assert sg_persist(pair, active, "/dev/lun", preempt)[0] == 0
    spare.run("systemctl start hamail-executor; mv /etc/hamail/node.toml.whole /etc/hamail/node.toml")
    spare.run("systemctl start --no-block hamaild")
    pair.until(lambda: boots(pair) != before, PATIENCE_S, "the spare reboots")
    pair.wait_healthy(PATIENCE_S)
    assert (pair.active, boots(pair)) == (active, before | {spare.name: before[spare.name] + 1})
