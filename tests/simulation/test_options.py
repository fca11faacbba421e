"""The options of the simulator combine, or the combination is refused. None is ignored."""

import itertools

import msgspec
import pytest

from hamail.core.model.cluster_spec import RequiredProof
from simulator.faults import KINDS, uplinks
from simulator.faults.copies import copies
from simulator.faults.nodes import nodes
from simulator.trial import command
from simulator.trial.options import Options
from simulator.trial.pace import MAIL_EVERY_MS, PACES
from simulator.trial.plan import Plan, load
from simulator.trial.run import Run
from tests.simulation.mutants.core import no_fence_at_all

TOPICS = {"copies": copies, "nodes": nodes, "gateway": uplinks.gateway, "second_addresses": uplinks.second_addresses}
EVERYTHING = dict.fromkeys(TOPICS, True)


def kinds_of(plan):
    return {fault.kind for fault in plan.faults}


@pytest.mark.parametrize("pace", PACES)
def test_every_option_shows_in_every_combination(pace):
    for seed, switches in enumerate(itertools.product((False, True), repeat=len(TOPICS))):
        given, log = dict(zip(TOPICS, switches, strict=True)), ("perfect", "raft")[seed % 3 % 2]
        choice = Options(pace=pace, log=log, requires=RequiredProof.LEASE, only=("isolate",), faults=100, **given)
        plan = choice.plan(seed)
        s, added = plan.settings, {kind.name for name in TOPICS if given[name] for kind in TOPICS[name].kinds}
        assert (s.log, s.requires, s.mail_every_ms) == (log, RequiredProof.LEASE, MAIL_EVERY_MS[pace])
        assert tuple(map(bool, (s.copies, s.outside, s.gateway, s.second))) == switches
        assert kinds_of(plan) - added == {"isolate"} and bool(kinds_of(plan) & added) == bool(added)
        assert sum(fault.kind == "isolate" for fault in plan.faults) == 100
    assert msgspec.json.decode(plan.to_json(), type=Plan) == plan


def test_the_pace_sets_the_distance_of_the_faults():
    rapid, sparse = (Options(pace=pace, faults=20, **EVERYTHING).plan(1).chaos_ms for pace in ("rapid", "sparse"))
    assert sparse > 20 * rapid


def test_node_changes_come_with_lost_disks_and_with_replicated_disks():
    plans = [Options(nodes=True, copies=True, pace="swarm").plan(seed) for seed in range(20)]
    assert {"flip_bit", "old_disk", "new_disk"} <= set().union(*map(kinds_of, plans))
    assert {"disk", "database"} <= {plan.settings.copies for plan in plans}


def test_every_ordinary_kind_can_be_chosen_alone(monkeypatch):
    monkeypatch.setattr("simulator.trial.draw.FAULTS", (2,))
    for seed, name in enumerate(KINDS):
        assert kinds_of(Options(only=(name,), pace="swarm").plan(seed)) == {name}


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ("--copies --log malicious", "--copies --log"),
        ("--nodes --log malicious", "--nodes --log"),
        ("--crossed --log malicious", "--crossed --log"),
        ("--only upgrade_node", "upgrade_node --versions"),
        ("--probes -1", "--probes"),
        ("--only no_such_fault", "no_such_fault"),
        ("--only copy_crashes", "copy_crashes --copies"),
        ("--only clients_shut_out", "clients_shut_out --clients"),
        ("--only replace_node", "replace_node --nodes"),
        ("--only gateway_lost --second-addresses", "gateway_lost --gateway"),
        ("--only first_network_cut --gateway", "first_network_cut --second-addresses"),
        ("--only rewired_device --requires lease", "rewired_device --requires"),
        ("--plan plan.json --nodes", "--plan --nodes"),
        ("--plan no-such-file.json", "no-such-file.json"),
        ("--seeds 0", "--seeds"),
        ("--hours -1", "--hours"),
    ],
)
def test_what_cannot_work_is_refused(arguments, named, capsys):
    with pytest.raises(SystemExit) as ended:
        command.main(arguments.split())
    complaint = capsys.readouterr().err.splitlines()[-1]
    assert ended.value.code == 2 and all(word in complaint for word in named.split())


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 5))])
def test_mail_flows_with_all_options_together(seed):
    tally = Run(Options(pace="dense", log="perfect", faults=8, probes=0, **EVERYTHING).plan(seed)).go()
    assert tally.mails > 50 and tally.failovers + tally.returns


@pytest.mark.slow
def test_a_failure_with_all_options_is_reduced_saved_and_replayed(monkeypatch, tmp_path):
    monkeypatch.setattr(command, "BUILD", tmp_path)
    options = "--nodes --copies --gateway --second-addresses --log perfect --requires fencing --pace dense"
    saved = tmp_path / "regressions" / "seed-1.json"
    with monkeypatch.context() as patch:
        no_fence_at_all(patch)
        assert command.main(f"{options} --only isolate --faults 5 --seeds 1 --jobs 1".split()) == 1
        assert command.main(["--plan", str(saved)]) == 1
    plan = load(saved).plan
    assert len(plan.faults) <= 2 and plan.settings.outside and plan.settings.copies and plan.settings.gateway
    assert command.main(["--plan", str(saved)]) == 0
