"""A far server that would not serve is named, a drill rehearses its takeover, and the main site leaves its name alone.

The tests build on each other. A far server with a problem is tested again sooner, so each problem begins before the
previous one ends.
"""

import json
from collections.abc import Iterator

import pytest

from tests.cluster.far_copy.far_copy_kit import REFUSED, USERS, Sites, command, two_sites
from tests.lab import cluster, names
from tests.lab.waiting import until
from tests.profiles.administrator import witness

FEW_USERS = USERS[:3]
ALIAS = "info@example.test"
TABLE = "/srv/mail/tables/virtual"
SETTINGS = f"postconf myhostname={names.NAME} 'virtual_mailbox_domains=$mydomain' virtual_alias_maps=hash:{TABLE}"
WRONG_KEY = f"sed -i.right 's/^secret.*/secret = d3Jvbmc=/' {names.CREDENTIALS}"


@pytest.fixture(scope="module")
def sites() -> Iterator[Sites]:
    with two_sites("r", "5s", delay_ms=0) as made:
        yield made


def drill(sites: Sites, code: int) -> dict:
    done = sites.active.run("hamailctl drill far-takeover --yes --json", check=False, timeout_s=600)
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)


def assert_only_a_copy(sites: Sites) -> None:
    assert not sites.is_open(25) and not sites.is_open(143)
    assert sites.names.addresses() == {sites.lab.addresses.v4(sites.active.name)}


def assert_name_is_left_alone(sites: Sites) -> None:
    """The monitor of the names notes the time of a problem after it has decided what to do about it."""
    # Just after its boot, the witness has not yet applied its log, and knows no group.
    until(lambda: [group.phase for group in witness(sites.lab).status().groups] == ["active"], "mail is active")
    noted = """grep -rqsE '"troubled_s": ?[1-9]' /run/hamail-agents"""
    until(lambda: sites.active.run(noted, check=False).returncode == 0, "the agent notes the name")
    until(lambda: {"far-copy-active", "address-elsewhere"} <= sites.alerts(), "status names both")
    assert sites.names.addresses() == {sites.far_address}


def test_a_domain_that_derives_from_the_host_name_is_named_and_no_takeover_begins(sites: Sites) -> None:
    sites.active.run(f"mkdir /srv/mail/tables; echo {ALIAS} {USERS[0]} >{TABLE}; postmap {TABLE}")
    for name in cluster.MAIL_NODES:
        sites.lab.nodes[name].run(SETTINGS)
    sites.active.run("systemctl reload postfix@- || postfix reload")
    sites.far.run("postconf myhostname=vps.provider.test")
    for user in FEW_USERS:
        sites.send(sites.main_address, user)
    until(lambda: not sites.active.run("postqueue -j").stdout, "the queue is empty")
    command(sites.active, f"far add {sites.far_address} --yes")
    until(lambda: "far-copy-unfit" in sites.alerts(), "status names it")
    assert "mydomain=example.test" in sites.facts().unfit
    command(sites.active, "status --strict", 1)
    assert '"copies-far"' in sites.active.run("hamailctl doctor --json", check=False).stdout
    command(sites.far, "far takeover --yes", REFUSED)
    assert_only_a_copy(sites)


def test_a_wrong_dns_key_is_named_and_fails_a_drill(sites: Sites) -> None:
    for name in cluster.MAIL_NODES:
        sites.lab.nodes[name].run("postconf mydomain=example.test; sync")
    far_settings = sites.far.root / "etc/postfix/main.cf"
    until(lambda: "mydomain = example.test" in far_settings.read_text(), "the domain is copied")
    sites.far.run(WRONG_KEY)  # It stays until the next copy of the settings, which is five minutes away.
    until(lambda: "DNS" in sites.facts().unfit and "mydomain" not in sites.facts().unfit, "status names the key")
    command(sites.active, "status --strict", 1)
    sites.until_copied()
    report = drill(sites, 1)
    assert "DNS" in str(report["problems"]) and report["delivered"]
    sites.far.run(f"mv {names.CREDENTIALS}.right {names.CREDENTIALS}")
    until(lambda: "far-copy-unfit" not in sites.alerts(), "the alert has ended")
    until(lambda: sites.facts().tested_ms and not sites.facts().unfit, "the test has passed")


def test_a_drill_uses_the_table_on_the_storage_and_splits_no_mail(sites: Sites) -> None:
    with sites.sending(FEW_USERS, 3, sites.main_address, sites.far_address):
        report = drill(sites, 0)
    print(f"the rehearsal took {report['took_ms']} ms")
    assert report["accepted"] == report["addresses"] == len(FEW_USERS) + 1
    until(lambda: witness(sites.lab).status().last_drill.verdict == "passed", "the drill is recorded")
    assert_only_a_copy(sites)
    sites.until_copied()
    assert sites.on_far_disk({}) == sites.acknowledged.keys() == sites.read_all(sites.main_address, FEW_USERS).keys()


def test_the_main_site_leaves_a_name_alone_that_was_changed_by_hand(sites: Sites) -> None:
    lab = sites.lab
    lab.partition("n4", ["ns1"])
    command(sites.far, "far takeover --yes", 1)
    assert sites.read_all(sites.far_address, FEW_USERS).keys() == sites.acknowledged.keys()
    subject = sites.send(sites.far_address, ALIAS)
    until(lambda: subject in sites.read(sites.far_address, USERS[0]), "the alias works there")
    until(lambda: "far-copy-active" in sites.alerts(), "the main site knows of the takeover")
    sites.names.add(names.NAME, "A", sites.far_address)
    assert_name_is_left_alone(sites)

    first = sites.active.name
    lab.cut(first)
    until(lambda: sites.active.name != first, "the pair has failed over")
    assert_name_is_left_alone(sites)

    for name in (name for name in cluster.NODES if lab.nodes[name].powered):
        lab.cut(name)
    lab.all_on()
    until(lambda: lab.status("n3"), "the witness answers")
    assert_name_is_left_alone(sites)


def test_the_far_server_keeps_trying_the_primary(sites: Sites) -> None:
    assert "far" not in sites.names.guard()
    sites.lab.heal()
    until(lambda: sites.names.guard().get("far") == sites.far_address, "the far server holds the name")
    report = json.loads(sites.far.run("hamailctl far takeover --yes --json", timeout_s=300).stdout)
    assert report["delivered_to"] in FEW_USERS and not report["name_servers_behind"]
    assert sites.on_far_disk({}) == sites.acknowledged.keys()
