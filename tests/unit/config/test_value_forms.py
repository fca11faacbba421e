"""Lists and durations can be written in several ways, and a wrong value is found without a cluster."""

import json
import re
import shutil

import pytest

from hamail.config.cluster import parse_cluster
from hamail.config.lint import check_own_agents, warnings
from hamail.config.node_settings import load_node
from hamail.config.toml_editor import TomlEditor
from hamail.config.value_forms import MILLISECONDS, SECONDS, forms_of
from hamail.ocf import commands
from hamail.services.backup.settings import read_policy
from tests.unit.config.samples import GOOD, changed, refused
from tools.reference import agents

PUBLIC = changed(
    ("[nodes.n1]", '[nodes.n1]\npublic_address = "192.0.2.1"'),
    ("[nodes.n2]", '[nodes.n2]\npublic_address = "192.0.2.2"'),
)
CHANNEL = GOOD + '[notify.mail.ops]\nrelay = "relay.example.net"\nfrom = "ha@example.org"\n'
REQUIRED = {
    "dns": 'credentials_file = "/etc/hamail/secrets/dns"',
    "far": 'server = "far"',
    "filesystem": 'directory = "/srv/more"',
    "job": 'unit = "purge"',
}
needs_systemd = pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")


def resource(agent, *lines):
    table = "groups.mail.resources.it"
    head = f'[{table}]\nagent = "hamail:{agent}"\n[{table}.parameters]'
    return "\n".join((PUBLIC, head, REQUIRED.get(agent, ""), *lines))


def in_group(line):
    return changed(("[groups.mail]", f"[groups.mail]\n{line}"))


def parameters(text):
    return next(one for one in parse_cluster(text, "c").groups["mail"].resources if one.name == "it").parameters


def wrong_keys(text):
    """The text must still load, because a release may have accepted it."""
    return [problem.place.rpartition(".")[2] for problem in check_own_agents(parse_cluster(text, "c"), text, "c")]


# Each row has a configuration, and a new and a released way to write its VALUE.
SPELLINGS = [
    (resource("backup", "also = VALUE"), ["/a", "/b"], "/a /b"),
    (resource("backup", "also = VALUE"), "/a, /b", "/a /b"),
    (resource("backup", "every = VALUE"), "daily", "1d"),
    (resource("job", "every = VALUE"), "Weekly", "7d"),
    (resource("dns", "name = VALUE"), ["a.example", "b.example"], "a.example b.example"),
    (resource("dns", 'name = "a.example"', "name_servers = VALUE"), ["192.0.2.53"], "192.0.2.53"),
    (resource("dns", 'name = "a.example"', "ttl_s = VALUE"), "1m", 60),
    (resource("far", "public_address = VALUE"), "192.0.2.9, 2001:db8::9", "192.0.2.9 2001:db8::9"),
    (resource("filesystem", 'device = "/dev/vg/lv"', "options = VALUE"), ["noatime", "acl"], "noatime,acl"),
    (resource("vip", "address = VALUE"), ["10.0.0.9/24", "fd00::9/64"], "10.0.0.9/24 fd00::9/64"),
    (resource("vip", 'address = "10.0.0.9/24"', "conflict_wait_ms = VALUE"), "0.5 sec", 500),
    (PUBLIC.replace('"192.0.2.1"', "VALUE"), ["192.0.2.1", "2001:db8::1"], "192.0.2.1 2001:db8::1"),
    (changed(('["n1", "n2"]', "VALUE")), "n2, n1", ["n2", "n1"]),
    (changed(('["storage"]', "VALUE")), "storage", ["storage"]),
    (changed(("verbose = false", "devices = VALUE")), ["/dev/a", "/dev/b"], "/dev/a,/dev/b"),
    (in_group("failovers = VALUE"), ["1 in 15m", "3 in 1d"], "1 in 15m, 3 in 1d"),
    (in_group("failback = VALUE"), ["1:00-2:00 UTC", "Sun 4:00-6:00 UTC"], "1:00-2:00 UTC; Sun 4:00-6:00 UTC"),
    (CHANNEL + "to = VALUE", "anna@example.org", ["anna@example.org"]),
    (GOOD + "[gateway]\nping = VALUE", "10.0.0.1 10.0.0.2", ["10.0.0.1", "10.0.0.2"]),
    (GOOD + "[notify]\nrepeat = VALUE", "daily", "24h"),
]


@pytest.mark.parametrize(("text", "new", "released"), SPELLINGS, ids=[str(row[1]) for row in SPELLINGS])
def test_both_spellings_mean_the_same(text, new, released):
    new_text = text.replace("VALUE", json.dumps(new))
    released_text = text.replace("VALUE", json.dumps(released))
    assert parse_cluster(new_text, "c") == parse_cluster(released_text, "c")
    assert not wrong_keys(new_text)


@pytest.mark.parametrize(
    ("value", "paths"),
    [
        ("/a,/b , /c,", ["/a", "/b", "/c"]),
        ("/ldap/dc=example,dc=org", ["/ldap/dc=example,dc=org"]),
        ("'/a, b','/c,'", ["/a, b", "/c,"]),
        (["/a b", "/it's", "/c,", "/Entwürfe"], ["/a b", "/it's", "/c,", "/Entwürfe"]),
        ([], []),
    ],
)
def test_a_backup_gets_the_paths_that_were_meant(value, paths):
    assert read_policy(parameters(resource("backup", f"also = {json.dumps(value)}"))).also == paths


@pytest.mark.parametrize(
    ("agent", "key", "value"),
    [
        ("backup", "also", '/a  "/b, c" '),
        ("backup", "every", "60 min"),
        ("dns", "name", "a.example, b.example"),
        ("vip", "address", "10.0.0.9/24  fd00::9/64"),
        ("drain", "wait_s", "05"),
    ],
)
def test_a_value_that_worked_is_not_rewritten_because_that_would_restart_its_resource(agent, key, value):
    assert parameters(resource(agent, f"{key} = {json.dumps(value)}"))[key] == value


def test_every_parameter_that_counts_time_takes_a_duration():
    units = {"seconds": SECONDS, "milliseconds": MILLISECONDS}
    for agent in agents():
        described = {one.name: re.search(r"in (\w*seconds)", one.short) for one in agent.parameters}
        expected = {name: units[found[1]] for name, found in described.items() if found}
        assert {name: form for name, form in forms_of(f"hamail:{agent.name}").items() if form.unit} == expected


@pytest.mark.parametrize(
    ("agent", "lines"),
    [
        ("job", 'at = "03:30 Europe/Atlantis"'),
        pytest.param("job", 'at = "Sonntag 03:30"', marks=needs_systemd),
        pytest.param("job", 'at = "2020-01-01"', marks=needs_systemd),
        pytest.param("backup", 'at = "2099-01-01"', marks=needs_systemd),
        ("job", 'every = "1 fortnight"'),
        ("backup", 'every = "monthly"'),
        ("backup", "every = 60"),
        ("backup", 'also = ["/a", "b"]'),
        ("drain", 'wait_s = "1500ms"'),
        ("dovecot", 'probe_address = "probe@example.org"'),
        ("filesystem", 'device = "/dev/sdb1"'),
        ("vip", 'interface = "eth0 eth1"\naddress = "10.0.0.9/24"'),
    ],
)
def test_a_wrong_value_is_found_without_a_cluster(agent, lines):
    assert wrong_keys(resource(agent, lines)) == [lines.split()[0]]


@pytest.mark.parametrize("has_systemd", [pytest.param(True, marks=needs_systemd), False])
@pytest.mark.parametrize("agent", ["job", "backup"])
def test_the_usual_mistakes_in_a_time_are_found_on_any_machine(agent, has_systemd, monkeypatch, tmp_path):
    if not has_systemd:
        monkeypatch.setattr(commands, "SYSTEM_PATH", str(tmp_path))
    for at in ("25:00", "3.30", "30 3 * * *", "Sun 03:60", "3pm"):
        assert wrong_keys(resource(agent, f'at = "{at}"')) == ["at"], at
    for at in ("3:30", "monthly", "Mon..Fri *-*-* 23:59:30 UTC", "*:0/15"):
        assert not wrong_keys(resource(agent, f'at = "{at}"')), at


@pytest.mark.parametrize(
    "lines", ['also = ["/a", 1]', 'also = [""]', 'also = ["/a\\n"]', 'every = ["1h"]', 'at = "3:30"\nevery = "1h"']
)
def test_a_malformed_list_and_a_second_schedule_are_refused(lines):
    ((place, _),) = refused(resource("backup", lines))
    assert ".it.parameters" in place


@pytest.mark.parametrize("value", ["", " ", ","])
def test_a_string_without_a_name_does_not_let_every_node_fence(value):
    ((place, _),) = refused(changed(("level = 1", f'executors = "{value}"')))
    assert place.endswith(".executors")


@pytest.mark.parametrize(("value", "is_doubtful"), [("300", True), ("0", False), ("5m", False), ("1,5h", False)])
def test_an_rpo_without_a_unit_gets_a_warning(value, is_doubtful):
    spec = parse_cluster(f'{GOOD}[objectives]\nrpo = "{value}"', "c")
    assert any("objectives.rpo" in warning for warning in warnings(spec)) == is_doubtful


def test_a_list_that_is_written_as_a_string_can_be_edited():
    editor = TomlEditor('nodes = "n1, n2" # kept\nit = { after = "db" }\n')
    editor.append(("nodes",), "n4")
    editor.delete(("it", "after", "db"))
    assert editor.text() == 'nodes = ["n1", "n2", "n4"] # kept\nit = { after = [] }\n'


def test_the_lists_of_a_node_take_a_string_too(tmp_path):
    file = tmp_path / "node.toml"
    file.write_text('node = "n1"\n[allow]\nunits = "purge*"\n[doctor]\ndomains = "a.example, b.example"\n')
    node = load_node(file)
    assert (node.allow.units[-1], node.doctor.domains) == ("purge*", ("a.example", "b.example"))
