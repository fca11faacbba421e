"""`hamailctl database add` and `remove` begin and end the replication of a database in a running cluster.

On a spare, they change only the local database. On the node that has the data, they also change the configuration, and
the group is stopped meanwhile. The configuration then shows how far an interrupted run has come.
"""

from abc import abstractmethod

from msgspec import Struct

from hamail.admin import certificate_renewal, local_databases
from hamail.admin.configuration import CANNOT_CHANGE, Configuration, Draft
from hamail.admin.group_stop import GroupStop
from hamail.admin.orders import unsent_order
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.api.client import OutcomeUnknown
from hamail.api.messages import OrderResult
from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.core.model.api_requests import CopyRequest
from hamail.core.model.state import ClusterState, CopyRecord
from hamail.system import work_records
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words

ADD = "database add"
REMOVE = "database remove"
# hamaild refuses to change replication while the group runs. That is no obstacle, because the group is stopped first.
STOP_REQUIRED = "refused.replication_changes"


class DatabaseResult(Struct, frozen=True, kw_only=True):
    """The result of `hamailctl database add` or `remove`."""

    order: OrderResult  # The change of the configuration, if this run has made one.
    summary: str
    next_step: str = ""


def data_node(state: ClusterState, group: str) -> str:
    """Return the node that has the current data, which is the node where the group runs or last ran."""
    nodes = state.spec.groups[group].nodes
    for node in (state.group(group).owner, state.group(group).former):
        if node is not None and node in nodes:
            return node
    return nodes[0]


class ReplicationChange(Procedure[DatabaseResult]):
    """The base of `database add` and `database remove`. `option` selects the database, as in "postgresql:15/main"."""

    detached = True

    def __init__(self, context: Context, option: str, group: str) -> None:
        super().__init__(context)
        self._option = option
        self._group = group
        self._configuration = Configuration(self.cluster, self.console)
        self._stop = GroupStop(self.cluster, self.console, group, reason=self.command)
        self._order = unsent_order()
        self._may_change_later = False  # True if a new configuration was sent, and its outcome is unknown.

    @property
    def command(self) -> str:
        return self._command_of(self.name)

    def _command_of(self, name: str) -> str:
        return f"hamailctl {name} {shell_words(self._option, self._group)}"

    def check(self) -> Plan:
        self._me = self.cluster.status().node
        self._state = self.cluster.state()
        spec = self._state.spec.groups.get(self._group)
        if spec is None or self._me not in spec.nodes:
            raise SetupError(f"{self._me} is not a node of a group called {self._group}")
        self._data_node = data_node(self._state, self._group)
        # The node with the data becomes the primary, and the others get copies.
        self._has_data = self._data_node == self._me
        self._spares = [node for node in spec.nodes if node != self._data_node]
        self._database, self._was_configured = local_databases.find_database(
            self._option, self._state.spec, self._group, self._me
        )
        addresses = {node: self._state.spec.nodes[node].address for node in spec.nodes}
        self._replicated = local_databases.ReplicatedDatabase(
            database=self._database, group=self._group, node=self._me, nodes=addresses
        )
        self._unfinished = self._find_unfinished()
        return self._plan()

    @abstractmethod
    def _plan(self) -> Plan: ...

    def _find_unfinished(self) -> set[str]:
        """Return which of ADD and REMOVE were interrupted for this database.

        One of them may take back the other. Raises SetupError if either is unfinished for another database.
        """
        interrupted = set()
        for work in work_records.read_all():
            if work.procedure not in (ADD, REMOVE):
                continue
            if work.command != self._command_of(work.procedure):
                raise SetupError(f"another {work.procedure} is unfinished", f"First finish it: {work.command}")
            interrupted.add(work.procedure)
        return interrupted

    def _require_usable(self, draft: Draft, *, hint: str = "", expected_problems: int = 0) -> None:
        """Refuse before anything is stopped if the cluster would not accept the new configuration."""
        try:
            parse_cluster(draft.source, "the new configuration")
        except ConfigError as error:
            raise SetupError(CANNOT_CHANGE, "", tuple(map(str, error.problems))) from None
        self._configuration.check(
            draft, hint=hint, expected_problems=expected_problems, expected_refusals=(STOP_REQUIRED,)
        )

    def _stop_step(self) -> Step:
        return Step(f"Stopping {self._group}", self._stop_group, no_return=True)

    def _stop_group(self) -> None:
        now_on = data_node(self._stop.stop(), self._group)
        if now_on != self._me:
            raise SetupError(f"{self._group} has moved to {now_on} in the meantime; no database was changed")

    def _apply_step(self, draft: Draft) -> Step:
        return Step("Changing the configuration", lambda: self._apply(draft))

    def _apply(self, draft: Draft) -> None:
        try:
            self._order = self._configuration.apply(draft, reason=self.command) or self._order
        except OutcomeUnknown:
            self._may_change_later = True
            raise

    def _start_step(self) -> Step:
        return Step(f"Starting {self._group}", self._start_group, no_return=True)

    def _start_group(self) -> None:
        for name in self._unfinished - {self.name}:
            work_records.forget(name)
        self._stop.end()

    def _is_configuration_as_before(self) -> bool:
        if self._may_change_later:
            return False
        resources = self.cluster.state().spec.groups[self._group].resources
        return self._was_configured == any(resource.name == self._database.name for resource in resources)


class AddDatabase(ReplicationChange):
    name = ADD

    def __init__(self, context: Context, option: str, group: str) -> None:
        super().__init__(context, option, group)
        self._has_begun_preparing = False

    def _plan(self) -> Plan:
        is_unfinished = ADD in self._unfinished
        if self._has_data and not self._was_configured:
            return self._plan_with_data()
        if self._has_data and self._unfinished:
            return Plan(steps=self._last_steps(), heading=f"The rest of {self.command} is carried out now.")
        if self._has_data:
            reason = f"{self._group} already replicates {self._database.title}"
            raise SetupError(reason, "To see its copies: hamailctl copies")
        if is_unfinished and not self._was_configured:
            # The other node's data was set aside, so this node must not become its copy.
            reason = f"{self._group} has moved to {self._data_node}, but the data of {self._database.title} is here"
            raise SetupError(reason, f"First bring it back: hamailctl switchover {self._group} --to {self._me}")
        return self._plan_for_spare()

    @property
    def _question(self) -> str:
        return f"Replicate {self._database.title} with the data of {self._data_node}?"

    def _key_step(self) -> Step:
        # The key is of no consequence until a database uses it.
        return Step("Fetching a key for replication", self._fetch_key, changes=False)

    def _fetch_key(self) -> None:
        certificate_renewal.provide_database_key(self._state.spec)

    def _plan_for_spare(self) -> Plan:
        actions = self._replicated.describe_steps(first=False)
        if names := self._database.user_databases():
            actions.append(f"these databases of {self._me} are then NO LONGER IN USE: {', '.join(names)}")
        prepare = Step(f"Preparing {self._database.title}", lambda: self._replicated.prepare(first=False))
        return Plan(steps=[self._key_step(), prepare], actions=actions, question=self._question)

    def _plan_with_data(self) -> Plan:
        database = self._database
        actions = self._replicated.describe_steps(first=True)
        actions.append(f"add the resource {database.name} to {self._group}, which is stopped meanwhile")
        draft = Draft(self._state)
        draft.add_database(self._group, database.name, f"hamail:{database.kind}", database.parameters)
        # The one expected problem is that this node's database is not prepared yet.
        hint = f"Run this command on {' and '.join(self._spares)} first."
        self._require_usable(draft, hint=hint, expected_problems=1)
        steps = [
            self._key_step(),
            self._stop_step(),
            Step(f"Preparing {database.title}", self._prepare_with_data),
            self._apply_step(draft),
            *self._last_steps(),
        ]
        return Plan(steps=steps, actions=actions, question=self._question)

    def _prepare_with_data(self) -> None:
        self._has_begun_preparing = True
        self._replicated.prepare(first=True)

    def _last_steps(self) -> list[Step]:
        steps = [self._start_step()]
        if self._database.kind in local_databases.NEED_A_SEED:
            steps.append(Step("Asking for the first copy", self._seed_spares))
        return steps

    def _seed_spares(self) -> None:
        """Ask for a first copy on each spare. The copying begins once the group runs.

        A repeated command skips a spare whose copy has already been begun.
        """
        name = self._database.name
        copies = self.cluster.state().group(self._group).copies.get(name, {})
        for node in self._spares:
            copy = copies.get(node, CopyRecord())
            has_begun = copy.seed or copy.current or copy.since_ms
            if not (self._was_configured and has_begun):
                self.cluster.send_order(CopyRequest(group=self._group, node=node, resource=name, what="seed"))

    def undo(self) -> bool:
        if not self._has_data:
            return False
        try:
            can_go_back = not self._was_configured and self._is_configuration_as_before()
            if can_go_back and self._has_begun_preparing:
                self._database.undo()
        finally:
            self._stop.start_if_ours()
        return can_go_back

    def result(self) -> DatabaseResult:
        if self._has_data:
            summary = f"{self._database.title} is replicated. To follow the first copy: hamailctl copies"
            return DatabaseResult(order=self._order, summary=summary)
        next_step = ""
        if not self._was_configured:
            next_step = f"Next, on {self._data_node}: {self.command}"
        elif self._database.kind in local_databases.NEED_A_SEED:
            next_step = f"To fetch the data: hamailctl copies seed {self._group} {self._me} {self._database.name}"
        return DatabaseResult(order=self._order, summary=f"{self._me} is ready for its copy.", next_step=next_step)


class RemoveDatabase(ReplicationChange):
    name = REMOVE

    def _plan(self) -> Plan:
        title = self._database.title
        question = f"Make {title} on {self._me} an ordinary database? Its data will no longer move with {self._group}."
        release = Step(f"Making {title} an ordinary database", self._replicated.stop_replicating)
        if not self._was_configured:
            steps = [release, self._start_step()] if self._unfinished else [release]
            return Plan(steps=steps, question=question)
        if not self._has_data:
            raise SetupError(f"{self._group} still replicates {title}", f"Run this on {self._data_node} first.")
        draft = Draft(self._state)
        draft.remove_resource(self._group, self._database.name)
        self._require_usable(draft)
        steps = [self._stop_step(), self._apply_step(draft), release, self._start_step()]
        return Plan(steps=steps, question=f"{question} {self._group} is stopped meanwhile.")

    def undo(self) -> bool:
        self._stop.start_if_ours()
        return self._was_configured and self._is_configuration_as_before()

    def result(self) -> DatabaseResult:
        next_step = ""
        if self._was_configured or self._unfinished:
            next_step = f"Next, on {' and '.join(self._spares)}: {self.command}"
        summary = f"{self._database.title} on {self._me} is no longer replicated."
        return DatabaseResult(order=self._order, summary=summary, next_step=next_step)
