"""Which groups qualify for `requires = "copies"`, and what the others are told."""

import pytest

from hamail.config import lint
from hamail.config.cluster import parse_cluster
from hamail.core.timing import derive, timings_of
from tests.unit.config.samples import refused

PAIR = """
[cluster]
name = "mail"
detection = "5s"
[nodes.n1]
address = "10.0.0.11"
virtual = true
[nodes.n2]
address = "10.0.0.12"
virtual = true
[nodes.n3]
address = "10.0.0.13"
witness = true
[groups.mail]
nodes = ["n1", "n2"]
requires = "copies"
[groups.mail.resources.disk]
agent = "hamail:drbd"
parameters = { resource = "mail", device = "/dev/drbd0" }
[groups.mail.resources.storage]
agent = "hamail:filesystem"
parameters = { device = "/dev/drbd0", directory = "/srv/mail", fstype = "ext4" }
after = ["disk"]
[groups.mail.resources.postfix]
agent = "hamail:postfix"
after = ["storage"]
"""
MORE = "[groups.mail.resources.more]\n"
UNIT = f'{MORE}agent = "hamail:systemd"\nparameters = {{ unit = "redis" }}\n'
LUKS = f'{MORE}agent = "heartbeat:crypt"\nstateless = true\n'


def mount(device, after):
    parameters = f'{{ device = "{device}", directory = "/srv/other", fstype = "ext4" }}'
    return f'[groups.mail.resources.other]\nagent = "hamail:filesystem"\nparameters = {parameters}\nafter = {after}\n'


QUALIFIED = {
    "disk": PAIR,
    "disk and database": PAIR + MORE + 'agent = "hamail:postgresql"\n',
    "address": PAIR + MORE + 'agent = "hamail:vip"\nparameters = { address = "10.0.0.100/24" }\n',
    "declared unit": PAIR + UNIT + "stateless = true\n",
    "encrypted mirror": PAIR + LUKS + 'after = ["disk"]\n' + mount("/dev/mapper/other", ["more"]),
}
RULED_OUT = {
    "shared": (PAIR.replace('"copies"', '"copies"\nshared_storage = true'), "shared_storage"),
    "second disk": (PAIR + mount("/dev/mapper/lun", ["disk"]), "resources.other"),
    "second disk after a service": (PAIR + mount("/dev/mapper/lun", ["postfix"]), "resources.other"),
    "second disk after a stateless service": (
        PAIR + UNIT + 'stateless = true\nafter = ["storage"]\n' + mount("/dev/sdb1", ["more"]),
        "resources.other",
    ),
    "NFS": (PAIR + LUKS + 'after = ["disk"]\n' + mount("/mnt/nas", ["more"]), "resources.other"),
    "encrypted shared disk": (PAIR + LUKS, "resources.more"),
    "loss": (PAIR + MORE + 'agent = "hamail:postgresql"\nloss = "1h"\n', "resources.more"),
    "foreign copy": (PAIR + MORE + 'agent = "heartbeat:redis"\nreplicated = true\n', "resources.more"),
    "foreign agent": (PAIR + MORE + 'agent = "heartbeat:Dummy"\n', "resources.more"),
    "undeclared unit": (PAIR + UNIT + "stateless = false\n", "resources.more"),
    "queue on the system disk": (PAIR.replace('after = ["storage"]', ""), "resources.postfix"),
    "no copies": (PAIR.partition("[groups.mail.resources")[0] + UNIT + "stateless = true\n", "resources"),
}


@pytest.mark.parametrize("text", QUALIFIED.values(), ids=QUALIFIED)
def test_a_group_with_all_data_in_copies_needs_no_device_and_gets_no_warning_about_it(text):
    spec = parse_cluster(text, "c.toml")
    assert not spec.groups["mail"].shared_storage
    assert [warning for warning in lint.warnings(spec) if "group mail" in warning] == []


@pytest.mark.parametrize(("text", "key"), RULED_OUT.values(), ids=RULED_OUT)
def test_data_outside_the_copies_rules_the_group_out(text, key):
    assert [place.rpartition(" ")[2] for place, _ in refused(text)] == [f"groups.mail.{key}"]


@pytest.mark.parametrize("requires", ["fencing", "lease"])
def test_a_mirrored_pair_without_a_device_is_pointed_to_the_rule(requires):
    ((_, cause),) = refused(PAIR.replace('"copies"', f'"{requires}"'))
    assert 'requires = "copies"' in cause


def test_only_the_rule_shortens_the_lease():
    new = parse_cluster(PAIR, "c.toml")
    old = parse_cluster(PAIR.replace('"copies"', '"lease"\nshared_storage = false'), "c.toml")
    assert timings_of(old) == derive(5000, 5)
    assert timings_of(new).wait_ms <= 3 * 5000
