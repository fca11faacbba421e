"""The questions of takeovers, drills and the commands that remove or reset a node."""

import os
import sys
from types import SimpleNamespace

from hamail.admin.drills.report import Check
from hamail.admin.drills.runner import Drill
from hamail.admin.setup import dissolve
from hamail.admin.setup.migration import service_control
from hamail.api.client import ControlClient
from hamail.cli.commands import drill
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.manual_takeover import TakeoverPlan, TakeoverProgress, TakeoverRecord
from hamail.core.model.state import CopyRecord
from tests.unit.admin.setup.migration_kit import write
from tests.unit.cli.confirmation_scenes import bare_machine, holding, this_node


def ready_for_a_drill(stage):
    stage.backend.node = "n3"
    stage.patch.chdir(stage.folder)
    probe = SimpleNamespace(stop=lambda: None, check_mailbox=lambda: None, now_ms=lambda: 0)
    stage.patch.setattr(drill, "_start_probe", lambda *_: (probe, ("smtp",), 20))
    stage.patch.setattr(drill, "wait_steady", lambda *_: True)
    stage.patch.setattr(Drill, "rehearse", lambda *_: Check(name="rehearsal", ok=True))
    stage.ends_at(Drill, "run")


def spare_server(stage):
    bare_machine(stage)
    stage.backend.node = "n2"
    write(stage.layout.etc / "node.toml", 'node = "n2"\n')
    stage.change_resources(ResourceSpec(name="imap", agent="hamail:dovecot"))
    stage.patch.setattr(os, "geteuid", lambda: 0)
    stage.patch.setattr("hamail.cli.commands.local_machine.Machine", lambda: stage.machine)
    stage.ends_at(dissolve, "disable_executor")


def removed_server(stage):
    this_node(stage)
    write(stage.layout.etc / "node.toml", 'node = "n9"\n')
    stage.ends_at(dissolve, "leave_cluster")


def idle_node(stage):
    this_node(stage)
    holding(stage, held=False)
    stage.ends_at(service_control, "systemctl")


def last_server(stage):
    def ask(_client, _path, wish, _answer):
        if wish.action == "look":
            return TakeoverPlan(node="n2", known_at_ms=1, copies={"mail": {"disk": CopyRecord()}}, must_be_off=("n1",))
        stage.steps.append(wish.action)
        sys.exit(0)

    this_node(stage)
    stage.patch.setattr(ControlClient, "post", ask)
    stage.patch.setattr(ControlClient, "get", lambda *_: TakeoverProgress(node="n2", groups={"mail": TakeoverRecord()}))


QUESTIONS = {
    "dissolve": (spare_server, "dissolve --keep n1", "SetStandby"),
    "drill": (ready_for_a_drill, "drill node-loss --prober elsewhere", "run"),
    "node erase": (removed_server, "node erase", "leave_cluster"),
    "node reset": (idle_node, "node reset", "systemctl"),
    "takeover": (last_server, "takeover --i-know-it-is-off n1", "begin"),
    "takeover: the end": (last_server, "takeover --end", "end"),
}
