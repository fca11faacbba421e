"""The rules and warnings for resources that Pacemaker's agents run."""

from hamail.config.cluster import parse_cluster
from hamail.config.lint import warnings
from tests.screens import mentions
from tests.unit.config.samples import GOOD, refused

GROUP = """
[groups.post]
nodes = ["n1", "n2"]
[groups.post.resources.disk]
agent = "heartbeat:Filesystem"
parameters = {{ device = "{device}", directory = "/srv/post", fstype = "{fstype}" }}
[groups.post.resources.smtp]
agent = "heartbeat:postfix"
after = ["disk"]
[groups.post.resources.vip]
agent = "heartbeat:IPaddr2"
parameters = {{ ip = "{ip}" }}
"""


def with_group(device="/dev/disk/by-id/other", fstype="ext4", ip="10.0.0.101"):
    return GOOD + GROUP.format(device=device, fstype=fstype, ip=ip)


def warns_of(text, datum):
    return any(mentions(warning, datum) for warning in warnings(parse_cluster(text, "c.toml")))


def test_a_nodes_own_address_cannot_float():
    ((place, _reason),) = refused(with_group(ip="10.0.0.12"))
    assert "groups.post.resources.vip.parameters.ip" in place


def test_two_groups_cannot_mount_one_disk():
    ((place, _reason),) = refused(with_group(device="/dev/disk/by-id/lun"))
    assert "groups.post.resources.disk.parameters.device" in place


def test_what_hamail_cannot_check_is_named():
    assert warns_of(with_group(), "heartbeat:postfix")
    assert not warns_of(with_group(), "/srv/post")
    assert warns_of(with_group(device="filer:/post", fstype="nfs"), "/srv/post")


def test_a_relay_at_the_floating_address_is_named():
    channel = '[notify.mail.admins]\nrelay = "10.0.0.101"\nfrom = "a@example.org"\nto = ["b@example.org"]\n'
    assert warns_of(with_group() + channel, "10.0.0.101")
