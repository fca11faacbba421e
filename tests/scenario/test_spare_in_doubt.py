"""What still serves somebody does not move to a spare node that is known to be worse."""

import pytest
from msgspec.structs import replace

from simulator.scenario import setting_up
from simulator.scenario.script import Script
from simulator.spec import cluster


def play(story, *lines):
    for line in lines:
        story.perform(line)
    return story


def with_two_addresses(*given, **named):
    spec = cluster(*given, **named)
    group = spec.groups["mail"]
    second = replace(next(r for r in group.resources if r.name == "address"), name="address6")
    return replace(spec, groups={"mail": replace(group, resources=(*group.resources, second))})


@pytest.mark.slow
def test_one_address_of_two_fails(monkeypatch):
    monkeypatch.setattr(setting_up, "cluster", with_two_addresses)
    story = play(Script(), "cluster nodes=n1,n2", "start", "run until mail active on n1")
    play(story, "test of n2 says postfix: typo", "wait 61s")
    play(story, "address6 cannot start on n1", "address6 of mail dies on n1", "wait 10s")
    assert story.world.state.group("mail").owner == "n1"


@pytest.mark.slow
def test_a_harmless_fault_does_not_hide_a_full_disk():
    story = play(Script(), "cluster nodes=n1,n2 uncritical=dovecot", "start", "run until mail active on n1")
    story.world.machines["n2"].spare_faults |= {"": "/var is full", "dovecot": "typo"}
    play(story, "wait 61s", "postfix cannot start on n1", "postfix of mail dies on n1", "wait 10s")
    assert story.world.state.group("mail").owner == "n1"
