"""`backup setup --command`, for a mail server in containers."""

from types import SimpleNamespace

from hamail.admin import local_node
from hamail.admin.ssh import single
from hamail.admin.sync import admission
from hamail.config.node_settings import consent_file
from hamail.core.model import stack_backups
from hamail.disaster_recovery.backup.setting_up import handover, stack_script
from hamail.disaster_recovery.backup.setting_up.secret_choice import SetupOptions
from hamail.disaster_recovery.backup.setting_up.stack_setup import StackBackupSetup
from hamail.services.base.setup_host import Machine
from hamail.services.docker import engine
from hamail.system.programs import Result
from tests.unit.admin.protect.kit import STACK
from tests.unit.procedures.kit import Scene, files_in
from tests.unit.procedures.small_cluster import SmallCluster


class StackBackupIsSetUp(Scene):
    procedure = StackBackupSetup

    def __init__(self, folder, patch):
        self.folder = folder / "machines"
        self.project = folder / "the project"
        self.project.mkdir()
        self.machines = {node: Machine(self.folder / node, lambda words: Result(words[0], 0)) for node in ("n1", "n2")}
        self.machine = self.machines["n1"]
        self.machine.root.mkdir(parents=True)
        self.cluster = SmallCluster(STACK)
        self.options = SetupOptions(command="./backup.sh all", destination=folder)
        self.ssh_error = ""
        smtp = SimpleNamespace(publishes=lambda port: port == 25, is_in_use=True, project_folder=str(self.project))
        patch.setattr(engine, "read_containers", lambda _: [smtp])
        patch.setattr(local_node, "own_name", lambda: self.cluster.backend.node)
        patch.setattr(admission, "require_admitted", lambda *_: None)
        patch.setattr(handover, "send_encoded", self.send)

    def send(self, spec, _me, node, data):
        request = stack_script.SCRIPT_HANDOVER
        handler = request.answered_by(lambda message: stack_script.receive(self.machines[node], spec, node, message))
        return self.ssh_error or request.decode_answer(single.answer_once([handler], data)).error

    @property
    def job(self):
        return stack_backups.job_in(self.cluster.state().spec.groups["mail"])

    def scripts(self):
        return [stack_script.installed_script(machine) for machine in self.machines.values()]

    def make(self, context):
        return StackBackupSetup(context, self.options, "mail")

    def snapshot(self):
        return files_in(self.folder), self.cluster.state().config.source

    def after_interruption(self):
        if self.job:
            self.verify()

    def verify(self):
        assert self.job.after == ("containers",) and not self.job.critical
        script = stack_script.script_for(self.options.command, str(self.project), str(self.options.destination))
        assert self.scripts() == [script] * 2
        for machine in self.machines.values():
            assert machine.path(stack_script.UNIT_FILE).exists()
            assert machine.path(consent_file(self.job.parameters["unit"])).exists()
