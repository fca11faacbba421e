"""What is refused or needs --force before a change of the nodes reaches the log."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamail.api.http_server import ApiError
from hamail.api.server import node_changes
from hamail.config.edits import apply_node_request
from hamail.core.model.api_requests import NodeRequest
from hamail.core.model.base import EDITION
from hamail.core.model.log_commands import ApplyConfig
from hamail.core.model.state import Roster
from hamail.core.orders import config_effects
from hamail.core.state.apply import apply, empty_state
from tests.unit.api.nodes_kit import SOURCE, SPEC


async def planned(order: NodeRequest, edition: int = EDITION, **down: int) -> node_changes.NodeChangePlan:
    """n4 was added by entry 5. `down`: node -> the last entry that it has applied."""
    first = ApplyConfig(at_ms=0, spec=SPEC, source=SOURCE, expected_revision=0)
    state = replace(apply(empty_state(edition=edition), 9, first)[0], roster=Roster(changed={"n4": 5}))
    views = [SimpleNamespace(name=n, alive=n not in down, applied=down.get(n, 9)) for n in SPEC.nodes]

    async def elsewhere(_source: str) -> tuple[tuple[()], tuple[()]]:
        return (), ()

    backend = SimpleNamespace(
        state=lambda: state,
        status=lambda: SimpleNamespace(node="n1", nodes=views, groups=()),
        now_ms=lambda: 0,
        check_config_on_nodes=elsewhere,
        config_effects=lambda spec: ((), config_effects.predict_effects(state, spec)),
    )
    return await node_changes.plan(backend, order)


async def codes(order: NodeRequest, **situation) -> tuple[list[str], list[str]]:
    """Of the refusals and the warnings."""
    found = await planned(order, **situation)
    return [why.code for why in found.refusals], [why.code for why in found.warnings]


async def test_a_power_supply_is_not_forgotten_silently() -> None:
    order = NodeRequest(what="replace", node="n2", typed="n2")
    assert await codes(order, n2=9) == ([], [])
    assert await codes(replace(order, plugs={"pdu": ("2",)}), n2=9) == ([], ["effect.fewer_plugs"])


async def test_a_file_cannot_change_resources_on_the_side() -> None:
    order = NodeRequest(what="remove", node="n3")
    source = apply_node_request(SOURCE, SPEC, order)
    assert await codes(replace(order, source=source)) == ([], [])
    source += '[groups.mail.resources.dovecot]\nagent = "hamail:dovecot"\n'
    assert await codes(replace(order, source=source)) == (["nodes.resources_too"], [])


async def test_a_majority_is_not_left_to_a_node_that_does_not_know_the_newest() -> None:
    order = NodeRequest(what="remove", node="n3")
    assert await codes(order, n2=4) == ([], ["nodes.left_behind"])
    assert await codes(order, n2=5) == await codes(order, n3=4) == ([], [])


async def test_nodes_are_not_changed_while_the_log_has_an_old_edition() -> None:
    order = NodeRequest(what="replace", node="n3", typed="n3", address="10.0.0.23")
    assert await codes(order, n3=9) == ([], [])
    assert await codes(order, edition=3, n3=9) == (["unready.old_log"], [])


async def test_adding_a_node_while_a_voter_is_down_needs_force() -> None:
    order = NodeRequest(what="add", node="n5", address="10.0.0.15", witness=True)
    assert await codes(order) == ([], [])
    assert await codes(order, n3=9) == ([], ["nodes.voter_down"])
    found = await planned(order, n3=9)
    with pytest.raises(ApiError):
        node_changes.approved_command(found, order, "request-1")
    assert node_changes.approved_command(found, replace(order, force=True), "request-2").excused == ("n3",)


async def test_addresses_are_of_one_family() -> None:
    assert await codes(NodeRequest(what="add", node="n5", address="fd00::5", witness=True)) == (
        ["nodes.other_family"],
        [],
    )


@pytest.mark.parametrize("name", ["", "N 5", "n5\n"])
def test_a_name_is_checked_before_it_is_written_anywhere(name: str) -> None:
    with pytest.raises(ApiError):
        node_changes.validate_request(NodeRequest(what="add", node=name, address="10.0.0.15"))
