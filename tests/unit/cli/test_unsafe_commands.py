"""What --yes does not allow: these commands are refused, or need a consent of their own."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamail.admin import local_databases
from hamail.admin.local_databases import Database, ReplicatedDatabase
from hamail.admin.setup import init
from hamail.admin.setup.migration.plan import MigrationPlan
from hamail.admin.setup.migration.progress_record import Phase
from hamail.cli.app import App
from hamail.core.model.reason import Reason
from hamail.core.orders import config_effects
from hamail.services.drbd.setup import BackingDiskPlan, NewResource
from hamail.services.mail.setup import MailPlan, MailPlanner
from tests.unit.admin.setup.kit import DEVICE
from tests.unit.admin.setup.migration_kit import FOLDERS, MAIL, write
from tests.unit.cli import confirmation_scenes as scenes
from tests.unit.cli.confirmation_scenes import Stage, Terminal
from tests.unit.cli.confirmations.first_setup import INIT, JOIN, interrupted, invited
from tests.unit.cli.confirmations.leaving import ready_for_a_drill, spare_server
from tests.unit.cli.confirmations.storage import mail_outside_the_storage

FAILED, USAGE, REFUSED = 1, 2, 3


@pytest.fixture
def stage(backend, tmp_path, monkeypatch):
    return Stage(backend, tmp_path, monkeypatch)


@pytest.fixture
def outcome(run, stage):
    return lambda line, typed="": (run(*line.split(), typed=typed)[0], stage.effects())


def own_mail(stage):
    write(stage.machine.root / MAIL, "dear anna")
    stage.patch.setattr(MailPlanner, "plan", lambda _: MailPlan(folders=FOLDERS[:1]))


def test_init_shrinks_a_file_system_only_with_its_own_option(stage, outcome):
    scenes.bare_machine(stage)
    disk = BackingDiskPlan(device=DEVICE, size=1 << 30, shrink=True)
    mirrored, plan = NewResource(disk=disk, resource="mail", device="/dev/drbd0", nodes={}), init.plan_init
    stage.patch.setattr(init, "plan_init", lambda *given: replace(plan(*given), drbd=mirrored))
    assert outcome(f"{INIT} --yes") == (REFUSED, [])
    assert outcome(f"{INIT} --yes --shrink") == (0, ["begin_migration"])


def test_init_prepares_only_an_empty_disk(stage, outcome):
    scenes.bare_machine(stage)
    empty = "/2/040755/0/0/.//\n/2/040755/0/0/..//\n/11/040700/0/0/lost+found//\n"
    stage.machine.said[("debugfs",)] = (0, f"{empty}/12/040700/0/0/box//\n")
    assert outcome(f"{INIT} --yes --prepare-storage") == (REFUSED, [])
    stage.machine.said[("debugfs",)] = (0, empty)
    assert outcome(f"{INIT} --yes --prepare-storage") == (0, ["begin_migration"])


def test_init_leaves_no_mail_behind_on_the_first_server(stage, outcome):
    scenes.bare_machine(stage)
    own_mail(stage)
    stage.patch.setattr(
        "hamail.admin.setup.new_node.first_node.plan_migration",
        lambda _, record, __: MigrationPlan(record=record, surveys={}),
    )
    assert outcome(f"{INIT} --yes") == (REFUSED, [])
    assert outcome(f"{INIT} --yes --apply-mail-settings") == (0, ["begin_migration"])


def test_init_is_not_cancelled_once_the_mail_on_the_storage_counts(stage, outcome):
    interrupted(first=True, phase=Phase.HANDED_OVER)(stage)
    assert outcome("init --cancel --yes") == (REFUSED, [])


def test_join_sets_mail_aside_only_with_its_own_option(stage, outcome):
    invited()(stage)
    own_mail(stage)
    assert outcome(f"{JOIN} --yes --apply-mail-settings") == (REFUSED, [])
    assert outcome(f"{JOIN} --yes --apply-mail-settings --set-mail-aside") == (0, ["begin_migration"])


@pytest.mark.parametrize(
    ("options", "typed", "expected"),
    [
        ("--yes", b"y\ny\n", (REFUSED, [])),
        ("", b"n\ny\n", (REFUSED, [])),
        ("", b"y\ny\n", (0, ["begin_migration"])),
        ("--yes --set-databases-aside", b"", (0, ["begin_migration"])),
    ],
)
def test_join_sets_databases_aside_only_with_a_consent_of_its_own(stage, outcome, options, typed, expected):
    shop = SimpleNamespace(contents=lambda _: ["shop"], steps=lambda *_, **__: [])
    stage.patch.setattr(local_databases, "preparation_for", lambda _: shop)
    replicated = ReplicatedDatabase(
        database=Database(kind="mariadb", name="mariadb"), group="mail", node="n2", nodes={}
    )
    invited(databases=(replicated,))(stage)
    assert outcome(f"{JOIN} {options}", Terminal(typed)) == expected


def test_dissolve_is_refused_out_of_turn(stage, outcome):
    spare_server(stage)
    stage.backend.node = "n3"
    assert outcome("dissolve --keep n1 --yes") == outcome("dissolve --keep n1 --dry-run") == (REFUSED, [])


def test_dissolve_does_not_carry_out_a_plan_that_has_changed_during_the_question(stage, outcome):
    spare_server(stage)
    spec = stage.backend.st.spec

    def agree_after_a_change(*_):
        stage.change_state(spec=replace(spec, name="other"))
        return True

    stage.patch.setattr(App, "ask_yes_or_no", agree_after_a_change)
    assert outcome("dissolve --keep n1") == (REFUSED, [])


def test_mail_is_not_adopted_for_a_user_whom_the_other_server_lacks(stage, outcome):
    mail_outside_the_storage(stage)
    stage.patch.setattr("hamail.api.client.ControlClient.reports", lambda _: SimpleNamespace(node="n1", reports={}))
    stage.patch.setattr(
        "hamail.admin.setup.migration.joining_server.mismatched_users", lambda *_: ["anna is missing on n2"]
    )
    assert outcome("storage adopt --yes") == (REFUSED, [])


def test_the_spare_does_not_hide_its_own_mail_behind_a_link(stage, outcome):
    mail_outside_the_storage(stage)
    stage.backend.node = "n2"
    write(stage.machine.root / "proc/self/mountinfo", "")
    assert outcome("storage adopt --yes --force") == (REFUSED, [])


@pytest.mark.parametrize(
    "trouble",
    [{"node_changes": {"n2": {"alive": False}}}, {"candidates": ()}, {"quorum": False}],
    ids=["a node is down", "no node could take over", "no majority"],
)
def test_a_drill_cuts_no_power_in_a_cluster_that_is_unwell(stage, outcome, trouble):
    ready_for_a_drill(stage)
    vars(stage.backend).update(trouble)
    assert outcome("drill node-loss --prober elsewhere --yes") == (REFUSED, [])
    assert outcome("drill --abort --dry-run") == (USAGE, [])


@pytest.mark.slow
def test_a_node_that_was_not_fenced_is_replaced_only_when_its_name_is_typed(stage, outcome):
    scenes.four_nodes(stage)
    assert outcome("node replace n2 --yes --force") == (REFUSED, [])
    assert outcome("node replace n2", "y\ny\n") == (REFUSED, [])
    assert outcome("node replace n2 --yes --i-know-it-is-off n1") == (USAGE, [])
    assert outcome("node replace n2", "n2\ny\n") == (0, ["ChangeNodes"])


@pytest.mark.parametrize("retry", ["", "--request r-12345678"], ids=["hamailctl", "hamaild"])
class TestChangesOfTheNodes:
    """With a request id hamailctl skips its own checks, so that those of hamaild decide."""

    def test_a_node_that_is_heard_is_not_replaced(self, stage, outcome, retry):
        scenes.four_nodes(stage)
        stage.backend.node_changes = {}
        assert outcome(f"node replace n2 --i-know-it-is-off n2 --yes --force {retry}") == (REFUSED, [])

    def test_the_active_node_is_not_replaced(self, stage, outcome, retry):
        scenes.four_nodes(stage)
        stage.change_group(owner="n2")
        assert outcome(f"node replace n2 --i-know-it-is-off n2 --yes --force {retry}") == (REFUSED, [])

    def test_no_node_is_removed_that_the_majority_needs(self, stage, outcome, retry):
        scenes.four_nodes(stage)
        stage.backend.node_changes["n3"] = {"alive": False}
        assert outcome(f"node remove n4 --yes --force {retry}") == (REFUSED, [])

    @pytest.mark.slow
    def test_a_power_supply_is_forgotten_only_by_force(self, stage, outcome, retry):
        scenes.four_nodes(stage)
        stage.backend.config_effects = lambda spec: ((), config_effects.predict_effects(stage.backend.st, spec))
        line = "node replace n2 --i-know-it-is-off n2 --plug pdu=2 --yes"
        assert outcome(f"{line} {retry}") == outcome(f"{line} --dry-run") == (REFUSED, [])
        assert outcome(f"{line} --force") == (0, ["ChangeNodes"])


def test_a_running_group_is_stopped_and_removed_only_with_a_consent_of_its_own(stage, outcome):
    scenes.new_configuration(stage)
    stage.backend.told_effects = (Reason("effect.group_stopped", {"group": "mail", "node": "n1"}),)
    stage.patch.setattr("hamail.cli.commands.config.wait_stopped", lambda *_: None)
    assert outcome("config apply new.toml --yes", Terminal(b"y\n")) == (REFUSED, [])
    assert outcome("config apply new.toml", "y\ny\n") == (REFUSED, [])
    assert outcome("config apply new.toml", Terminal(b"y\nn\n")) == (REFUSED, [])
    assert outcome("config apply new.toml --yes --interrupt") == (0, ["RequestStop", "ApplyConfig"])


def test_a_server_that_still_runs_mail_does_not_leave_even_if_the_other_is_declared_gone(stage, outcome):
    spare_server(stage)
    stage.backend.node_changes, stage.backend.group_changes = {"n1": {"alive": False}}, {"held": True}
    assert outcome("dissolve --keep n1 --gone n1 --dry-run") == (REFUSED, [])
    stage.backend.group_changes = {}
    assert outcome("dissolve --keep n1 --gone n1 --dry-run") == (0, [])
