"""What the log accepts as a change of the nodes, and what it forgets with a machine."""

import pytest
from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.model.cluster_spec import Replication
from hamail.core.model.state import TimedSetting
from hamail.core.orders.config_effects import node_change_hints
from hamail.core.state.authorization import proposal_refusal
from hamail.core.wording import render_reason
from simulator.spec import replicated, with_nodes
from tests.unit.core.roster_kit import ALL, change, refused, run, running


def test_an_order_changes_the_node_that_it_names_and_no_other() -> None:
    state = running("n1", "n2", "n3")
    assert refused(state, change(state, "add", "n4", spec=ALL)) == "refused.other_nodes_too"
    assert refused(state, change(state, "add", "n2")) == "refused.node_exists"
    assert refused(state, change(state, "remove", "n3")) == "refused.too_few_nodes"
    assert refused(state, change(state, "add", "n4", expected_revision=0)) == "refused.other_revision"
    for setting, code in (("witness", "refused.role_changes"), ("virtual", "refused.more_than_addresses")):
        nodes = {**state.spec.nodes, "n2": replace(state.spec.nodes["n2"], **{setting: True})}
        assert refused(state, change(state, "renumber", "n2", spec=replace(state.spec, nodes=nodes))) == code


def test_an_open_replacement_among_three_names_its_way_out() -> None:
    state = running("n1", "n2", "n3")
    state = run(state, change(state, "replace", "n3"))
    for order in (change(state, "add", "n5"), change(state, "remove", "n3")):
        assert refused(state, order) == "refused.replacement_open"
    assert run(state, change(state, "replace", "n3")).spec.joining == ("n3",)


def test_a_node_is_not_forgotten_while_a_person_may_run_its_group() -> None:
    state = running(*ALL.nodes)
    state = replace(state, groups={"mail": replace(state.group("mail"), maintenance=TimedSetting(since=1, since_ms=0))})
    assert refused(state, change(state, "remove", "n2")) == "refused.in_maintenance_here"
    assert "n5" not in run(state, change(state, "remove", "n5")).spec.nodes


def test_a_configuration_that_is_applied_meanwhile_gives_no_vote() -> None:
    state = running("n1", "n2", "n3")
    state = run(state, change(state, "add", "n4"))
    state = run(state, c.ApplyConfig(at_ms=0, spec=state.spec.with_non_voters(()), source="", expected_revision=2))
    assert state.spec.joining == ("n4",) and state.spec.majority() == 2


def test_a_vote_that_was_meant_for_the_machine_before_is_refused() -> None:
    state = running("n1", "n2", "n3")
    state = run(state, change(state, "add", "n4"))
    late = c.GiveVote(at_ms=0, node="n4", since=state.applied)
    assert refused(run(state, change(state, "replace", "n4")), late) == "refused.not_joining"


def test_the_owner_confirms_each_change_before_the_next(expect_message) -> None:
    state = running(*ALL.nodes)
    state = run(state, change(state, "remove", "n5"))
    first = c.AckVoters(at_ms=0, node="n1", since=state.applied)
    assert refused(state, change(state, "remove", "n3")) == "refused.voters_unsettled"
    state = run(state, first, change(state, "remove", "n3"))
    assert refused(state, first) == "refused.other_voters"
    expect_message(proposal_refusal(state, "n3", c.Barrier(at_ms=0, node="n3")), "n3")


def test_releases_from_before_a_change_prove_nothing() -> None:
    state = running(*ALL.nodes)
    epoch, voters = state.group("mail").epoch, ("n2", "n3", "n4")
    state = run(state, change(state, "remove", "n5"))
    state = run(state, c.OwnerLost(at_ms=0, group="mail", node="n1", epoch=epoch, silent_ms=1, voters=voters))
    grant = c.Grant(at_ms=0, group="mail", node="n2", expected_epoch=epoch, evidence=Evidence.EXPIRED, voters=voters)
    assert refused(state, grant) == "refused.other_voters"
    now = replace(grant, voters_since=state.roster.since)
    assert refused(state, replace(now, voters=("n2", "n3", "n5"))) == "refused.too_few_expired"
    assert run(state, now).group("mail").owner == "n2"


def test_a_new_machine_inherits_nothing_and_its_copy_is_not_current() -> None:
    state = running("n1", "n2", "n3", spec=replicated(ALL, "disk", Replication()))
    g = state.group("mail")
    ((resource, copies),) = g.copies.items()
    current = c.MarkCopyCurrent(
        at_ms=0, group="mail", node="n1", epoch=g.epoch, resource=resource, copy="n2", mark=copies["n2"].mark
    )
    state = run(state, current, c.SetBan(at_ms=0, group="mail", node="n2", until_ms=10**9))
    assert state.group("mail").copies[resource]["n2"].current
    state = run(state, change(state, "replace", "n2"))
    assert not state.group("mail").copies[resource]["n2"].current and not state.group("mail").bans
    assert "n2" not in state.nodes and state.roster.retired == {"n2": 9} and state.spec.voters() == ("n1", "n3")
    assert refused(state, current) == "refused.stale_copy_report"


def test_the_only_current_copy_is_not_given_up() -> None:
    state = running("n1", "n2", "n3", spec=replicated(ALL, "disk", Replication()))
    state = run(state, c.GroupReleased(at_ms=0, group="mail", node="n1", epoch=state.group("mail").epoch))
    assert refused(state, change(state, "replace", "n1")) == "refused.only_current_copy"


@pytest.mark.parametrize(
    ("before", "code"),
    [
        (c.SetMaintenance(at_ms=0, on=True), "refused.nodes_in_maintenance"),
        (c.ScheduleSwitchover(at_ms=0, group="mail", target="n2", due_ms=10**6), "refused.node_scheduled"),
    ],
)
def test_a_node_stays_while_something_is_expected_of_it(before: c.AnyCommand, code: str) -> None:
    state = run(running(*ALL.nodes), before)
    assert refused(state, change(state, "remove", "n2")) == code


def test_a_configuration_with_other_nodes_names_the_commands() -> None:
    old, new = with_nodes(ALL, ALL, {"n1", "n2", "n3"}), with_nodes(ALL, ALL, {"n1", "n2", "n5"})
    new = replace(new, nodes={**new.nodes, "n2": replace(new.nodes["n2"], port=1)})
    said = "\n".join(map(render_reason, node_change_hints(old, new)))
    for command in ("renumber n2", "remove n3", "add n5 --address 192.0.2.5 --witness"):
        assert f"hamailctl node {command}" in said
    assert not node_change_hints(old, old)
