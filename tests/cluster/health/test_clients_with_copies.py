"""A move for shut-out clients follows the rule for copies: it waits for a current copy, and loses no mail."""

from tests.cluster.health.test_clients import NOT_SERVED, clients, firewall
from tests.cluster.replication.test_drbd import PATIENCE_S, cluster, current, mail_flows, pair  # noqa: F401
from tests.cluster.world import World
from tests.lab.cluster import WITNESS
from tests.lab.instruments import other


def test_the_group_moves_only_when_the_spare_has_a_current_copy(pair: World) -> None:  # noqa: F811
    first, spare = pair.active, other(pair.active)
    pair.until(lambda: clients(pair).get("state") == "served", PATIENCE_S, "the first check")
    pair.lab.switch.cut_replication()
    pair.until(lambda: not current(pair, spare), PATIENCE_S, "the copy is old")
    mail_flows(pair)
    with firewall(pair, first, "tcp dport { 25, 143 } drop"):
        pair.until(lambda: pair.alert(NOT_SERVED, WITNESS), 90, "the alert")
        pair.never(pair.moves, 40, "the spare has an old copy")
        pair.lab.heal()
        pair.until(lambda: pair.active == spare, PATIENCE_S, "the move")
        mail_flows(pair)
    assert [move["evidence"] for move in pair.moves()] == ["released"]
    verdict = pair.verdict()
    assert verdict.acknowledged and verdict.passed, verdict
