"""The procedure `backup setup` for a mail server in containers. It makes the suite's own backup command a job.

The job starts after the containers, so a move kills it first. What it has started in Docker ends with the containers.
"""

from functools import partial

from msgspec.structs import replace

from hamail.admin import local_node
from hamail.admin.configuration import Configuration, Draft
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.sync import admission
from hamail.core.model import stack_backups
from hamail.core.model.api_requests import RestartRequest
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.state import ClusterState, Phase
from hamail.core.state.placement_vetoes import maintenance_reason
from hamail.disaster_recovery.backup.choices import choose_group, command_line
from hamail.disaster_recovery.backup.setting_up import handover, stack_output, stack_script
from hamail.disaster_recovery.backup.setting_up.secret_choice import SetupOptions
from hamail.disaster_recovery.backup.setting_up.setup import BackupSetupDocument
from hamail.disaster_recovery.backup.setting_up.stack_script import SCRIPT, SCRIPT_HANDOVER, ScriptHandover
from hamail.monitoring.alerts.thresholds import threshold_of
from hamail.services.backup.settings import FIRST
from hamail.services.docker import engine, mail_ports
from hamail.system.errors import SetupError
from hamail.system.text.durations import parse_interval

AGENT = "hamail:job"
USUAL_NAME = "suite-backup"  # The name of the job if a repository has the first name.
USUAL_INTERVAL = "1d"
CAUTION = "hamail cannot read such a backup. Let the command store it away from these servers, and try a restore"


def chosen_stack(state: ClusterState, options: SetupOptions) -> GroupSpec | None:
    """Return the group with a stack that the options mean, or None if they are for a repository."""
    groups = [group for group in state.spec.groups.values() if GroupParts(group).file_systems]
    if options.group:
        groups = [state.spec.groups[choose_group(state, options.group)]]
    stacks = [group for group in groups if GroupParts(group).stack]
    asks_for_stack = options.command or options.folder or options.destination
    if asks_for_stack and not stacks:
        hint = "Name a repository instead: hamailctl backup setup REPOSITORY"
        raise SetupError("--command, --folder and --destination are only for a mail server in containers", hint)
    has_only_command = stacks == groups and all(
        stack_backups.job_in(one) and not GroupParts(one).backups for one in stacks
    )
    names_repository = options.repository or options.secret
    if not stacks or not (asks_for_stack or (has_only_command and not names_repository)):
        return None
    return stacks[0] if len(stacks) == 1 else state.spec.groups[choose_group(state, "")]


class StackBackupSetup(Procedure[BackupSetupDocument]):
    """Installs the command on each mail server, and then schedules it.

    Without a command in the options, it passes on the script that this server has.
    """

    name = "backup setup"

    def __init__(self, context: Context, options: SetupOptions, group: str) -> None:
        super().__init__(context)
        self._options = options
        self._group_name = group
        self._configuration = Configuration(self.cluster, self.console)

    @property
    def command(self) -> str:
        """The suite's command is left out, because it may contain a password. The first change stores it."""
        options = self._options
        name = "" if options.name == FIRST else options.name
        return command_line("backup", "setup", name=name, group=self._group_name, every=options.every)

    def check(self) -> Plan:
        state = self.cluster.state()
        options = self._options
        self._me = local_node.own_name()
        self._spec = state.spec
        self._group = state.spec.groups[self._group_name]
        self._job = stack_backups.job_in(self._group)
        is_taken = options.name == FIRST and GroupParts(self._group).backups
        self._job_name = self._job.name if self._job else USUAL_NAME if is_taken else options.name
        if (
            replace(options, name=FIRST, group="", every="", command="", folder=None, destination=None)
            != SetupOptions()
        ):
            raise SetupError("the options for a repository do not go with --command")
        self._require_active_here(state)
        self._draft()  # This refuses a name that is taken. The nodes can check the rest only once they have the unit.
        self._script, action = self._choose_script()
        schedule = f"every {self._new_interval}" if self._new_interval else "by its present schedule"
        return Plan(
            actions=[action, f"run it as root on the active node, {schedule}", "raise an alert if it fails or is late"],
            warnings=[CAUTION, *self._warnings_of_interval()],
            question=f"Set up backups of {self._group_name}?",
            steps=[
                Step("Contacting the other servers", partial(self._tell_others, ""), changes=False),
                Step("Storing the command", partial(stack_script.install, self.machine, self._script)),
                Step("Handing over the command", partial(self._tell_others, self._script)),
                Step("Scheduling the backups", self._schedule),
            ],
        )

    def result(self) -> BackupSetupDocument:
        return BackupSetupDocument(
            repository="",
            name=self._job_name,
            created=False,
            groups=[self._group_name],
            servers=sorted(self._group.nodes),
            secret_file="",
        )

    @property
    def _new_interval(self) -> str:
        """The time between two runs, or "" if the job keeps its schedule."""
        return self._options.every or ("" if self._job else USUAL_INTERVAL)

    def _require_active_here(self, state: ClusterState) -> None:
        name = self._group_name
        group_state = state.group(name)
        if group_state.phase is not Phase.ACTIVE or maintenance_reason(state, name):
            raise SetupError(f"{name} is not running normally", "See: hamailctl status")
        if group_state.owner != self._me:
            raise SetupError(f"{name} is active on {group_state.owner}", "Run this there")

    def _choose_script(self) -> tuple[str, str]:
        """Return the script's text, and the action that describes it."""
        place = f"in {SCRIPT} on {' and '.join(self._group.nodes)}"
        command = self._options.command.strip()
        installed = stack_script.installed_script(self.machine)
        if installed and not command:
            if self._options.folder or self._options.destination:
                raise SetupError("--folder and --destination need --command")
            return installed, f"keep this server's backup command {place}"
        if not command:
            raise SetupError("this server has no backup command", f"Run: {stack_backups.SETUP_COMMAND}")
        given = self._options.destination
        destination = str(given.absolute()) if given else stack_output.folder_named_in(command)
        if not destination:
            raise SetupError("it is not clear where the command writes its backup", "Add --destination FOLDER")
        folder = str(self._options.folder.absolute()) if self._options.folder else self._project_folder()
        verb = "replace" if installed else "store"
        action = f"{verb} the backup command {place}; it starts in {folder}, and must write to {destination}"
        return stack_script.script_for(command, folder, destination), action

    def _project_folder(self) -> str:
        """Return the folder of the Compose project that receives the mail, or "/" if there is none."""
        try:
            containers = engine.read_containers(self.machine)
        except OSError as error:
            raise SetupError(f"Docker's data cannot be read: {error}", "Add --folder FOLDER") from None
        receiving = [container for container in containers if container.publishes(mail_ports.SMTP)]
        return next((container.project_folder for container in receiving if container.is_in_use), "") or "/"

    def _warnings_of_interval(self) -> list[str]:
        limits = threshold_of(self._spec.thresholds, "backup_age")
        limit = limits.warning or limits.critical
        if not self._new_interval or not limit or parse_interval(self._new_interval) < limit.amount * 1000:
            return []
        return ["each backup will count as overdue, until you raise backup_age in [thresholds]: hamailctl config edit"]

    def _draft(self) -> Draft:
        name = self._job_name
        parameters = {"every": self._new_interval} if self._new_interval else {}
        draft = self._configuration.draft()
        if self._job:
            if parameters and self._job.parameters.get("at"):
                raise SetupError(f"the job {name} runs at fixed times", "To change them: hamailctl config edit")
            draft.set_resource(self._group_name, name, {}, parameters)
            return draft
        if any(resource.name == name for resource in self._group.resources):
            raise SetupError(f"{self._group_name} has another resource called {name}", "Add --name NAME")
        stack = GroupParts(self._group).stack
        assert stack is not None
        keys = {"agent": AGENT, "after": [stack.name], "critical": False}
        draft.set_resource(self._group_name, name, keys, {"unit": stack_backups.UNIT, **parameters})
        return draft

    def _tell_others(self, script: str) -> None:
        for node in self._group.nodes:
            if node == self._me:
                continue
            admission.require_admitted(self.machine, self.cluster, node)
            request = SCRIPT_HANDOVER.encode(ScriptHandover(node=node, script=script))
            if error := handover.send_encoded(self._spec, self._me, node, request):
                hint = "It must be online, and have sync set up: hamailctl sync enable"
                raise SetupError(f"{node} cannot receive the backup command", hint, (error,))

    def _schedule(self) -> None:
        stack_output.forget_size(stack_output.destination_of(self._script))
        self._configuration.apply(self._draft(), reason=self.name)
        jobs = [job for job in self.cluster.status().jobs if job.group == self._group_name]
        has_failed = any(job.resource == self._job_name and job.failure.error for job in jobs)
        if has_failed:  # A restart gives a failed job another try.
            self.cluster.send_order(RestartRequest(group=self._group_name, resource=self._job_name, reason=self.name))
        when = "within a minute" if has_failed or not self._job else "when the next backup is due"
        self.console.say(f"Backups are set up. The command runs {when}.", "bold green")
        self.console.say(f"To see its output: journalctl -u {stack_backups.UNIT}")
