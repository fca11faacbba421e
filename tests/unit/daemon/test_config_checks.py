"""All mail nodes take a configuration or none: whole hamailds ask each other over real links."""

import asyncio
import stat
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from hamail.api.client import ControlClient, RequestRefused
from hamail.config import rules
from hamail.config.cluster import parse_cluster
from hamail.config.node_settings import Allowlist
from hamail.core.model import executor_messages as a
from hamail.core.model.api_requests import ApplyConfigRequest
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.executor_messages import CheckSpare, SpareChecked
from hamail.core.model.peer_messages import AnyMessage, ConfigCheckRequest, ConfigCheckResponse
from hamail.core.model.resource_reports import SpareFault
from hamail.daemon import config_checks, peer_rpc
from hamail.daemon.config_checks import PEER_REQUESTS_MAX, ConfigChecks
from hamail.executor.allowlist import ALLOW_ALL, Policy
from simulator.spec import cluster
from tests.unit.daemon.world import World

AGENT = "#!/bin/sh\necho '<resource-agent name=\"thing\"><parameters/></resource-agent>'\n"


@pytest.fixture
async def pair(world: World, monkeypatch: pytest.MonkeyPatch) -> World:
    """Both mail nodes have the agent lab:thing, and may run it."""
    # All nodes are on this machine.
    monkeypatch.setattr(rules, "RULES", tuple(r for r in rules.RULES if r.__name__ != "check_node_addresses"))
    await world.until_whole()
    for name in ("n1", "n2"):
        agent = world.root / name / "agents" / "lab" / "thing"
        agent.parent.mkdir(parents=True)
        agent.write_text(AGENT)
        agent.chmod(agent.stat().st_mode | stat.S_IXUSR)
        configure(world, name, ALLOW_ALL)
    return world


def configure(world: World, name: str, policy: Policy) -> None:
    checks = world.daemons[name].configs
    checks._agent_dirs, checks._policy = (world.root / name / "agents",), policy


def source(world: World) -> str:
    nodes = (
        f'[nodes.{n.name}]\naddress = "127.0.0.1"\nport = {n.port}\nwitness = {str(n.witness).lower()}\n'
        for n in world.spec.nodes.values()
    )
    group = '[groups.mail]\nnodes = ["n1", "n2"]\nrequires = "lease"\nshared_storage = false\n'
    group += '[groups.mail.resources.x]\nagent = "lab:thing"\n'
    return '[cluster]\nname = "mail"\n' + "".join(nodes) + group


def client(world: World, name: str) -> ControlClient:
    return ControlClient(world.root / name / "control.sock")


@pytest.mark.slow
async def test_what_another_node_would_refuse_is_refused_before_it_is_applied(pair: World, expect_message) -> None:
    given = source(pair)
    for asked in ("n1", "n3"):
        found = await asyncio.to_thread(client(pair, asked).check_config, given)
        assert (found.problems, found.unknown) == ((), ()) and found.changes
    configure(pair, "n2", Policy(**msgspec.structs.asdict(Allowlist())))
    for asked in ("n1", "n3"):
        found = await asyncio.to_thread(client(pair, asked).check_config, given)
        (problem,) = found.problems
        expect_message(problem, "n2", "groups.mail.resources.x", "lab:thing")
    with pytest.raises(RequestRefused) as caught:
        await asyncio.to_thread(client(pair, "n1").send_order, ApplyConfigRequest(source=given))
    assert caught.value.reasons[0].startswith("n2: ")
    assert pair.daemons["n1"].engine.state.config.revision == 1, "nothing was applied"
    (pair.root / "n2" / "agents" / "lab" / "thing").unlink()
    configure(pair, "n2", ALLOW_ALL)
    found = await asyncio.to_thread(client(pair, "n1").check_config, given)
    expect_message(found.problems[0], "n2", "groups.mail.resources.x", "lab:thing")


@pytest.mark.slow
async def test_what_the_log_cannot_take_is_refused_when_it_is_checked(pair: World, expect_message, monkeypatch) -> None:
    monkeypatch.setattr(
        "hamail.config.in_child.SHORT_CHARS", 1 << 20
    )  # a child would not let the nodes share an address
    given = source(pair)
    assert not (await asyncio.to_thread(client(pair, "n1").check_config, f"{given}{'# x' * 40_000}\n")).problems
    found = await asyncio.to_thread(client(pair, "n1").check_config, f"{given}{'# x' * 43_000}\n")
    expect_message(found.problems[0], "124 KiB")


@pytest.mark.slow
async def test_who_cannot_be_asked_is_told_and_holds_nothing_up(
    pair: World, monkeypatch: pytest.MonkeyPatch, expect_message
) -> None:
    given, configs = source(pair), pair.daemons["n1"].configs
    monkeypatch.setattr(config_checks, "ANSWER_TIMEOUT_S", 0.2)
    pair.daemons["n2"].rpc.listen(ConfigCheckRequest, lambda sender, message: None)
    problems, (unknown,) = await configs.check_on_nodes(given)
    assert not problems
    expect_message(unknown, "n2", "0.2")
    monkeypatch.setattr(peer_rpc, "__version__", "9.9")
    monkeypatch.setattr(peer_rpc, "upgrade_compatibility", SimpleNamespace(is_too_old=lambda _: True))
    _, (unknown,) = await configs.check_on_nodes(given)
    expect_message(unknown, "9.9")
    pair.power_off("n1")


@pytest.mark.slow
async def test_a_change_of_comments_is_a_revision(pair: World, expect_message) -> None:
    given = source(pair)
    done = await asyncio.to_thread(client(pair, "n1").send_order, ApplyConfigRequest(source=given))
    assert not (await asyncio.to_thread(client(pair, "n1").check_config, given)).changes
    found = await asyncio.to_thread(client(pair, "n1").check_config, f"# why\n{given}")
    (change,) = found.changes
    expect_message(change)
    again = await asyncio.to_thread(client(pair, "n1").send_order, ApplyConfigRequest(source=f"# why\n{given}"))
    assert again.revision == done.revision + 1
    assert pair.daemons["n1"].engine.state.config.source.startswith("# why")


async def test_a_flood_of_questions_is_bounded_and_a_false_answer_changes_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sent: list[AnyMessage] = []
    engine = SimpleNamespace(me="n1")
    rpc = peer_rpc.PeerRpc(engine, lambda _, m: bool(sent.append(m)) or True)
    checks = ConfigChecks(engine, rpc, (), ALLOW_ALL, None)
    monkeypatch.setattr("hamail.daemon.config_checks.parse_in_child", lambda text, _label: text)
    monkeypatch.setattr(checks, "local_problems", lambda text, **_: (text * 2000,) * 99)
    rpc.receive("n2", ConfigCheckResponse(nonce=1, problems=()))
    for nonce in range(PEER_REQUESTS_MAX * 3):
        rpc.receive("n2", ConfigCheckRequest(nonce=nonce, source="x"))
    while any(rpc._serving.values()):
        await asyncio.sleep(0.01)
    assert len(sent) == PEER_REQUESTS_MAX
    assert all(
        isinstance(m, ConfigCheckResponse) and len(m.problems) == 50 and len(m.problems[0]) == 1000 for m in sent
    )


@pytest.mark.slow
async def test_what_could_not_be_started_anywhere_is_refused_in_the_words_of_its_agent(pair: World) -> None:
    def device(group: GroupSpec) -> tuple[SpareFault, ...]:
        wrong = [r.name for r in group.resources if r.agent == "lab:thing"]
        return tuple(SpareFault(resource=name, detail="there is no /dev/lnu") for name in wrong)

    given = source(pair)
    for name in ("n1", "n2"):
        pair.executors[name].unfit = device
        pair.daemons[name].configs.trials._last_passed = ((), 0.0)  # so long ago that it is tried again
        for asked in ("n1", "n3"):
            found = await asyncio.to_thread(client(pair, asked).check_config, given)
            assert found.problems == (f"{name}: groups.mail.resources.x: there is no /dev/lnu",)
        pair.executors[name].unfit = lambda group: ()
    found = await asyncio.to_thread(client(pair, "n1").check_config, given)
    assert not found.problems and not found.unknown


@pytest.mark.slow
async def test_what_fails_on_a_node_already_is_no_fault_of_the_change(pair: World, expect_message) -> None:
    """Its storage is out of reach, say: people must be able to go on changing things, and are told."""
    pair.executors["n2"].unfit = lambda group: tuple(
        SpareFault(resource=r.name, detail="the disk does not answer") for r in group.resources
    )
    given = source(pair).replace("resources.x", f"resources.{pair.spec.groups['mail'].resources[0].name}")
    found = await asyncio.to_thread(client(pair, "n1").check_config, given)
    assert not found.problems and found.changes
    expect_message(found.unknown[0], "n2", "groups.mail.resources")
    assert found.unknown[0].endswith("the disk does not answer")


@pytest.mark.slow
@pytest.mark.parametrize("late", [False, True])
async def test_an_old_error_excuses_no_new_one(pair: World, late: bool) -> None:
    pair.executors["n2"].unfit = lambda group: tuple(
        SpareFault(resource=r.name, detail=r.agent, late=late and r.agent == "lab:thing") for r in group.resources
    )
    given = source(pair).replace("resources.x", f"resources.{pair.spec.groups['mail'].resources[0].name}")
    found = await asyncio.to_thread(client(pair, "n1").check_config, given)
    assert found.problems and found.problems[0].endswith("lab:thing")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["silent", "disturbed", "disturbed once"])
async def test_what_was_not_tried_does_not_pass(pair: World, monkeypatch: pytest.MonkeyPatch, how: str) -> None:
    before, asked = pair.executors["n2"].answer, []

    def answer(r: a.AnyRequest) -> list[a.AnyNotice]:
        if not (isinstance(r, CheckSpare) and r.proposed) or (asked and how != "disturbed"):
            return before(r)
        asked.append(r)
        monkeypatch.setattr(config_checks, "DRY_RUN_TIMEOUT_S", 8.0)  # only the first trial is short of time
        return [] if how == "silent" else [SpareChecked(id=r.id, faults={}, unfinished="mail is starting")]

    spec = parse_cluster(source(pair), "given")
    pair.executors["n2"].answer = answer  # type: ignore[method-assign]
    monkeypatch.setattr(config_checks, "DRY_RUN_TIMEOUT_S", 8.0 if how == "disturbed once" else 0.3)
    found = await pair.daemons["n2"].configs.trials.run(spec)
    assert not found.doubts and bool(found.problems) == (how != "disturbed once")


@pytest.mark.slow
async def test_an_executor_that_does_not_answer_is_told(
    pair: World, monkeypatch: pytest.MonkeyPatch, expect_message
) -> None:
    monkeypatch.setattr(config_checks, "DRY_RUN_TIMEOUT_S", 0.2)
    before = pair.executors["n2"].answer
    pair.executors["n2"].answer = lambda r: [] if isinstance(r, CheckSpare) else before(r)  # type: ignore[method-assign]
    found = await asyncio.to_thread(client(pair, "n1").check_config, source(pair))
    assert not found.problems
    (unknown,) = found.unknown
    expect_message(unknown, "n2", "0.2")


def test_only_what_a_node_would_start_otherwise_is_tried() -> None:
    old = cluster()
    mail = old.groups["mail"]

    def changed(**fields: object) -> dict[str, frozenset[str]]:
        first = replace(mail.resources[0], **fields)  # type: ignore[arg-type]
        group = replace(mail, resources=(first, *mail.resources[1:]))
        return dict(config_checks.changed_resources(old, replace(old, groups={"mail": group}), "n1"))

    assert changed() == changed(monitor_interval_ms=500) == {}
    assert changed(parameters={"device": "/dev/lnu"}) == {"mail": {mail.resources[0].name}}
    moved = replace(old, groups={"mail": replace(mail, nodes=("n2",))})
    assert config_checks.changed_resources(old, moved, "n1") == {}
    assert config_checks.changed_resources(moved, old, "n1") == {"mail": {r.name for r in mail.resources}}


@pytest.mark.slow
async def test_a_fence_device_that_does_not_answer_is_refused_unless_it_does_not_today(pair: World) -> None:
    silent = ["pdu as proposed"]

    def answer(r: a.AnyRequest) -> list[a.AnyNotice]:
        if isinstance(r, a.CheckFence) and r.device in silent:
            return [a.FenceChecked(device=r.device, ok=False, detail="login denied")]
        return before(r)

    before = pair.executors["n1"].answer
    pair.executors["n1"].answer = answer  # type: ignore[method-assign]
    given = source(pair) + '[fencing.pdu]\nagent = "fence_pdu"\ntargets = { n2 = "5" }\n'
    spec = parse_cluster(given, "given")
    found = await pair.daemons["n1"].configs.trials.run(spec)
    assert found.problems == ("fencing.pdu: login denied",)
    assert not (await pair.daemons["n2"].configs.trials.run(spec)).problems, "it would not have to fence itself"
    await pair.until(lambda: "pdu" in pair.daemons["n1"].engine.local.fences.ready)
    assert set(pair.daemons["n1"].engine.local.fences.ready) == {"pdu"}, "what is only proposed is no news"
    pair.daemons["n1"].engine.local.fences.ready = {"pdu": "no answer"}
    found = await pair.daemons["n1"].configs.trials.run(spec)
    assert found == ((), ("fencing.pdu: login denied",))
