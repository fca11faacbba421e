"""The cluster's configuration: what is read, and each thing that is refused, with its place and reason."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hamail.config.cluster import load_cluster, parse_cluster
from hamail.config.lint import warnings
from hamail.config.problem import ConfigError
from hamail.config.toml_reader import FILE_BYTES_MAX
from hamail.core.model.cluster_spec import ADD_CHANNEL_HINT, NO_CHANNEL_WARNING, RequiredProof
from tests.unit.config.samples import DEVICE, ETC, GOOD, SECOND, changed, refused

GROUP = "[groups.mail]\n"
DOVECOT = "[groups.mail.resources.dovecot]\n"
FENCING = GOOD[GOOD.index(DEVICE) : GOOD.index(GROUP)]
WITNESS = '[nodes.n3]\naddress = "10.0.0.13"\nwitness = true\n'
VIP = 'address = "10.0.0.100/24"'


def more_nodes(*numbers):
    return "".join(f'[nodes.n{n}]\naddress = "10.0.0.{10 + n}"\n' for n in numbers) + WITNESS


def test_what_is_good_is_read_in_full():
    spec = parse_cluster(GOOD, "c.toml")
    assert (spec.name, spec.detection_ms, spec.watchdog_timeout_s) == ("mail", 1000, 5)
    assert spec.voters() == ("n1", "n2", "n3") and spec.nodes["n3"].witness
    device = spec.fencing["pdu"]
    assert device.parameters == {"ip": "10.0.0.250", "snmp_version": "3", "verbose": "false"}
    assert (device.timeout_ms, device.level, device.targets) == (20_000, 1, {"n1": "1", "n2": "2"})
    group = spec.groups["mail"]
    assert (group.requires, group.shared_storage) == (RequiredProof.FENCING, True)
    assert (group.restarts, group.restarts_window_ms, group.nodes) == (2, 300_000, ("n1", "n2"))
    assert [(r.name, r.after) for r in group.resources] == [
        ("storage", ()),
        ("dovecot", ("storage",)),
        ("vip", ("dovecot",)),
    ]
    assert warnings(spec) == (f"{NO_CHANNEL_WARNING}; {ADD_CHANNEL_HINT}",)


ACCEPTED = {
    "four voters, on the way to another three": changed((WITNESS, more_nodes(4))),
    "five voters": changed((WITNESS, more_nodes(4, 5))),
    "seven voters": changed((WITNESS, more_nodes(4, 5, 6, 7))),
    "fast": changed(('"1s"', '"300ms"')),
    "detection at its lowest": changed(('"1s"', '"200ms"')),
    "IPv6 nodes": changed(("10.0.0.11", "fd00::11"), ("10.0.0.12", "fd00::12"), ("10.0.0.13", "fd00::13")),
    "IPv6 floating address on IPv4 nodes": changed(("10.0.0.100/24", "10.0.0.100/24 fd00::100/64")),
    "floating address in an acknowledged other network": changed(
        (VIP, 'address = "192.168.9.9/24"'), ('interface = "eth0" }', 'interface = "eth1" }\nnetwork_check = "off"')
    ),
    "host route as floating address": changed(
        ("10.0.0.100/24", "10.0.0.100/32"), ('interface = "eth0" }', 'interface = "eth1" }\nnetwork_check = "off"')
    ),
    "watchdog with a reason": changed(
        ('address = "10.0.0.11"', 'address = "10.0.0.11"\nwatchdog_device = "/dev/watchdog"'),
        ('address = "10.0.0.12"', 'address = "10.0.0.12"\nwatchdog_device = "/dev/watchdog"'),
        (GROUP, GROUP + 'requires = "watchdog"\nunsafe_reason = "no PDU yet"\n'),
    ),
    "no fencing with a reason": changed((FENCING, ""), (GROUP, GROUP + 'unsafe_reason = "test bench"\n')),
    "no shared storage with a lease": changed(
        (FENCING, ""), (GROUP, GROUP + 'shared_storage = false\nrequires = "lease"\n')
    ),
    "virtual nodes that are fenced": changed(('"10.0.0.11"', '"10.0.0.11"\nvirtual = true')),
    "virtual nodes without shared storage": changed(
        ('"10.0.0.11"', '"10.0.0.11"\nvirtual = true'), (GROUP, GROUP + 'shared_storage = false\nrequires = "lease"\n')
    ),
    "one node alone needs no fencing": changed((FENCING, ""), ('["n1", "n2"]', '["n1"]')),
    "two groups": GOOD + SECOND,
    "another folder's fence agent": changed(("fence_apc_snmp", "/usr/sbin/fence_apc_snmp")),
    "agents of others": changed(("hamail:dovecot", "heartbeat:dovecot_2.x")),
}


@pytest.mark.parametrize("text", ACCEPTED.values(), ids=ACCEPTED.keys())
def test_accepted(text):
    parse_cluster(text, "c.toml")


REFUSED = {
    # name: (changes, key, the data that the reason names)
    "no cluster": ([("[cluster]", "[klaster]")], "cluster", ()),
    "unknown table": ([("[cluster]", "[klaster]")], "klaster", ("'cluster'",)),
    "unknown key": ([("detection", "detektion")], "cluster.detektion", ("'detection'",)),
    "unknown key of a node": ([("witness", "wittness")], "nodes.n3.wittness", ("'witness'",)),
    "unknown key of a device": ([("\ntimeout = ", "\ntimeuot = ")], "fencing.pdu.timeuot", ("'timeout'",)),
    "unknown key of a group": ([("restarts", "restart")], "groups.mail.restart", ("'restarts'",)),
    "unknown key of a resource": (
        [("monitor_interval", "interval")],
        "groups.mail.resources.dovecot.interval",
        (),
    ),
    "missing key": ([('name = "mail"\n', "")], "cluster.name", ()),
    "missing address": ([('address = "10.0.0.12"\n', "")], "nodes.n2.address", ()),
    "missing agent": ([('agent = "hamail:dovecot"\n', "")], "groups.mail.resources.dovecot.agent", ()),
    "missing nodes": ([('nodes = ["n1", "n2"]\n', "")], "groups.mail.nodes", ()),
    "number for a text": ([('"10.0.0.11"', "10")], "nodes.n1.address", ()),
    "text for a boolean": ([("= true", '= "yes"')], "nodes.n3.witness", ()),
    "boolean for a number": (
        [("level = 1", "level = true")],
        "fencing.pdu.level",
        (),
    ),
    "number for a list": ([('["n1", "n2"]', "1")], "groups.mail.nodes", ()),
    "list of numbers": ([('["n1", "n2"]', "[1, 2]")], "groups.mail.nodes", ()),
    "fraction as parameter": (
        [("snmp_version = 3", "snmp_version = 2.5")],
        "fencing.pdu.parameters.snmp_version",
        (),
    ),
    "resources as a list": (
        [("[groups.mail.resources.dovecot]\n", "[[groups.post.resources]]\n")],
        "groups.post.resources",
        ("[groups.post.resources.NAME]",),
    ),
    "text for a table": ([("[nodes.n1]\naddress", "[nodes]\nn1")], "nodes.n1", ("[nodes.n1]",)),
    "line break in a parameter": (
        [('"10.0.0.250"', '"10.0.0.250\\naction=on"')],
        "fencing.pdu.parameters.ip",
        ("11", "U+000A"),
    ),
    "odd name of a parameter": (  # not wording: a label
        [("{ ip =", '{ "i p" = "x", ip =')],
        "fencing.pdu.parameters",
        ("'i p'",),
    ),
    "duration without unit": ([('"20s"', "20")], "fencing.pdu.timeout", ('"20s"',)),
    "duration with an unknown unit": ([('"20s"', '"20sek"')], "fencing.pdu.timeout", ("'20sek'",)),
    "negative duration": ([('"20s"', '"-20s"')], "fencing.pdu.timeout", ("'-20s'",)),
    "duration out of bounds": ([('"20s"', '"20h"')], "fencing.pdu.timeout", ("1s", "10m")),
    "bad restarts": ([('"2 in 5m"', '"often"')], "groups.mail.restarts", ("'often'",)),
    "restarts in no time": ([('"2 in 5m"', '"2 in 0s"')], "groups.mail.restarts", ()),
    "cluster name with a capital": ([('name = "mail"', 'name = "Mail"')], "cluster.name", ("0-9",)),
    "odd name of a node": ([("[nodes.n2]", "[nodes.N_2]")], "nodes.N_2", ("'N_2'",)),
    "long name": ([("[nodes.n2]", f"[nodes.{'n' * 33}]")], f"nodes.{'n' * 33}", ("32",)),
    "odd name of a group": ([(GROUP, '[groups."a b"]\n')], "groups.a b", ("'a b'",)),
    "odd resource name": (
        [("[groups.mail.resources.vip]", "[groups.mail.resources.Vip]")],
        "groups.mail.resources.Vip",
        ("'Vip'",),
    ),
    "one node with an address resource": (
        [('[nodes.n2]\naddress = "10.0.0.12"\n', ""), (WITNESS, "")],
        "groups.mail.resources.vip",
        (),
    ),
    "two voters": ([(WITNESS, "")], "nodes", ("2",)),
    "nine voters": ([(WITNESS, more_nodes(4, 5, 6, 7, 8, 9))], "nodes", ("9", "7")),
    "host name for an address": ([("10.0.0.12", "n2.example.org")], "nodes.n2.address", ()),
    "one address twice": ([("10.0.0.12", "10.0.0.11")], "nodes.n2.address", ("10.0.0.11", "n1")),
    "second address of another node": (
        [("witness", 'second_address = "10.0.0.11"\nwitness')],
        "nodes.n3.second_address",
        ("10.0.0.11", "n1"),
    ),
    "second addresses of two families": (
        [
            ("witness", 'second_address = "fd00::3"\nwitness'),
            ('"10.0.0.12"', '"10.0.0.12"\nsecond_address = "10.1.0.2"'),
        ],
        "nodes.n3.second_address",
        ("IPv6", "n2"),
    ),
    "one IPv6 address twice": (
        [("10.0.0.11", "fd00::11"), ("10.0.0.12", "FD00:0:0::0011")],
        "nodes.n2.address",
        ("n1",),
    ),
    "no address of a machine": ([("10.0.0.12", "0.0.0.0")], "nodes.n2.address", ()),
    "port out of range": ([("witness", "port = 70000\nwitness")], "nodes.n3.port", ("1", "65535")),
    "relative watchdog": (
        [("witness", 'watchdog_device = "watchdog"\nwitness')],
        "nodes.n3.watchdog_device",
        (),
    ),
    "detection too short": ([('"1s"', '"199ms"')], "cluster.detection", ("200", "30000")),
    "detection too long": ([('"1s"', '"31s"')], "cluster.detection", ("200", "30000")),
    "watchdog too short": ([('"5s"', '"1s"')], "cluster.watchdog_timeout", ("2", "60")),
    "watchdog in fractions": ([('"5s"', '"5500ms"')], "cluster.watchdog_timeout", ()),
    "no fence agent": ([("fence_apc_snmp", "apc")], "fencing.pdu.agent", ("'apc'",)),
    "relative fence agent": ([("fence_apc_snmp", "bin/fence_apc")], "fencing.pdu.agent", ()),
    "fence agent that goes back": (
        [("fence_apc_snmp", "/usr/sbin/../../tmp/fence_apc")],
        "fencing.pdu.agent",
        (),
    ),
    "no target": ([('{ n1 = "1", n2 = "2" }', "{ }")], "fencing.pdu.targets", ()),
    "unknown target": ([("n2 = ", "n7 = ")], "fencing.pdu.targets.n7", ("'n7'",)),
    "witness as target": ([("n2 = ", "n3 = ")], "fencing.pdu.targets.n3", ("n3",)),
    "one plug twice": ([('n2 = "2"', 'n2 = "1"')], "fencing.pdu.targets.n2", ("'1'", "n1")),
    "level out of range": ([("level = 1", "level = 0")], "fencing.pdu.level", ("1", "9")),
    "password in the open": (
        [("verbose = false", 'password = "x"')],
        "fencing.pdu.parameters.password",
        ("secret_files =", "password = FILE"),
    ),
    "passwd in the open": ([("verbose = false", 'passwd = "x"')], "fencing.pdu.parameters.passwd", ()),
    "snmp password in the open": (
        [("verbose = false", 'snmp_priv_passwd = "x"')],
        "fencing.pdu.parameters.snmp_priv_passwd",
        (),
    ),
    "password of a resource in the open": (
        [('interface = "eth0"', 'interface = "eth0", password = "x"')],
        "groups.mail.resources.vip.parameters.password",
        (),
    ),
    "fixed plug": (
        [("verbose = false", 'plug = "1"')],
        "fencing.pdu.parameters.plug",
        (),
    ),
    "fixed action": ([("verbose = false", 'action = "on"')], "fencing.pdu.parameters.action", ()),
    "relative secret file": (
        [("/etc/hamail/secrets/pdu", "pdu")],
        "fencing.pdu.secret_files.password",
        (),
    ),
    "secret given twice": (
        [("{ password =", "{ ip ="), ("/etc/hamail/secrets/pdu", "/x")],
        "fencing.pdu.secret_files.ip",
        ("`parameters`",),
    ),
    "group on a witness": ([('["n1", "n2"]', '["n1", "n3"]')], "groups.mail.nodes", ("n3",)),
    "group on an unknown node": ([('["n1", "n2"]', '["n1", "n22"]')], "groups.mail.nodes", ("'n2'",)),
    "group on a node twice": ([('["n1", "n2"]', '["n1", "n1"]')], "groups.mail.nodes", ("'n1'",)),
    "group on no node": ([('["n1", "n2"]', "[]")], "groups.mail.nodes", ()),
    "agent without provider": (
        [("hamail:dovecot", "dovecot")],
        "groups.mail.resources.dovecot.agent",
        ("'dovecot'", "provider:type"),
    ),
    "agent with Pacemaker's prefix": (
        [("hamail:dovecot", "ocf:heartbeat:dovecot")],
        "groups.mail.resources.dovecot.agent",
        ("'heartbeat:dovecot'",),
    ),
    "agent with a path": (
        [("hamail:dovecot", "hamail:../dovecot")],
        "groups.mail.resources.dovecot.agent",
        (),
    ),
    "unknown dependency": (
        [('after = ["storage"]', 'after = ["storge"]')],
        "groups.mail.resources.dovecot.after",
        ("'storge'", "'storage'"),
    ),
    "dependency on itself": (
        [('after = ["storage"]', 'after = ["dovecot"]')],
        "groups.mail.resources.dovecot.after",
        ("dovecot",),
    ),
    "dependency cycle": (
        [('after = ["storage"]', 'after = ["vip"]')],
        "groups.mail.resources",
        ("dovecot", "vip"),
    ),
    "monitor too often": (
        [('monitor_interval = "10s"', 'monitor_interval = "10ms"')],
        "groups.mail.resources.dovecot.monitor_interval",
        ("200ms", "1h"),
    ),
    "relative device": (
        [("/dev/disk/by-id/lun", "lun")],
        "groups.mail.resources.storage.parameters.device",
        ("'lun'",),
    ),
    "relative mount point": (
        [("/srv/mail", "srv/mail")],
        "groups.mail.resources.storage.parameters.directory",
        (),
    ),
    "unknown requirement": (
        [(GROUP, GROUP + 'requires = "fence"\n')],
        "groups.mail.requires",
        ("fencing", "watchdog", "lease", "'fencing'"),
    ),
    "shared storage without a fence device": (  # not wording: a label
        [(FENCING, "")],
        "groups.mail.requires",
        ("n1", "n2"),
    ),
    "shared storage with one node not fenced": (
        [(', n2 = "2"', "")],
        "groups.mail.requires",
        ("n2",),
    ),
    "fencing without devices and without shared storage": (
        [(FENCING, ""), (GROUP, GROUP + "shared_storage = false\n")],
        "groups.mail.requires",
        ('requires = "lease"',),
    ),
    "lease for shared storage": (
        [(GROUP, GROUP + 'requires = "lease"\n')],
        "groups.mail.requires",
        ("'lease'",),
    ),
    "watchdog for shared storage": (
        [(GROUP, GROUP + 'requires = "watchdog"\n')],
        "groups.mail.requires",
        ("'watchdog'",),
    ),
    "empty reason": (
        [(GROUP, GROUP + 'requires = "lease"\nunsafe_reason = " "\n')],
        "groups.mail.unsafe_reason",
        (),
    ),
    "watchdog for shared storage on a guest, whatever the reason": (  # not wording: a label
        [
            ('"10.0.0.11"', '"10.0.0.11"\nvirtual = true\nwatchdog_device = "/dev/watchdog"'),
            ('"10.0.0.12"', '"10.0.0.12"\nwatchdog_device = "/dev/watchdog"'),
            (GROUP, GROUP + 'requires = "watchdog"\nunsafe_reason = "we never pause"\n'),
        ],
        "groups.mail.requires",
        ("'watchdog'", "n1"),
    ),
    "lease for shared storage on a guest, whatever the reason": (  # not wording: a label
        [
            ('"10.0.0.12"', '"10.0.0.12"\nvirtual = true'),
            (GROUP, GROUP + 'requires = "lease"\nunsafe_reason = "we never pause"\n'),
        ],
        "groups.mail.requires",
        ("'lease'", "n2"),
    ),
    "watchdog on a node without one": (
        [
            ('"10.0.0.11"', '"10.0.0.11"\nwatchdog_device = "/dev/watchdog"'),
            (GROUP, GROUP + 'requires = "watchdog"\nunsafe_reason = "no PDU yet"\n'),
        ],
        "groups.mail.requires",
        ("n2", "watchdog_device"),
    ),
    "floating address without prefix": (
        [("10.0.0.100/24", "10.0.0.100")],
        "groups.mail.resources.vip.parameters.address",
        ("'10.0.0.100'",),
    ),
    "floating address that is none": (
        [("10.0.0.100/24", "10.0.0.300/24")],
        "groups.mail.resources.vip.parameters.address",
        ("'10.0.0.300/24'",),
    ),
    "no floating address": ([(VIP + ", ", "")], "groups.mail.resources.vip.parameters.address", ()),
    "floating address of a node": (  # not wording: a label
        [("10.0.0.100/24", "10.0.0.12/24")],
        "groups.mail.resources.vip.parameters.address",
        ("10.0.0.12", "n2"),
    ),
    "floating address of the witness": (
        [("10.0.0.100/24", "10.0.0.13/24")],
        "groups.mail.resources.vip.parameters.address",
        ("10.0.0.13", "n3"),
    ),
    "floating address of a node, network check off": (  # not wording: a label
        [("10.0.0.100/24", "10.0.0.12/24"), ('interface = "eth0" }', 'interface = "eth0" }\nnetwork_check = "off"')],
        "groups.mail.resources.vip.parameters.address",
        ("10.0.0.12", "n2"),
    ),
    "second floating address of a node": (  # not wording: a label
        [("10.0.0.100/24", "10.0.0.100/24 10.0.0.11/24")],
        "groups.mail.resources.vip.parameters.address",
        ("10.0.0.11", "n1"),
    ),
    "floating address outside the nodes' network": (
        [("10.0.0.100/24", "10.0.9.100/24")],
        "groups.mail.resources.vip.parameters.address",
        ("10.0.9.100/24", "10.0.0.11", "n1"),
    ),
    "floating address with a prefix too long": (  # not wording: a label
        [("10.0.0.100/24", "10.0.0.100/28")],
        "groups.mail.resources.vip.parameters.address",
        ("10.0.0.100/28", "10.0.0.11"),
    ),
    "network as floating address": (
        [("10.0.0.100/24", "10.0.0.0/24")],
        "groups.mail.resources.vip.parameters.address",
        ("10.0.0.0/24",),
    ),
    "broadcast as floating address": (
        [("10.0.0.100/24", "10.0.0.255/24")],
        "groups.mail.resources.vip.parameters.address",
        (),
    ),
    "loopback as floating address": (
        [("10.0.0.100/24", "127.0.0.5/8")],
        "groups.mail.resources.vip.parameters.address",
        (),
    ),
    "odd network check": (
        [('interface = "eth0" }', 'interface = "eth0" }\nnetwork_check = "no"')],
        "groups.mail.resources.vip.network_check",
        (),
    ),
}


@pytest.mark.parametrize(("changes", "key", "data"), REFUSED.values(), ids=REFUSED.keys())
def test_refused(changes, key, data, expect_message):
    found = refused(changed(*changes))
    matching = [(place, why) for place, why in found if place.split(": ", 1)[-1] == key]
    assert matching and all(place.startswith("c.toml") for place, _ in matching), found
    assert len(set(matching)) == len(matching)
    expect_message([why for _, why in matching], *data)


SHARED = {
    "device": ("/dev/disk/by-id/other", "/dev/disk/by-id/lun", "groups.post.resources.disk.parameters.device"),
    "mount point": ("/srv/post", "/srv/mail/", "groups.post.resources.disk.parameters.directory"),
    "floating address": ("10.0.0.101", "10.0.0.100", "groups.post.resources.vip.parameters.address"),
}


@pytest.mark.parametrize(("old", "new", "key"), SHARED.values(), ids=SHARED.keys())
def test_two_groups_do_not_share(old, new, key, expect_message):
    found = refused(GOOD + SECOND.replace(old, new))
    assert len(found) == 1 and found[0][0].endswith(f": {key}")
    expect_message(found[0][1], "groups.mail.resources")


def test_all_problems_come_at_once_in_the_order_of_lines_with_their_lines():
    text = changed(
        ('"1s"', '"soon"'),
        ("10.0.0.12", "10.0.0.11"),
        ("witness", "wittness"),
        ('["storage"]', '["disk"]'),
        ('"20s"', "20"),
    )
    places = [place for place, _ in refused(text)]
    assert places == [
        "c.toml:3: cluster.detection",
        "c.toml:9: nodes.n2.address",
        "c.toml:12: nodes.n3.wittness",
        "c.toml:20: fencing.pdu.timeout",
        "c.toml:31: groups.mail.resources.dovecot.after",
    ]


def test_one_mistake_is_one_problem():
    """A bad address must not make its node unknown to the groups and devices that name it."""
    assert len(refused(changed(("10.0.0.12", "n2.example.org")))) == 1
    assert len(refused(changed(('"1s"', '"soon"')))) == 1
    assert len(refused(changed(('agent = "hamail:vip"\n', "")))) == 1


def test_secrets_are_not_repeated_in_messages():
    text = changed(("verbose = false", 'password = "s3cret-value"'))
    assert not any("s3cret-value" in place + why for place, why in refused(text))


def test_what_is_not_toml_has_its_line(expect_message):
    (problem,) = refused(changed(('name = "mail"', "name = mail")))
    assert problem[0] == "c.toml:2"
    expect_message(problem[1])


def test_a_key_given_twice_is_refused(expect_message):
    (problem,) = refused(changed(('name = "mail"', 'name = "mail"\nname = "post"')))
    expect_message(problem[1])


def test_files_that_cannot_be_read(tmp_path, expect_message):
    missing, binary, large = tmp_path / "missing.toml", tmp_path / "binary.toml", tmp_path / "large.toml"
    binary.write_bytes(b'[cluster]\nname = "\xff"\n')
    large.write_bytes(b"#" * (FILE_BYTES_MAX + 1))
    for path, data in (
        (missing, ("No such file or directory",)),
        (binary, ("2", "9", "0xFF", "'ÿ'", "UTF-8")),
        (large, (FILE_BYTES_MAX,)),
    ):
        with pytest.raises(ConfigError) as refusal:
            load_cluster(path)
        (problem,) = refusal.value.problems
        assert problem.place == str(path)
        expect_message(problem.reason, *data)


def test_the_sample_is_good_and_only_lacks_notifications():
    spec, source = load_cluster(ETC / "cluster.toml")
    assert source == (ETC / "cluster.toml").read_text()
    assert warnings(spec) == (f"{NO_CHANNEL_WARNING}; {ADD_CHANNEL_HINT}",)


def test_the_sample_s_suggestions_are_good_as_well():
    """Every commented key of the sample, taken out of its comment."""
    lines = []
    for line in (ETC / "cluster.toml").read_text().splitlines():
        bare = line.removeprefix("# ")
        if (
            line.startswith("# ")
            and ("= " in bare or bare.startswith("["))
            and not bare.startswith(("unsafe", "network"))
        ):
            lines.append(bare)
        else:
            lines.append(line)
    text = "\n".join(lines).replace("virtual = true ", "virtual = false ")
    assert "fencing.ipmi-n1" in text
    spec = parse_cluster(text, "sample")
    assert [[d.name for d in spec.paired_devices(way, "n1")] for way in spec.fence_devices_for("n1")] == [
        ["pdu", "pdu-b"],
        ["ipmi-n1"],
        ["host"],
    ]


WARNINGS = {
    "single": (changed(('["n1", "n2"]', '["n1"]')), ("mail", "n1")),
    "risk": (ACCEPTED["no fencing with a reason"], ("mail", "test bench")),
    "bare": (ACCEPTED["no fencing with a reason"], ("n1", "n2")),
    "witness": (changed(("witness = true\n", "")), ()),
    "level": (GOOD + FENCING.replace("pdu]", "two]"), ("n1",)),
    "local": (ACCEPTED["no shared storage with a lease"], ("shared_storage =",)),
    "empty": (GOOD[: GOOD.index(GROUP)], ()),
    "same service": (
        GOOD + SECOND + '[groups.post.resources.imap]\nagent = "hamail:dovecot"\n',
        ("imap", "post", "dovecot"),
    ),
}


@pytest.mark.parametrize(("text", "data"), WARNINGS.values(), ids=WARNINGS.keys())
def test_warnings(text, data, expect_message):
    expect_message(warnings(parse_cluster(text, "c.toml")), *data)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(st.data())
def test_no_text_makes_it_fail_otherwise(data):
    """A good text with one stretch replaced by anything: it is read, or refused with places and reasons."""
    at = data.draw(st.integers(0, len(GOOD)))
    end = data.draw(st.integers(at, min(len(GOOD), at + 30)))
    pieces = ["true", "1", "-1", '""', "{}", "[]", "[1]", "1979-05-27", "nan", '"x"', "\n[x]\n", "."]
    middle = data.draw(st.one_of(st.sampled_from(pieces), st.text(max_size=8)))
    try:
        parse_cluster(GOOD[:at] + middle + GOOD[end:], "c.toml")
    except ConfigError as error:
        assert error.problems and all(p.place.startswith("c.toml") and p.reason for p in error.problems)
