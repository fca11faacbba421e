"""What wants attention: which alerts are pending, since when, and that nothing else is said twice."""

import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from structlog.testing import capture_logs

from hamail.core.model.alerts import Alert
from hamail.core.model.base import DAY_MS
from hamail.core.model.state import FenceRecord, Maintenance, NodeShutdown, Phase, RefutedFence, Severity, TimedSetting
from hamail.monitoring.alerts.kinds import KINDS, REFUTED_FENCE_ADVICE, make_alert
from hamail.monitoring.alerts.missing_spares import FORGOTTEN_MS
from hamail.monitoring.alerts.nodes import CERTIFICATE_WARNING_MS
from hamail.monitoring.alerts.pending import pending_alerts
from hamail.monitoring.alerts.tracker import AlertTracker
from tests.screens import mentions
from tests.unit.cli.status_samples import status
from tests.unit.monitoring.alert_samples import FAILED, LONG, NOBODY, NOW, SAMPLES, SHORT, SILENT, budget, copy, policy


def told(found: tuple[Alert, ...]) -> list[tuple[str, str]]:
    return [(a.name, a.subject) for a in found]


def test_a_healthy_cluster_has_none():
    assert pending_alerts(status()) == ()


@pytest.mark.parametrize(("seen", "name", "subject", "named"), SAMPLES)
def test_each_is_told_alone_with_what_to_do_next(seen, name, subject, named):
    found = pending_alerts(status(**seen))
    assert told(found) == [(name, subject)]
    assert mentions(found[0].text, *named) and found[0].severity is KINDS[name].severity
    assert found[0].next_step and "{" not in found[0].next_step


@pytest.mark.parametrize(
    "seen",
    [
        {"nodes": {"n2": {"certificate_expires_ms": NOW + CERTIFICATE_WARNING_MS}}},
        {"nodes": {"n2": {**SILENT, "restarting": True}}},  # it has said so
        {"nodes": {"n2": {"standby": True}}},
        {"nodes": {"n3": {"watchdog": "none"}}},
        {"nodes": {"n2": {"fence_devices": {"pdu": "not checked yet"}, "unchecked_devices": ("pdu",)}}},
        {"group": {"policy": policy(bans={"n2": LONG})}},
        {"group": {"policy": policy(used_up="mail never moves", failovers=(budget(0, 0),))}},  # as it is configured
        {"group": {"policy": policy(maintenance=SHORT)}},
        {"nodes": {"n2": {"maintenance": SHORT}}},
        {"maintenance": Maintenance(on=True, since_ms=SHORT.since_ms)},
        {"group": {"unsafe_reason": "a test"}},
        {"group": {"resources": {"vip": "up", "postfix": "starting"}}},
    ],
)
def test_what_was_ordered_or_passes_by_itself_is_none(seen):
    assert pending_alerts(status(**seen)) == ()


def test_what_is_down_in_maintenance_names_the_scope_that_ends_it():
    def step(**seen) -> str:
        return next(a.next_step for a in pending_alerts(status(**seen)) if a.name == "service-down")

    down = {"resources": {"postfix": "down"}}
    held = {**down, "policy": policy(hands_off="why")}
    assert step(group={**down, "policy": policy(hands_off="why", maintenance=SHORT)}).endswith("off --group mail")
    assert step(group=held, nodes={"n1": {"maintenance": SHORT}}).endswith("off --node n1")
    assert step(group=held, maintenance=Maintenance(on=True, since_ms=SHORT.since_ms)).endswith("maintenance off")


def test_an_old_copy_behind_a_broken_link_is_reported():
    found = pending_alerts(status(group=copy("old"), nodes={"n2": SILENT}, broken_links=(("n1", "n2"),)))
    assert {a.name for a in found} == {"link-broken", "copy-old"}


def test_the_resources_of_an_owner_that_is_not_heard_are_not_known():
    found = pending_alerts(status(node="n2", nodes={"n1": SILENT}, group={"resources": FAILED}))
    assert "service-failed" not in {a.name for a in found}


def test_without_a_majority_a_node_tells_of_itself_only():
    lost = {"n2": SILENT, "n3": SILENT}
    (only,) = pending_alerts(status(nodes=lost, group={"phase": Phase.FENCING}, quorum=False))
    assert (only.name, only.subject) == ("no-majority", "n1")
    (worse,) = pending_alerts(status(nodes=lost, quorum=False, fault="its disk is full"))
    assert worse.name == "fail-stop", "why it is silent, not what follows from it"


def test_a_machine_that_has_not_joined_yet_counts_in_no_majority():
    seen = status(nodes={"n3": SILENT})
    new = replace(seen.nodes[1], name="n4", joining=True, **SILENT)
    found = pending_alerts(replace(seen, nodes=(*seen.nodes, new)))
    assert told(found) == [("witness-lost", "n3"), ("node-not-ready", "n4")]
    assert found[1].next_step.endswith("hamailctl token create --node n4")


def test_while_a_leader_is_elected_the_rest_is_still_told():
    found = pending_alerts(status(nodes={"n2": SILENT}, quorum=False, coordinator=None))
    assert told(found) == [("no-coordinator", "n1"), ("node-not-heard", "n2")]


def test_no_spare_for_two_reasons_has_the_first_step_only():
    nodes = {"n2": SILENT, "n3": {"witness": False, "standby": True, "standby_term": LONG}}
    candidates = (*NOBODY, replace(NOBODY[1], node="n3"))
    (found,) = pending_alerts(status(nodes, {"candidates": candidates, "nodes": ("n1", "n2", "n3")}))
    assert mentions(found.why, "n2", "n3") and found.next_step == KINDS["node-not-heard"].step.format(subject="n2")


def test_the_worst_comes_first():
    found = pending_alerts(status(nodes={"n2": {**SILENT, "fence_failure": "x"}}, group={"candidates": NOBODY}))
    assert told(found) == [("fence-failed", "n2"), ("no-standby", "mail")]
    ranks = [kind.severity for kind in KINDS.values()]
    assert ranks == sorted(ranks, key=[Severity.CRITICAL, Severity.WARNING].index)


def test_one_cause_is_one_alert(screen):
    """What ails a node is told with the group that suffers from it, and its next step goes along."""
    (lost,) = pending_alerts(status(nodes={"n2": SILENT}, group={"candidates": NOBODY}))
    assert lost.name == "no-standby" and mentions(lost.text, "n2", "2.5 s")
    assert lost.next_step == KINDS["node-not-heard"].step.format(subject="n2")
    broken = {"fence_devices": {"pdu": "no answer"}}
    failing = {"n1": {**SILENT, **broken, "fence_failure": "pdu: no answer"}, "n2": broken}
    (down,) = pending_alerts(status(node="n2", nodes=failing, group={"phase": Phase.FENCING}))
    assert down.name == "group-not-active" and mentions(down.text, "n1", "pdu: no answer")
    assert "hamailctl fence confirm n1" in down.next_step
    screen(lost.text, down.text, down.next_step)
    other = {**failing, "n2": {"fence_devices": {"pdu": "no answer", "ipmi": "login denied"}}}
    found = pending_alerts(status(node="n2", nodes=other, group={"phase": Phase.FENCING}))
    assert told(found) == [("group-not-active", "mail"), ("fence-not-ready", "n2")], "that is another cause"
    assert "ipmi" in found[1].text and "pdu" not in found[1].text


@pytest.mark.parametrize(
    "group", [{}, {"phase": Phase.FENCING}, {"phase": Phase.BLOCKED}, {"phase": Phase.FENCING, "stopped": LONG}]
)
@pytest.mark.parametrize("alive", [True, False])
def test_nobody_is_advised_to_confirm_that_a_node_is_off_while_it_answers(group, alive):
    found = pending_alerts(status(node="n2", nodes={"n1": {"alive": alive, "fence_failure": "no answer"}}, group=group))
    assert ("hamailctl fence confirm n1" in found[0].next_step) != alive


def test_a_device_that_ails_for_several_nodes_is_told_once(screen):
    silent = {"fence_devices": {"pdu": "no answer"}}
    (one,) = pending_alerts(status(nodes={"n1": silent, "n2": silent}))
    assert (one.name, one.subject) == ("fence-not-ready", "n1-n2")
    assert mentions(one.text, "pdu", "n1", "n2") and one.text.count("no answer") == 1
    (wrong,) = pending_alerts(
        status(nodes={n: {"wrong_devices": {"pdu": f"it said off of {n}"}} for n in ("n1", "n2")})
    )
    assert (wrong.name, wrong.subject) == ("fence-wrong", "n1-n2") and mentions(wrong.next_step, "n1", "n2")
    assert mentions(wrong.text, "pdu", "it said off of n1", "it said off of n2")
    screen(one.text, wrong.text)


@pytest.mark.parametrize(
    ("seen", "switch_off"),
    [
        ({"joined": False}, True),
        ({"joined": True}, False),
        ({"joined": False, "cut": FenceRecord(since=3, at_ms=NOW, devices=("ipmi",))}, False),
    ],
    ids=["it still runs", "it has joined again", "it was cut off since"],
)
def test_a_node_that_outlived_its_fence_is_switched_off_first(seen, switch_off, screen):
    refuted = RefutedFence(since=2, at_ms=NOW, cut_at_ms=NOW, devices=("pdu",))
    node = {
        "ran_on": "n2 ran on although",
        "refuted": refuted,
        "cut": FenceRecord(since=1, at_ms=NOW, devices=("pdu",)),
    }
    found = next(x for x in pending_alerts(status(nodes={"n2": node | seen})) if x.name == "fence-refuted")
    step = KINDS["fence-refuted"].step if switch_off else REFUTED_FENCE_ADVICE
    assert found.next_step == step.format(subject="n2")
    screen(found.next_step)


def test_a_device_that_a_refuted_fence_names_is_not_told_again():
    refuted = RefutedFence(since=1, at_ms=NOW, cut_at_ms=NOW, devices=("pdu",), heard=True)
    wrong = {"wrong_devices": {"pdu": "n2 ran on"}}
    nodes = {"n1": wrong, "n2": {**wrong, "ran_on": "n2 ran on although", "refuted": refuted}}
    assert told(pending_alerts(status(nodes=nodes))) == [("fence-refuted", "n2")]
    nodes["n1"] = {"wrong_devices": {"pdu": "n2 ran on", "ipmi": "it said off"}}
    assert told(pending_alerts(status(nodes=nodes))) == [("fence-refuted", "n2"), ("fence-wrong", "n1")]


@pytest.mark.parametrize(
    ("nodes", "group", "step"),
    [
        ({"left": NodeShutdown(since=1, since_ms=0, how="reboot")}, {}, "n2"),
        ({"standby": True, "standby_term": LONG}, {}, "hamailctl unstandby n2"),
        ({"maintenance": SHORT}, {}, "hamailctl maintenance off --node n2"),
        ({}, {"policy": policy(bans={"n2": LONG})}, "hamailctl unban mail n2"),
    ],
)
def test_what_follows_from_an_order_is_told_once_the_order_looks_forgotten(nodes, group, step, screen):
    def at(since_ms: int) -> tuple[Alert, ...]:
        def moved(given: dict) -> dict:
            return {
                k: replace(v, since_ms=since_ms) if isinstance(v, TimedSetting | NodeShutdown) else v
                for k, v in given.items()
            }

        rules = group.get("policy")
        held = {"policy": replace(rules, bans=moved(rules.bans))} if rules else {}
        return pending_alerts(status(nodes={"n2": moved(nodes)}, group={"candidates": NOBODY, **held}))

    assert at(NOW - FORGOTTEN_MS) == ()
    (late,) = at(NOW - FORGOTTEN_MS - 1)
    assert late.name == "no-standby" and step in late.next_step
    screen(late.text, late.next_step)


def test_every_kind_comes_up_in_a_test():
    assert {name for _, name, _, _ in SAMPLES} == set(KINDS) - {"main-site-silent"}  # A far server raises it.


def test_names_are_for_rules():
    assert all(re.fullmatch(r"[a-z]+(-[a-z]+)*", name) for name in KINDS)


node_views = st.fixed_dictionaries(
    {
        "alive": st.booleans(), "ready": st.booleans(), "witness": st.booleans(), "restarting": st.booleans(),
        "watchdog": st.sampled_from(("armed", "not armed", "none")),
        "fence_failure": st.sampled_from(("", "why")), "fence_devices": st.sampled_from(({}, {"a": "x", "b": "y"})),
        "quarantine": st.sampled_from((None, LONG)), "maintenance": st.sampled_from((None, LONG)),
        "certificate_expires_ms": st.sampled_from((0, 1, NOW + DAY_MS)),
    }
)  # fmt: skip
group_views = st.fixed_dictionaries(
    {
        "phase": st.sampled_from(Phase), "owner": st.sampled_from((None, "n1", "n2")), "denied": st.booleans(),
        "candidates": st.sampled_from(((), NOBODY)), "last_resorts": st.sampled_from(((), ("n2",))),
        "retry": st.sampled_from(("", "soon")),
        "policy": st.sampled_from((None, policy(maintenance=LONG, used_up="x", failovers=(budget(1, 1),)))),
    }
)  # fmt: skip


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(st.dictionaries(st.sampled_from(("n1", "n2", "n3")), node_views), group_views, st.booleans(), st.booleans())
def test_whatever_there_is_no_two_have_the_same_name_and_subject(nodes, group, quorum, maintenance):
    """They are labels of metrics: twice the same would make Prometheus refuse all of them."""
    held = Maintenance(on=maintenance, since_ms=1, suspended=("n1", "n2"))
    found = pending_alerts(status(nodes, group, quorum=quorum, maintenance=held))
    assert len(told(found)) == len(set(told(found)))


def test_an_alert_lasts_since_it_was_first_seen():
    board, first, second = (
        AlertTracker(),
        make_alert("no-standby", "mail", "a"),
        make_alert("node-not-heard", "n2", "b"),
    )
    with capture_logs() as lines:
        assert board.update((first,), 1000) == (replace(first, since_ms=1000),)
        changed = replace(first, text="other words")
        assert [a.since_ms for a in board.update((changed, second), 2000)] == [1000, 2000]
        assert [a.since_ms for a in board.update((second,), 3000)] == [2000]
        assert [a.since_ms for a in board.update((first,), 4000)] == [4000], "it has come again"
    assert [(x["event"], x["alert"]) for x in lines] == [
        ("alert", "no-standby"), ("alert", "node-not-heard"), ("alert resolved", "no-standby"),
        ("alert resolved", "node-not-heard"), ("alert", "no-standby"),
    ]  # fmt: skip
