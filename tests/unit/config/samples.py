"""A valid cluster.toml, its parts, and ways to spoil it."""

import pytest
from msgspec.structs import replace

from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.registry import DRAIN_AGENT
from tests import ROOT

ETC = ROOT / "etc"

NODES = """\
[nodes.n1]
address = "10.0.0.11"
[nodes.n2]
address = "10.0.0.12"
[nodes.n3]
address = "10.0.0.13"
witness = true"""
PDU = """\
[fencing.pdu]
agent = "fence_apc_snmp"
targets = { n1 = "1", n2 = "2" }"""
GOOD = f"""\
[cluster]
name = "mail"
detection = "1s"
watchdog_timeout = "5s"

{NODES}

{PDU}
parameters = {{ ip = "10.0.0.250", snmp_version = 3, verbose = false }}
secret_files = {{ password = "/etc/hamail/secrets/pdu" }}
level = 1
timeout = "20s"

[groups.mail]
nodes = ["n1", "n2"]
restarts = "2 in 5m"

[groups.mail.resources.storage]
agent = "hamail:filesystem"
parameters = {{ device = "/dev/disk/by-id/lun", directory = "/srv/mail" }}
[groups.mail.resources.dovecot]
agent = "hamail:dovecot"
after = ["storage"]
monitor_interval = "10s"
[groups.mail.resources.vip]
agent = "hamail:vip"
parameters = {{ address = "10.0.0.100/24", interface = "eth0" }}
after = ["dovecot"]
"""

DEVICE = "[fencing.pdu]"

SECOND = """
[groups.post]
nodes = ["n2", "n1"]
[groups.post.resources.disk]
agent = "hamail:filesystem"
parameters = { device = "/dev/disk/by-id/other", directory = "/srv/post" }
[groups.post.resources.vip]
agent = "hamail:vip"
parameters = { address = "10.0.0.101/24", interface = "eth0" }
"""


def changed(*changes):
    text = GOOD
    for old, new in changes:
        assert old in text, old
        text = text.replace(old, new, 1)
    return text


def refused(text):
    with pytest.raises(ConfigError) as refusal:
        parse_cluster(text, "c.toml")
    return [(p.place, p.reason) for p in refusal.value.problems]


def without_drain(spec: ClusterSpec) -> ClusterSpec:
    """A configuration that the released versions can read."""
    groups = {
        name: replace(group, resources=tuple(r for r in group.resources if r.agent != DRAIN_AGENT))
        for name, group in spec.groups.items()
    }
    return replace(spec, groups=groups)
