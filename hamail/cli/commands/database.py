"""`hamailctl database` begins or ends the replication of a database in a running cluster."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click

from hamail.admin.setup import certificate_renewal, databases
from hamail.admin.setup.databases import NEED_A_SEED
from hamail.api.client import InvalidRequest, RequestRefused, SurelyNotDone
from hamail.api.messages import OrderResult
from hamail.cli.app import App, ExitCode, format_examples, json_command, stack_decorators, yes_option
from hamail.cli.options import MOVE_TIMEOUT_MS, group_argument
from hamail.cli.order_progress import (
    follow_events_until,
    placeholder_for_unsent_command,
    print_order_json,
    wait_stopped,
    wait_until,
)
from hamail.cli.views.text_formatting import join_with_and
from hamail.config.cluster import parse_cluster
from hamail.config.edits import with_database, without_database
from hamail.config.problem import ConfigError
from hamail.config.toml_editor import TomlEditError
from hamail.core.model.api_requests import ConfigRequest, CopyRequest, StartRequest, StopRequest
from hamail.core.model.state import ClusterState
from hamail.core.state.proof_of_stop import nodes_needing_cleanup
from hamail.core.wording import render_reason
from hamail.system.errors import SetupError

VERIFICATION_TIMEOUT_MS = 30_000
# The code with which hamaild refuses to change replication while the group runs. The `database` commands ignore this
# refusal in their advance check, because they stop the group before they apply the change.
STOP_REQUIRED_REFUSAL = "refused.replication_changes"


@click.group(epilog=format_examples("hamailctl database add mariadb"))
def database() -> None:
    """Begin or end the replication of PostgreSQL or MariaDB in a cluster that already runs. Root only.

    DATABASE is mariadb, postgresql, or one of several PostgreSQL clusters, such as postgresql:15/main.
    """


database_arguments = stack_decorators(
    click.argument("option", metavar="DATABASE"), group_argument, yes_option, json_command
)


@database.command(epilog=format_examples("hamailctl database add postgresql", "hamailctl database add mariadb mail"))
@database_arguments
def add(app: App, option: str, group: str, yes: bool) -> None:
    """Replicate DATABASE in GROUP. Run this first on each spare, and then on the active node, which must have the data.

    A spare's own data is set aside. On the active node, GROUP is stopped while the database restarts.
    """
    job = ReplicationChange(app, option, group)
    one = job.replicated.database
    if job.is_configured and job.has_data:
        app.abort(
            ExitCode.REFUSED, f"{group} already replicates {one.title}", hint="To see its copies: hamailctl copies"
        )
    steps = job.replicated.describe_steps(first=job.has_data)
    if job.has_data:
        with _explain_edit_error():
            source = with_database(job.state.config.source, job.spec, one.name, f"hamail:{one.kind}", one.parameters)
        # Check the new configuration, but tolerate one expected problem: this node's database is not yet prepared for
        # replication.
        job.check_config(source, f"Run this command on {join_with_and(job.spares)} first.", expected=1)
        steps.append(f"add the resource {one.name} to {group}, which is stopped meanwhile")
    elif names := one.user_databases():
        steps.append(f"these databases of {job.me} are then NO LONGER IN USE: {', '.join(names)}")
    for step in steps:
        app.print(f"  - {step}")
    app.confirm(f"Replicate {one.title} with the data of {job.data_node}?", yes)
    certificate_renewal.provide_database_key(job.state.spec)
    if not job.has_data:
        job.replicated.prepare(first=False)
        print_order_json(app, placeholder_for_unsent_command(0))
        app.print(f"{job.me} is ready for its copy.", "bold green")
        if not job.is_configured:
            app.print(f"Next, on {job.data_node}: {job.command_line}")
        elif one.kind in NEED_A_SEED:
            app.print(f"To fetch the data: hamailctl copies seed {group} {job.me} {one.name}")
        return
    with job.group_stopped():
        job.replicated.prepare(first=True)
        done = job.apply_config(source, undo=one.undo)
    if one.kind in NEED_A_SEED:
        job.seed_spares()
    print_order_json(app, done)
    app.print(f"{one.title} is replicated. To follow the first copy: hamailctl copies", "bold green")


@database.command(epilog=format_examples("hamailctl database remove postgresql"))
@database_arguments
def remove(app: App, option: str, group: str, yes: bool) -> None:
    """End the replication of DATABASE in GROUP. Run this first on the active node, and then on each spare.

    Each server keeps its data as an ordinary database that starts at boot. GROUP is stopped while that is arranged.
    """
    job = ReplicationChange(app, option, group)
    one = job.replicated.database
    done = placeholder_for_unsent_command(0)
    question = f"Make {one.title} on {job.me} an ordinary database? Its data will no longer move with {group}."
    if not job.is_configured:
        app.confirm(question, yes)
        job.replicated.stop_replicating()
    elif not job.has_data:
        app.abort(ExitCode.REFUSED, f"{group} still replicates {one.title}", hint=f"Run this on {job.data_node} first.")
    else:
        with _explain_edit_error():
            source = without_database(job.state.config.source, job.spec, one.name)
        job.check_config(source)
        app.confirm(f"{question} {group} is stopped meanwhile.", yes)
        with job.group_stopped():
            done = job.apply_config(source)
            job.replicated.stop_replicating()
        app.print(f"Next, on {join_with_and(job.spares)}: {job.command_line}")
    print_order_json(app, done)
    app.print(f"{one.title} on {job.me} is no longer replicated.", "bold green")


@contextmanager
def _explain_edit_error() -> Iterator[None]:
    try:
        yield
    except TomlEditError:
        hint = "Give each resource a table of its own: hamailctl config edit"
        raise SetupError("the layout of the configuration cannot be changed automatically", hint) from None


class ReplicationChange:
    """Adds or removes the replication of one database, working from this node. The methods raise SetupError."""

    def __init__(self, app: App, option: str, group: str) -> None:
        if os.geteuid() != 0:
            raise SetupError("only root can change a database")
        app.is_mutating = True
        self.app = app
        self.me = app.client.status().node
        self.state = app.client.state()
        spec = self.state.spec.groups.get(group)
        if spec is None or self.me not in spec.nodes:
            raise SetupError(f"{self.me} is not a node of a group called {group}")
        self.spec = spec
        self.command_line = " ".join(["hamailctl", *(word for word in app.argv if not word.startswith("-"))])
        self.data_node = self._find_data_node(self.state)
        self.has_data = self.data_node == self.me
        self.spares = [node for node in spec.nodes if node != self.data_node]
        one, self.is_configured = databases.find_database(option, self.state.spec, group, self.me)
        nodes = {node: self.state.spec.nodes[node].address for node in spec.nodes}
        self.replicated = databases.ReplicatedDatabase(database=one, group=group, node=self.me, nodes=nodes)

    def _find_data_node(self, state: ClusterState) -> str:
        """Return the node that has the current data, which is the node where the group runs or last ran."""
        g = state.group(self.spec.name)
        nodes = self.spec.nodes
        return next(node for node in (g.owner, g.former, *nodes) if node is not None and node in nodes)

    def check_config(self, source: str, hint: str = "", expected: int = 0) -> None:
        """Raise SetupError if the new configuration is invalid, so that the command ends before anything is stopped.

        `expected` is the number of problems to tolerate because they are known to be temporary.
        """
        error = "the configuration cannot be changed; nothing was done"
        try:
            parse_cluster(source, "the new configuration")
        except ConfigError as wrong:
            raise SetupError(error, "", tuple(map(str, wrong.problems))) from None
        found = self.app.client.check_config(source)
        refusals = [render_reason(cause) for cause in found.refusal_causes if cause.code != STOP_REQUIRED_REFUSAL]
        if len(found.problems) > expected or refusals:
            raise SetupError(error, hint, (*found.problems, *refusals))

    @contextmanager
    def group_stopped(self) -> Iterator[None]:
        """Keep the group stopped during the block. If the group was running, restart it afterwards, even on failure."""
        app = self.app
        group = self.spec.name
        was_running = self.state.group(group).stopped is None
        done = (
            app.client.send_order(StopRequest(group=group, reason=self.command_line))
            if was_running
            else placeholder_for_unsent_command(0)
        )
        wait_stopped(app, done, group, MOVE_TIMEOUT_MS)
        try:
            if (home := self._find_data_node(app.client.state())) != self.me:
                raise SetupError(f"{group} has moved to {home} in the meantime; no database was changed")
            yield
        finally:
            if was_running:
                start = app.client.send_order(StartRequest(group=group, force=True, reason=self.command_line))
        if not was_running:
            self._wait_until_verified_stopped()
            app.print(f"{group} stays stopped until you run: hamailctl start {group}")
            return
        state = wait_until(
            app, start, f"the start of {group}", MOVE_TIMEOUT_MS, lambda s: s.group(group).move != start.index
        )
        if state.group(group).phase != "active":
            app.abort(ExitCode.FAILED, f"{group} has not started again", hint=f"Details: hamailctl why {group}")

    def _wait_until_verified_stopped(self) -> None:
        """Wait until the nodes have verified that all of the group's resources are stopped.

        The group cannot be started again before that verification.
        """

        def is_verified(state: ClusterState) -> bool:
            name = self.spec.name
            return not nodes_needing_cleanup(state.spec.groups[name], name, state.group(name), state.node)

        state = self.app.client.state()
        if not is_verified(state):
            follow_events_until(
                self.app, state.applied, VERIFICATION_TIMEOUT_MS, is_verified
            )  # A node that is off cannot verify the stop. In that case the wait times out, and the command continues.

    def apply_config(self, source: str, undo: Callable[[], None] = lambda: None) -> OrderResult:
        order = ConfigRequest(source=source, expected_revision=self.state.config.revision, reason=self.command_line)
        try:
            return self.app.client.send_order(order)
        except (InvalidRequest, RequestRefused, SurelyNotDone):
            undo()
            raise

    def seed_spares(self) -> None:
        """Request a full initial copy of the database on each spare node. Copying begins once the group runs."""
        for node in self.spares:
            name = self.replicated.database.name
            self.app.client.send_order(CopyRequest(group=self.spec.name, node=node, resource=name, what="seed"))
