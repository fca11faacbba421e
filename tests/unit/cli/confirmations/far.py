"""The questions of the far copy."""

from contextlib import nullcontext
from unittest.mock import MagicMock, Mock

from msgspec.structs import replace

from hamail.admin.far.link import Standing
from hamail.api.client import ControlClient
from hamail.cli.commands import far_copy
from hamail.core.model.cluster_spec import ResourceSpec
from tests.unit.cli.confirmation_scenes import bare_machine


def without_a_far_copy(stage, *resources):
    store = Mock(group=replace(stage.backend.st.spec.groups["mail"], resources=resources))
    stage.patch.setattr(far_copy, "working_on_store", lambda *_: nullcontext((store, Mock())))
    stage.patch.setattr(far_copy, "Link", MagicMock())
    stage.patch.setattr(far_copy, "Machine", Mock())
    stage.patch.setattr(far_copy, "_with_far_copy", lambda *_: "")
    stage.patch.setattr(ControlClient, "check_config", lambda *_: Mock(problems=(), refusals=()))
    stage.patch.setattr(far_copy.accounts, "make_plan", lambda *_: Mock(mounts=["/srv/mail"]))
    stage.ends_at(far_copy, "own_folder")


def with_a_far_copy(stage):
    without_a_far_copy(stage, ResourceSpec(name="far", agent="hamail:far", parameters={"server": "oslo"}))
    stage.patch.setattr(far_copy, "without_database", lambda *_: "")
    stage.ends_at(far_copy, "Merge")
    stage.ends_at(far_copy, "_apply")


def far_server(stage):
    bare_machine(stage)
    here = Mock(plan=Mock(group=stage.backend.st.spec.groups["mail"]), standing=Standing)
    stage.patch.setattr(far_copy, "FarServer", lambda: here)
    for module in ("far_copy", "takeover"):
        stage.patch.setattr(f"hamail.cli.commands.{module}.FAR_PLAN", stage.folder)
    stage.ends_at(here, "serve")
    stage.ends_at(here, "leave")


QUESTIONS = {
    "copies add": (without_a_far_copy, "copies add oslo --public-address 192.0.2.9", "own_folder"),
    "copies merge": (with_a_far_copy, "copies merge", "Merge"),
    "copies remove": (with_a_far_copy, "copies remove", "_apply"),
    "copies remove: a far server": (far_server, "copies remove", "leave"),
    "takeover: a far server": (far_server, "takeover", "serve"),
}
