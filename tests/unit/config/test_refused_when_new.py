"""Mistakes that earlier releases accepted. A new configuration is refused, and a running cluster still starts."""

import pytest

from hamail.config.cluster import load_cluster, parse_cluster
from hamail.config.lint import warnings
from hamail.config.problem import ConfigError
from tests import ROOT
from tests.screens import mentions

SAMPLE = (ROOT / "etc/providers/hetzner-cloud.toml").read_text()
DEVICE = """
[fencing.strip]
agent = "fence_apc_snmp"
targets = {{ n1 = "1", n2 = "2" }}
parameters = {{ {} = "canary" }}
"""
MAIL = '\n[notify.mail.admins]\nrelay = "smtp.example.net"\nfrom = "{}"\nto = ["{}"]\n'
GROUP = """
[groups.{0}]
nodes = ["n1", "n2"]
shared_storage = false
requires = "lease"
[groups.{0}.resources.vip]
agent = "hamail:vip"
[groups.{0}.resources.vip.parameters]
address = "{1}"
interface = "eth0"
provider = "hetzner-cloud"
servers = "n1=4711 n2=4712"
credentials_file = "/etc/hamail/secrets/cloud"
"""
CASES = {
    **{key: (DEVICE.format(key), key) for key in ("community", "hexadecimal_kg", "apikey", "api_key")},
    "final dot": (MAIL.format("hamail@example.org.", "anna@example.net"), "from"),
    "doubled dot": (MAIL.format("ha..mail@example.org", "anna@example.net"), "from"),
    "recipient": (MAIL.format("hamail@example.org", "anna.@example.net"), "to"),
    "block": (GROUP.format("a", "2001:db8:1::1/128") + GROUP.format("b", "2001:db8:1::2/128"), "address"),
}


@pytest.mark.parametrize("case", CASES)
def test_it_is_refused_only_when_it_is_new(case, tmp_path):
    more, key = CASES[case]
    with pytest.raises(ConfigError) as raised:
        parse_cluster(SAMPLE + more, "new.toml")
    (problem,) = raised.value.problems
    assert f".{key}" in str(problem) and "canary" not in str(problem)

    (tmp_path / "cluster.toml").write_text(SAMPLE + more)
    doubts = []
    load_cluster(tmp_path / "cluster.toml", doubts)
    assert [doubt.reason for doubt in doubts] == [problem.reason]


def test_separate_blocks_and_the_names_of_files_are_accepted():
    more = (
        GROUP.format("a", "2001:db8:1::1/128") + GROUP.format("b", "2001:db8:2::1/128") + DEVICE.format("apikey_file")
    )
    assert set(parse_cluster(SAMPLE + more, "new.toml").groups) == {"a", "b", "mail"}


def test_the_key_of_a_foreign_agent_gets_a_warning():
    more = '\n[groups.mail.resources.dns]\nagent = "heartbeat:dns"\nstateless = true\n'
    more += 'parameters = { api_key = "canary" }\n'
    (warning,) = set(warnings(parse_cluster(SAMPLE + more, "f"))) - set(warnings(parse_cluster(SAMPLE, "f")))
    assert mentions(warning, "api_key", "dns") and "canary" not in warning
