"""A dead path becomes one alert, on every node."""

from types import SimpleNamespace

from hamail.core.model.status import DeadPath
from hamail.daemon.watch.network import REPORT_LIFETIME_CHECKS, NetworkPathWatch
from hamail.monitoring.alerts import pending
from tests.screens import mentions


def engine(me):
    return SimpleNamespace(me=me)


def test_a_lasting_fault_reaches_a_node_without_a_second_address_and_is_taken_back():
    dead = {"n2": "second", "n3": ""}
    witness = NetworkPathWatch(engine("n3"), dict, lambda peer, message: True)
    one = NetworkPathWatch(
        engine("n1"),
        lambda: {peer: SimpleNamespace(dead_path=path) for peer, path in dead.items()},
        lambda peer, message: peer == "n3" and witness.on_peer_report("n1", message),
    )
    one.check_paths()
    assert one.dead_paths() == witness.dead_paths() == ()
    one.check_paths()
    assert one.dead_paths() == witness.dead_paths() == (DeadPath(network="second", nodes=("n1", "n2")),)
    for _ in range(REPORT_LIFETIME_CHECKS):
        witness.check_paths()
    assert witness.dead_paths() == ()
    one.check_paths()
    assert witness.dead_paths()
    dead["n2"] = ""
    one.check_paths()
    assert one.dead_paths() == witness.dead_paths() == ()


def test_one_cut_cable_is_one_alert_that_names_its_node(expect_message):
    nodes = [SimpleNamespace(name=name, alive=True) for name in ("n1", "n2", "n3")]
    dead = [DeadPath(network="second", nodes=pair) for pair in (("n1", "n2"), ("n2", "n3"))]
    (found,) = pending.network_path_alerts(SimpleNamespace(nodes=nodes, dead_paths=dead, broken_links=()))
    expect_message(found.text, "n1", "n2", "n3")
    expect_message(found.next_step, "n2")


def test_an_active_node_without_its_first_network_is_one_critical_alert():
    nodes = [SimpleNamespace(name=name, alive=name != "n1") for name in ("n1", "n2", "n3")]  # as the witness sees it
    dead, groups = [DeadPath(network="first", nodes=("n1", "n2"))], [SimpleNamespace(name="mail", owner="n1")]
    (found,) = pending.network_path_alerts(
        SimpleNamespace(nodes=nodes, dead_paths=dead, broken_links=[("n1", "n3")], groups=groups)
    )
    assert found.severity == "critical" and mentions(found.next_step.partition(":")[0], "n1")
