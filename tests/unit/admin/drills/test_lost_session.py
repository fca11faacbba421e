"""A drill ends its fault and writes its report, even if the terminal is gone."""

import errno
import json
import signal
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamail.admin.drills import abort, probe_setup, runner, session
from hamail.admin.drills.probe_setup import ProbeOptions, RunningProbe
from hamail.admin.drills.report import ABORTED
from hamail.admin.drills.session import DrillOptions, DrillSession
from hamail.api.messages import OrderResult
from hamail.core.model.api_requests import DrillRequest, EndDrillRequest, RecordDrillRequest
from hamail.core.model.drills import DrillOrder, Fault
from hamail.system.errors import SetupError
from tests.unit.api.fake import FakeBackend
from tests.unit.procedures.kit import Console


class Cluster:
    def __init__(self):
        self.view = FakeBackend()
        self.view.node = "n3"
        self.status = self.view.status
        self.state = self.view.state
        self.orders = []
        self.on_request = lambda request: None

    def timings(self):
        return SimpleNamespace(timings=self.view.timings())

    def send_order(self, request):
        self.orders.append(request)
        index = self.view.st.applied + 1
        if isinstance(request, DrillRequest):
            order = DrillOrder(id=index, fault=request.fault, group="mail", epoch=18, node="n1", target="n1")
            self.view.advance(drill=replace(order, result="done", rehearse=request.rehearse))
            self.on_request(request)
        elif isinstance(request, EndDrillRequest):
            self.view.advance(drill=None)
        return OrderResult(request="request", index=index)


class Terminal(Console):
    is_gone = False

    def say(self, text, style=""):
        if self.is_gone:
            raise OSError(errno.EIO, "Input/output error")


@pytest.fixture
def stage(tmp_path, monkeypatch):
    probe = SimpleNamespace(
        stop=lambda: None,
        check_mailbox=lambda: None,
        now_ms=lambda: 1000.0,
        lines=list,
        end_sessions=lambda: None,
        sessions_held={},
        sessions_dropped={},
    )
    monkeypatch.setattr(
        probe_setup, "start_probe", lambda *_: RunningProbe(probe=probe, services=("smtp",), every_ms=20)
    )
    monkeypatch.setattr(session, "wait_steady", lambda *_: True)
    monkeypatch.setattr(runner, "RECOVERY_TIMEOUT_MIN_S", 0)
    probing = ProbeOptions(command="elsewhere", every_ms=20, mail_every_ms=200, account_for=lambda _: None)
    options = DrillOptions(
        name="service-kill", group=None, duration_ms=1000, resource="", parent_folder=tmp_path, probe=probing
    )
    cluster = Cluster()
    terminal = Terminal()
    # Without the drill's own handlers, the signals must fail the test and not end pytest.
    handlers = {number: signal.signal(number, lambda *_: None) for number in (signal.SIGHUP, signal.SIGTERM)}
    yield SimpleNamespace(cluster=cluster, terminal=terminal, session=DrillSession(cluster, terminal, options))
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.mark.parametrize("signals", [[signal.SIGHUP, signal.SIGHUP], [signal.SIGTERM], [signal.SIGINT, signal.SIGHUP]])
def test_a_signal_after_the_fault_leads_to_the_clean_up_and_the_report(stage, signals):
    def lose_session(request):
        if not request.rehearse:
            stage.terminal.is_gone = True
            for number in signals:
                signal.raise_signal(number)

    stage.cluster.on_request = lose_session
    result = stage.session.run(yes=True)
    assert [type(order) for order in stage.cluster.orders[-2:]] == [EndDrillRequest, RecordDrillRequest]
    assert json.loads((result.folder / "report.json").read_text())["verdict"] == ABORTED


def test_a_hang_up_during_the_checks_injects_nothing_and_leaves_no_folder(stage, tmp_path):
    stage.cluster.on_request = lambda _: signal.raise_signal(signal.SIGHUP)
    with pytest.raises(KeyboardInterrupt):
        stage.session.run(yes=True)
    assert all(order.rehearse for order in stage.cluster.orders) and not list(tmp_path.iterdir())


def test_no_fault_is_injected_without_a_spare(stage):
    stage.cluster.view.candidates = ()
    with pytest.raises(SetupError):
        stage.session.run(yes=True)
    assert not stage.cluster.orders


@pytest.mark.parametrize("is_fenced", [False, True])
def test_an_abort_switches_a_node_on_only_once_the_cluster_knows_that_it_is_off(monkeypatch, is_fenced):
    monkeypatch.setattr(abort, "WAIT_S", 0)
    cluster = Cluster()
    state = cluster.view.st
    order = DrillOrder(id=20, fault=Fault.POWER_OFF, group="mail", epoch=18, node="n2", target="n1")
    cluster.view.advance(drill=order)
    if is_fenced:
        nodes = {**state.nodes, "n1": replace(state.node("n1"), incarnation=None)}
        cluster.view.advance(nodes=nodes, groups={"mail": replace(state.group("mail"), owner="n2")})
    abort.abort_drill(cluster, Console())
    faults = [request.fault for request in cluster.orders if isinstance(request, DrillRequest)]
    assert faults == ([Fault.POWER_ON] if is_fenced else []) and cluster.view.st.drill is None
