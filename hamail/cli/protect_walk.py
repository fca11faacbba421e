"""The dialogue of `hamailctl protect`, which offers the remaining set-up steps, such as backups and a fence test.

For each step, it runs the commands that an administrator could type.
"""

import shlex
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import chain

import click

from hamail.admin import spare_test
from hamail.admin.procedure.context import context_of_this_machine, require_root
from hamail.admin.protect import fence_test, first_backup, listing
from hamail.admin.protect.add_test_account import AddTestAccount
from hamail.admin.twin import procedure as twin
from hamail.admin.twin.messages import Difference, Remedy
from hamail.cli.app import App, ExitCode
from hamail.cli.commands.backup_setup import set_up_backups
from hamail.cli.commands.sync import sync_machine
from hamail.cli.procedures import Terminal, run_procedure
from hamail.cli.setup.account_questions import ask_for_account
from hamail.core.model.api_requests import ProtectionRequest
from hamail.core.model.protection import SAVING_STEPS, StepName
from hamail.disaster_recovery.backup.setting_up import saving_secrets
from hamail.disaster_recovery.backup.setting_up.secret_choice import SetupOptions
from hamail.monitoring import open_steps
from hamail.system.errors import HamailError, SetupError
from hamail.system.text.shell import shell_words

# The sentence that is printed before each step is offered.
PURPOSES = {
    StepName.SYNC: "Sync copies new accounts, settings and certificates to the spare, over SSH.",
    StepName.TWIN: "The spare needs the packages, users, programs and jobs of the active node.",
    StepName.NOTIFICATIONS: "A mail or a chat message reports each failover and alert.",
    StepName.BACKUPS: "A failover cannot undo a deletion. Regular backups can.",
    StepName.SAVED_SECRET: "If the servers are lost, nobody can read the backups without their secret.",
    StepName.SAVED_CA: "No node can join without the certificate authority (CA), which is in no backup.",
    StepName.TEST_ACCOUNT: "hamail tries logins and delivery with an existing mailbox that nobody else uses.",
    StepName.SWITCHOVER: "A switchover shows that the spare serves mail. Clients are disconnected briefly.",
    StepName.FENCE_TEST: "Only a real fence shows that the device hits the right server.",
}
SINGLE_SERVER_PURPOSES = PURPOSES | {
    StepName.NOTIFICATIONS: "A mail or a chat message reports each alert.",
    StepName.BACKUPS: "Regular backups bring mail back after a deletion, or after the loss of the server.",
    StepName.SAVED_SECRET: "If the server is lost, nobody can read the backups without their secret.",
}
# Maps what the administrator may type to one of the three choices.
ANSWERS = {"y": "yes", "yes": "yes", "l": "later", "later": "later", "n": "later", "no": "later", "never": "never"}


def confirm_saved(app: App, step: StepName, place: str) -> None:
    """Record in the cluster that the administrator has saved the step's secrets by hand. `place` may be empty."""
    machine = context_of_this_machine(app.client, Terminal(app)).machine
    items = saving_secrets.items_of(step, machine, app.client.state())
    shown = f"saved by hand: {place}" if place else "saved by hand"
    app.client.send_order(ProtectionRequest(what="saved", step=step, items=items, place=shown, reason=place))


def _parse_choice(typed: str) -> str:
    if typed.strip().lower() not in ANSWERS:
        raise click.BadParameter("answer yes, later or never")
    return ANSWERS[typed.strip().lower()]


def _ask(question: str) -> str:
    return str(click.prompt(question, err=True)).strip()


class ProtectDialogue:
    """Offers each open step to the administrator, and runs those that are accepted."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._cluster = app.client
        self._terminal = Terminal(app)
        self._me = self._cluster.status().node
        self._actions: dict[StepName, Callable[[], None]] = {
            StepName.SYNC: self._sync,
            StepName.TWIN: self._twin,
            StepName.NOTIFICATIONS: self._notifications,
            StepName.BACKUPS: self._backups,
            StepName.SAVED_SECRET: self._save_secret,
            StepName.SAVED_CA: partial(self._save, StepName.SAVED_CA),
            StepName.TEST_ACCOUNT: self._test_account,
            StepName.SWITCHOVER: self._switchover,
            StepName.FENCE_TEST: self._fence_test,
        }

    def run(self) -> bool:
        """Offer each open step. Return False if one has failed."""
        require_root("the walk")
        purposes = SINGLE_SERVER_PURPOSES if self._cluster.status().is_single else PURPOSES
        has_succeeded = True
        for step in StepName:
            # Without a backup repository, there is no secret to save.
            if step is StepName.SAVED_SECRET and not open_steps.repositories(self._cluster.state()):
                continue
            if step is StepName.TWIN:
                listing.compare_new_spares(self._cluster, self._app.socket)
            if listing.is_open(self._cluster, step):
                self._app.print(f"\n{step.value}", "bold")
                self._app.print(purposes[step])
                has_succeeded &= self._offer(step)
        return has_succeeded

    def _offer(self, step: StepName) -> bool:
        """Offer one step until it succeeds, or is postponed or declined. Return False if it is left failed."""
        has_failed = False
        while True:
            question = "Try again?" if has_failed else "Do this now?"
            default = "later" if has_failed else "yes"
            answers = "yes, later" if step is StepName.TWIN else "yes, later, never"
            answer = click.prompt(f"{question} ({answers})", default=default, value_proc=_parse_choice, err=True)
            if answer == "never" and step is not StepName.TWIN:
                self._cluster.send_order(ProtectionRequest(what="decline", step=step))
                self._app.print(f"Declined. To undo that: hamailctl protect --reopen {step.value}")
            if answer != "yes":
                return not has_failed
            try:
                self._carry_out(step)
            except SystemExit as end:  # The error has been printed.
                has_failed = True
                # The user has answered no to the step's own question, which is not a failure.
                if end.code == ExitCode.NOT_DONE and self._app.has_declined:
                    return True
            else:
                return True

    def _carry_out(self, step: StepName) -> None:
        """Run a step and wait until the cluster reports it as done. Raises SystemExit after printing an error."""
        self._app.has_declined = False
        try:
            self._actions[step]()
            self._terminal.progress("Waiting for the reports of the nodes")
            is_done = listing.wait_until_done(self._cluster, step)
        except HamailError as error:
            self._terminal.progress("")
            self._app.abort_with_error(error)
        except click.UsageError as error:
            self._app.abort(ExitCode.USAGE, error.format_message())
        self._terminal.progress("")
        details = [view.detail for view in self._cluster.status().steps if view.name is step]
        if not is_done:
            self._app.abort(ExitCode.FAILED, f"{step.value} is still open", details)
        self._app.print(f"Done: {''.join(details)}", "green")

    def _run(self, name: str, *arguments: str) -> None:
        """Run one of hamailctl's commands, with its own checks and questions."""
        root = click.get_current_context().find_root()
        assert isinstance(root.command, click.Group)
        command = root.command.commands[name]
        original_argv = self._app.argv
        self._app.argv = (name, *arguments)  # The advice after an error repeats this.
        self._app.print(f"Running: hamailctl {shell_words(*self._app.argv)}", "dim")
        try:
            with command.make_context(name, list(arguments), root) as context:
                command.invoke(context)
        finally:
            self._app.argv = original_argv

    def _sync(self) -> None:
        """Enable sync between this node and its partners, and run it. Raises SetupError for a pair of other nodes."""
        state = self._cluster.state()
        pairs = open_steps.unsynced_pairs(state)
        for other in (node for pair in pairs if self._me in pair for node in pair if node != self._me):
            self._run("sync", "enable", state.spec.nodes[other].address)
        for first, second in (pair for pair in pairs if self._me not in pair):
            hint = f"On {first}, run: hamailctl sync enable {state.spec.nodes[second].address}"
            raise SetupError(f"sync between {first} and {second} cannot be set up from here", hint)
        self._run("sync")

    def _twin(self) -> None:
        """Make the spares match the active node: copy what is safe to copy, then ask about each other difference."""
        for group in self._cluster.status().groups:
            if self._me not in group.nodes or not any(spare.proof for spare in group.candidates):
                continue
            options = twin.Options(group=group.name)
            document = sync_machine(self._app, options, yes=False)
            remaining = {
                difference.name: difference for differences in document.spares.values() for difference in differences
            }
            answers = {name: self._ask_about(difference) for name, difference in remaining.items()}
            copied = tuple(name for name, answer in answers.items() if answer == "copy")
            dismissed = tuple(name for name, answer in answers.items() if answer == "dismiss")
            if copied or dismissed:
                sync_machine(self._app, replace(options, copy=copied, dismiss=dismissed), yes=True)
            if "move" in answers.values():  # This comes last, because a move that is cancelled ends the step.
                self._move([remaining[name].command for name, answer in answers.items() if answer == "move"])
                spare_test.compare_again(self._app.socket, group.name, list(document.spares))

    def _move(self, commands: list[str]) -> None:
        """Run the hamailctl commands that resolve the chosen differences.

        All `storage adopt` commands are merged into one, so that mail stops only once.
        """
        adoptions = []
        for words in map(shlex.split, dict.fromkeys(commands)):
            if words[1:3] == ["storage", "adopt"]:
                adoptions.append(words[3:])
            else:
                self._run(*words[1:])
        if adoptions:
            self._adopt(adoptions)
            self._run("sync")  # Until the spare has the services' settings, a switchover is refused.

    def _adopt(self, adoptions: list[list[str]]) -> None:
        """Run `storage adopt` for all folders at once, or one by one if that is refused.

        A folder that cannot move must not keep the others from moving. It stays on the list of differences.
        """
        try:
            self._run("storage", "adopt", *chain.from_iterable(adoptions))
        except SystemExit as end:
            if end.code != ExitCode.REFUSED or len(adoptions) == 1:
                raise
            self._app.print("The folders are now tried one by one.")
            for options in adoptions:
                self._adopt_unless_refused(options)

    def _adopt_unless_refused(self, options: list[str]) -> None:
        try:
            self._run("storage", "adopt", *options)
        except SystemExit as end:  # The error has been printed.
            if end.code != ExitCode.REFUSED:
                raise

    def _ask_about(self, difference: Difference) -> str:
        self._app.print(f"{difference.name} {difference.detail}")
        if difference.is_essential:
            return "later"  # It can be neither copied nor dismissed.
        choices = ["move"] if difference.command else []
        choices += ["dismiss", "later"] if difference.remedy is Remedy.BY_HAND else ["copy", "dismiss", "later"]
        default = "move" if difference.remedy is Remedy.MOVE else "later"
        return str(click.prompt("What should be done?", type=click.Choice(choices), default=default, err=True))

    def _notifications(self) -> None:
        self._run("notify", "test" if open_steps.independent_channels(self._cluster.state()) else "add")

    def _backups(self) -> None:
        """Repair or set up the backup repositories, and wait until each has a good backup."""
        state = self._cluster.state()
        existing = open_steps.repositories(state)
        for name in sorted({name for group, name in existing if any(open_steps.backup_obstacles(state, group, name))}):
            set_up_backups(self._app, SetupOptions(name=name), yes=False)
        if open_steps.groups_without_backups(self._cluster.state()):
            self._app.print("The repository can be sftp:USER@HOST:/FOLDER, rest:https://USER@HOST/NAME,")
            self._app.print("s3:https://HOST/BUCKET, or a folder on a network share.")
            set_up_backups(self._app, SetupOptions(repository=_ask("Repository")), yes=False)
        state = self._cluster.state()
        for group, name in open_steps.repositories(state):
            if open_steps.has_good_backup(state, self._cluster.status(), group, name):
                continue
            job = first_backup.job_of(self._cluster, group, name)
            has_run_before = job.failure.error or (job.backup and job.backup.good_ms)
            if has_run_before and state.group(group.name).owner == self._me:
                self._run("backup", "run", "--group", group.name, "--repository", name)
            else:
                self._app.print("A first backup can take hours. It goes on if you leave with Ctrl-C.")
            first_backup.wait_for_backup(self._cluster, self._terminal, group, name)

    def _save_secret(self) -> None:
        """Save the backups' secret outside the cluster, together with the CA if that is here and still unsaved.

        The place and its password are then typed only once.
        """
        has_ca = self._me in open_steps.nodes_with_ca(self._cluster.state())
        if has_ca and listing.is_open(self._cluster, StepName.SAVED_CA):
            self._app.print("The certificate authority (CA) and the runbook are saved with it.")
            self._save(*SAVING_STEPS)
        else:
            self._save(StepName.SAVED_SECRET)

    def _save(self, *steps: StepName) -> None:
        self._app.print("Name a safe place outside the cluster: USER@HOST:FOLDER for SFTP, or a folder")
        self._app.print("on a network share or a removable disk. The copies are not encrypted.")
        run_procedure(self._app, partial(saving_secrets.SaveCopies, steps=steps, place=_ask("Place")), yes=False)

    def _test_account(self) -> None:
        for group in open_steps.groups_without_test_account(self._cluster.state()):
            account = ask_for_account(self._app)
            if account is None:
                raise SetupError("no test account was named", "Create a mailbox for it, as you do for a user")
            run_procedure(self._app, partial(AddTestAccount, group=group, account=account), yes=False)

    def _switchover(self) -> None:
        for group, nodes in open_steps.untried_moves(self._cluster.state()).items():
            state = self._cluster.state()
            spares = [node for node in state.spec.groups[group].nodes if node != state.group(group).owner]
            for node in [spare for spare in spares if spare in nodes] or spares[:1]:
                self._run("switchover", group, "--to", node, "--reason", "first switchover")

    def _fence_test(self) -> None:
        """Fence each node whose fence device is untested, and this node last."""
        for node in sorted(open_steps.untested_fences(self._cluster.state()), key=lambda name: name == self._me):
            fence_test.wait_until_settled(self._cluster, self._terminal)
            groups = [group for group in self._cluster.status().groups if node in group.nodes and not group.stopped]
            if not groups:
                raise SetupError(f"only a server that runs a group can be fenced, and those of {node} are stopped")
            if all(group.owner != node for group in groups):
                self._app.print(f"Only an active server can be fenced, so {groups[0].name} first moves to {node}.")
                self._run("switchover", groups[0].name, "--to", node, "--reason", "test of the fence device")
            fence_test.run_fence_test(self._cluster, self._terminal, node)
