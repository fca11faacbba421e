"""What the tests in `test_far_journey` share with other tests."""

import imaplib
import json

from tests.cluster.far_copy.far_copy_kit import USERS, Sites
from tests.lab.clients import ok
from tests.lab.instruments import netns
from tests.lab.kernel import in_netns
from tests.lab.node import Node
from tests.lab.waiting import until
from tests.profiles.administrator import witness

FEW_USERS = USERS[:3]


def far_facts(sites: Sites) -> dict:
    return json.loads(sites.far.run("hamailctl copies --json").stdout)["far"]["mail"]


def send_to_all(sites: Sites, host: str | Node) -> None:
    for user in FEW_USERS:
        sites.send(host, user)


def assert_all_mail(sites: Sites, host: str) -> None:
    def difference() -> set[str]:
        return sites.read_all(host, FEW_USERS).keys() ^ sites.acknowledged.keys()

    until(lambda: not difference(), lambda: f"all mail is on {host}, but these differ: {difference()}")
    assert set(sites.read_all(host, FEW_USERS).values()) == {1}


def assert_taken_over(sites: Sites, *, closes_ports: bool = True) -> None:
    """The main site is still running, and must leave the name alone. That of hamail 0.5.0 keeps its ports open."""
    until(lambda: sites.names.addresses() == {sites.far_address}, "the name has moved")
    until(lambda: not far_facts(sites)["takeover_unfinished"], "the takeover is finished")
    send_to_all(sites, sites.far_address)
    assert_all_mail(sites, sites.far_address)
    until(lambda: "far-copy-active" in sites.alerts(), "the main site knows of the takeover")
    until(lambda: sites.main_site_answers() != closes_ports, "its ports are as expected")
    send_to_all(sites, sites.active if closes_ports else sites.main_address)


def assert_merged(sites: Sites, *, has_history: bool = True) -> None:
    """The far server of hamail 0.5.0 has no history."""
    until(lambda: not far_facts(sites)["taken_over"], "the merge has ended")
    assert sites.names.addresses() == {sites.lab.addresses.v4(sites.active.name)}
    assert not sites.is_open(25) and not sites.is_open(143)
    assert_all_mail(sites, sites.main_address)
    sites.until_copied()
    assert not has_history or sites.in_far_history() >= sites.acknowledged.keys()
    until(lambda: sites.on_far_disk({}) == sites.acknowledged.keys(), "the far inboxes follow the history")
    until(lambda: not witness(sites.lab).status().unfinished, "no work is unfinished")


def delete_as_client(sites: Sites, host: str, user: str, subject: str) -> None:
    with in_netns(netns(sites.lab, "client")):
        imap = imaplib.IMAP4(host, timeout=60)
    with imap:
        imap.login(user, "any")
        ok(imap.select("INBOX"))
        uid = next(uid for (owner, uid), known in reversed(sites.known.items()) if (owner, known) == (user, subject))
        ok(imap.uid("STORE", str(uid), "+FLAGS", "\\Deleted"))
        ok(imap.expunge())
