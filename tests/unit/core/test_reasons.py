"""The replicated state keeps reasons; clients and hamail 0.1.0 get sentences."""

import lzma

import msgspec
import pytest

from hamail.api.server.query_handlers import EncodedHistoryCache, json_response
from hamail.core.model import log_commands as c
from hamail.core.model.base import Evidence
from hamail.core.model.reason import Reason, reason
from hamail.core.model.state import ClusterState
from hamail.core.state.apply import apply
from hamail.core.wording import render_reason, with_sentences
from hamail.core.wording.catalogue import TEMPLATES
from simulator.scenario.script import Script
from tests import ROOT
from tests.unit.core.states import LOST, active, run
from tests.unit.reasons import because

TESTS = ROOT / "tests"
STORY = """cluster nodes=n1,n2 witness=n3 power=back
start
run until mail active on n1
service of mail dies on n1
wait 2s
switchover mail to n2
run until mail active on n2
standby n1
wait 1s
cut n2
wait 3s
unstandby n1
run until mail active on n1
wait 1s
"""


def played() -> ClusterState:
    script = Script()
    script.run(STORY)
    return script.world.state


@pytest.fixture(scope="module")
def state() -> ClusterState:
    return played()


@pytest.mark.slow
def test_other_wording_leads_to_the_same_state(state, monkeypatch):
    before = with_sentences(state)
    for code in TEMPLATES:
        monkeypatch.setitem(TEMPLATES, code, "scrambled")
    assert played() == state
    assert with_sentences(state) != before
    assert all(isinstance(event.sentence, Reason) for event in state.events)


def test_a_snapshot_is_shown_like_the_state_it_was_made_of(state):
    assert with_sentences(msgspec.msgpack.decode(msgspec.msgpack.encode(state), type=ClusterState)) == with_sentences(
        state
    )


def test_clients_get_the_code_next_to_the_sentence(state):
    document = msgspec.to_builtins(with_sentences(state))
    lost = next(event for event in document["events"] if event["cause"]["code"] == "group.must_fence")
    stored = next(event for event in state.events if event.sentence == because("group.must_fence"))
    assert stored.sentence == because("group.must_fence", "move.owner_silent", node="n2", voters=("n1", "n3"))
    assert lost["sentence"] == render_reason(stored.sentence)
    option = render_reason(reason("option.wait"))
    assert lost["decision"]["rejected"][option] == render_reason(reason("proof.needs_fence"))
    assert lost["decision"]["rejected_causes"][option] == {"code": "proof.needs_fence"}
    move = document["moves"][-1]
    assert move["failures"] == {"n2": render_reason(reason("move.node_lost"))}
    assert move["reason_cause"]["code"] == "move.owner_silent"
    assert with_sentences(with_sentences(state)) == with_sentences(state)


def test_what_the_release_has_stored_is_shown_as_it_is():
    with lzma.open(TESTS / "released" / "0.1.0.jsonl.xz") as lines:
        stored = msgspec.convert(msgspec.json.decode(lines.readline())["entries"][-1]["after"], ClusterState)
    assert stored.group("mail").sentence and with_sentences(stored) == stored


@pytest.mark.parametrize(
    ("before", "code"),
    [
        ([c.SetStandby(at_ms=0, node="n1", standby=True)], "refused.standby"),
        ([LOST, c.OrderFence(at_ms=0, target="n1", device="pdu", by="n2")], "refused.being_fenced"),
    ],
)
def test_a_refusal_has_a_code_also_when_it_is_repeated(before, code):
    order = c.RequestSwitchover(at_ms=0, request="r1", group="mail", target="n1", expected_epoch=10)
    after, outcome = apply(run(active(), *before, start=20), 30, order)
    assert [why.code for why in outcome.reasons] == [code]
    assert apply(after, 31, order)[1] == outcome


def test_history_quotes_the_whole_reason_why_the_target_was_passed_over():
    veto = Reason("new.veto", {"note": "disk swap; mind the cables"}, Reason("new.remedy"))
    others = (Reason("grant.passed_over", {"node": "n2", "why": veto}),)
    choice = Reason("grant.chosen", {"node": "n1", "why": "it is ready", "others": others})
    after = run(
        active(),
        c.RequestSwitchover(at_ms=0, group="mail", target="n2", expected_epoch=10),
        c.GroupReleased(at_ms=0, group="mail", node="n1", epoch=10),
        c.Grant(at_ms=0, group="mail", node="n1", expected_epoch=10, evidence=Evidence.RELEASED, sentence=choice),
        start=20,
    )
    assert after.moves[-1].failures["n2"] == because("move.not_taken")


def test_a_huge_reason_from_a_peer_is_cut():
    why = Reason("new.code", {"text": "x" * 50_000})
    after = run(active(), c.Annotate(at_ms=0, sentence=why), start=20)
    assert len(msgspec.msgpack.encode(after.events[-1])) < 3000


def test_a_client_that_polls_the_state_sees_a_move_change():
    cache = EncodedHistoryCache()
    ordered = run(active(), c.RequestSwitchover(at_ms=0, group="mail", target="n2", expected_epoch=10), start=20)
    for each in (ordered, run(ordered, LOST, start=30), active()):
        assert json_response(cache.with_encoded_history(each)).body == msgspec.json.encode(with_sentences(each))
