"""The lab's switch alone, with empty network namespaces as its hosts."""

import json
import os

import pytest

from tests.lab import switch as wiring
from tests.lab.switch import Addresses, Switch, run

pytestmark = [pytest.mark.privileged, pytest.mark.needs("nft")]
HOSTS = ("n1", "n2", "n3")


@pytest.fixture
def switch():
    switch = Switch(f"hamail-switch{os.getpid()}", Addresses(254))
    try:
        switch.up()
        for host in HOSTS:
            switch.attach(host)
        yield switch
    finally:
        switch.down()


def plugged_ports(switch):
    listing = run("ip", "-n", switch.namespace, "-json", "link", "show", "type", "veth").stdout
    return {port["ifname"] for port in json.loads(listing) if "UP" in port["flags"]}


def test_all_ports_are_healed_although_a_host_is_reset_meanwhile(switch, monkeypatch):
    """A watchdog can reset its node at any moment, and the node then gets a new port."""

    def remove_a_port_after_the_listing(*command, **options):
        result = run(*command, **options)
        if "show" in command:
            switch.detach("n1")
        return result

    for host in HOSTS:
        switch.unplug(host)
    assert not plugged_ports(switch)

    monkeypatch.setattr(wiring, "run", remove_a_port_after_the_listing)
    switch.heal()
    assert plugged_ports(switch) == {"p-n2", "p-n3"}

    switch.attach("n1")
    assert plugged_ports(switch) == {"p-n1", "p-n2", "p-n3"}
