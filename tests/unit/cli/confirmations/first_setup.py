"""The questions of init and join."""

from hamail.admin.setup.join import JoinPlan
from hamail.admin.setup.migration.progress_record import MigrationRecord, RecordStore
from hamail.admin.setup.migration.steps import Migration
from hamail.cli.setup.init_questions import InitQuestions
from hamail.config.cluster import parse_cluster
from hamail.pki.ca_store import CaStore
from hamail.pki.enrolment.messages import JoinOffer, MailFolders
from tests.unit.admin.setup.kit import DEVICE
from tests.unit.admin.setup.migration_kit import write
from tests.unit.api.nodes_kit import SOURCE
from tests.unit.cli.confirmation_scenes import STORAGE, bare_machine
from tests.unit.cli.setup_kit import GOOD

INIT = (
    "init --cluster mail --node n1=10.0.0.11 --node n2=10.0.0.12 --witness n3=10.0.0.13 --vip 10.0.0.100/24 "
    f"--device {DEVICE} --mount /srv/mail --fstype ext4 --no-fencing test --database none"
)


JOIN = f"join {GOOD}"


class Answered(InitQuestions):
    """The options answer all questions of init but the last, and nobody wants to change an answer."""

    def __init__(self, app, machine):
        super().__init__(app, machine, yes=True)

    def choose_answer_to_change(self):
        return False


def interrupted(*, first, **recorded):
    def scene(stage):
        bare_machine(stage)
        write(stage.layout.etc / "cluster.toml", SOURCE)
        RecordStore(stage.layout.etc).save(MigrationRecord(storage=STORAGE, vips=(), first=first, **recorded))
        write(stage.layout.etc / "node.toml", 'node = "n1"\n')
        CaStore(stage.machine.path("/var/lib/hamail-issuer")).create("mail")
        stage.patch.setattr(Migration, "recover", lambda *_: "")
        for step in ("format_disk", "switch", "remove_copies"):
            stage.ends_at(Migration, step)

    return scene


def invited(storage=STORAGE, databases=()):
    def scene(stage):
        class Joining:
            def __init__(self, *_):
                pass

            def preview(self, **_):
                plan = self.plan()
                return JoinOffer(node=plan.node, witness=plan.witness, configuration=SOURCE, rejoining=False), plan.spec

            def plan(self, **_):
                return JoinPlan(
                    node="n2" if storage else "n3", witness=not storage, spec=parse_cluster(SOURCE, "the test"),
                    rejoining=False, watchdog=None, storage=storage, vips=(), mail_folders=MailFolders(), remarks=(),
                    databases=databases,
                )  # fmt: skip

            apply = None

        bare_machine(stage)
        stage.patch.setattr("hamail.admin.setup.new_node.further_node.JoinSession", Joining)
        stage.ends_at(Joining, "apply")

    return scene


ANSWERED_QUESTIONS = ("hamail.cli.setup.terminal.InitQuestions", lambda app, machine, *_: Answered(app, machine))
QUESTIONS = {
    "init": (bare_machine, INIT, "begin_migration"),
    "init: continued": (interrupted(first=True), "init", "format_disk"),
    "init: cancelled": (interrupted(first=True), "init --cancel", "remove_copies"),
    "join": (invited(), JOIN, "begin_migration"),
    "join: a witness": (invited(storage=None), f"{JOIN} --witness", "apply"),
    "join: continued": (interrupted(first=False), JOIN, "switch"),
}
