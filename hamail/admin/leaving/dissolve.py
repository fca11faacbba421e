"""`hamailctl dissolve` ends the cluster, and leaves one server that runs mail without hamail.

The administrator runs it on each node:

1. Check that it is this node's turn (`leaving_order`), and plan (`boot_plan`, `replication`, `reservations`).
2. On the server that keeps mail, switch maintenance on. Any other node goes into standby (this module).
3. Announce that this node leaves (this module). While its vote is still needed, the command ends here.
4. Rename node.toml, end sync, and stop hamail (`departure`, which also runs the remaining steps).
5. Remove the disks' reservations (`reservations`), and end replication (`replication`).
6. On the server that keeps mail, mark the storage, and let mail start at boot (`boot_plan`).
7. Send a test mail there (this module).

The server that keeps mail mounts its disk from /etc/fstab. If hamail could still mount the disk on any node, the two
mounts could destroy the file system. `leaving_order` rules that out for the other servers, and `departure` for this
one.
"""

from collections.abc import Callable, Iterable
from functools import partial

from msgspec import Struct

from hamail.admin import own_units
from hamail.admin.leaving import boot_plan, departure, replication, reservations
from hamail.admin.leaving.departure import DissolveRecord
from hamail.admin.leaving.leaving_order import LeavingOrder
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.admin.setup.single.parts import require_no_far_takeover
from hamail.core.model.api_requests import MaintenanceRequest, ScopedMaintenanceRequest, StandbyRequest
from hamail.core.model.base import NodeName
from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.mailtest import MailTest, MailTestOrder
from hamail.monitoring.unfinished_work import require_no_work_on
from hamail.services.job import cron
from hamail.services.mail.mailtest import MailTestRun
from hamail.system.dissolve_record import DISSOLVE, RECORD_FILE
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words
from hamail.system.waiting import wait_until

WAIT_S = 60.0  # How long to wait until the cluster has recorded a step. The time of `detection` is added.


class DissolveDocument(Struct, frozen=True, kw_only=True):
    """`hamailctl dissolve --json` prints this document.

    `left` is true once this node has left the cluster. It is false after --dry-run, and while the cluster still needs
    this node's vote. `test_mail` is the result of the test with which the server that keeps mail ends.
    """

    node: NodeName
    keep: NodeName
    plan: tuple[str, ...]
    left: bool
    test_mail: MailTest | None = None


class Dissolve(Procedure[DissolveDocument]):
    """The procedure of `hamailctl dissolve`.

    `keep` is the server that keeps running mail. `gone` lists the nodes on which hamail will never run again.
    """

    name = DISSOLVE
    detached = True

    _record: DissolveRecord

    def __init__(self, context: Context, keep: str, gone: tuple[str, ...] = ()) -> None:
        super().__init__(context)
        self._keep = keep
        self._gone = frozenset(gone)
        self._actions: list[str] = []
        self._test_mail: MailTest | None = None
        self._is_vote_needed = False  # If this becomes True, the steps that would stop hamaild are skipped.

    @property
    def command(self) -> str:
        words = ["hamailctl", "dissolve", "--keep", self._keep]
        for node in sorted(self._gone):
            words += ["--gone", node]
        return shell_words(*words)

    def check(self) -> Plan:
        if not self.machine.has_systemd():
            raise SetupError("dissolve needs a machine with systemd")
        is_node = departure.is_node(self.machine)
        # A machine that is no node any more has already begun to leave, and continues with its saved plan.
        record = self._make_record() if is_node else departure.load_record(self.machine)
        if not record.keep:
            raise SetupError("this machine is being erased", "To finish that: hamailctl node erase")
        if record.keep != self._keep:
            raise SetupError(f"this node has already left with --keep {record.keep}")
        self._record = record
        if record.finished:
            return Plan(steps=())
        steps = self._steps_to_withdraw() if is_node else []
        for step in departure.steps_to_leave(self.machine, record):
            steps.append(Step(step.name, partial(self._unless_vote_is_needed, step), no_return=step.no_return))
        if record.mail_test:
            steps.append(Step("Sending a test mail", partial(self._send_test_mail, record.mail_test), changes=False))
        self._actions = _describe(record)
        warnings = self._jobs_that_will_stop()
        if is_node and any(GroupParts(group).far_copy for group in self.cluster.state().spec.groups.values()):
            warnings.append("The far server will report this site as silent, until you run hamailctl far remove there.")
        question = f"Remove {record.node} from the cluster {record.cluster} permanently?"
        return Plan(steps=steps, actions=self._actions, warnings=warnings, question=question)

    def _jobs_that_will_stop(self) -> list[str]:
        """Name the administrator's jobs, such as a backup, that ask hamail whether this server has the mail."""
        if self._record.node != self._keep:
            return []
        mounts = [disk.directory for disk in self._record.boot.disks]
        jobs = cron.jobs_that_ask_hamail(self.machine, mounts)
        return [f"{job.place} needs hamailctl, and will no longer run. Remove that guard afterwards." for job in jobs]

    def result(self) -> DissolveDocument:
        has_left = not departure.is_node(self.machine) and departure.load_record(self.machine).finished
        return DissolveDocument(
            node=self._record.node, keep=self._keep, plan=tuple(self._actions), left=has_left, test_mail=self._test_mail
        )

    def _send_test_mail(self, order: MailTestOrder) -> None:
        self._test_mail = MailTestRun(order).run()

    def _leaving_order(self) -> LeavingOrder:
        return LeavingOrder(self.cluster.status(), self.cluster.state(), self._keep, self._gone)

    def _wait_for(self, condition: Callable[[LeavingOrder], bool], problem: str) -> LeavingOrder:
        limit_s = WAIT_S + self.cluster.state().spec.detection_ms / 1000
        if not wait_until(lambda: condition(self._leaving_order()), limit_s):
            raise SetupError(problem)
        return self._leaving_order()

    def _up_to_date_leaving_order(self) -> LeavingOrder:
        """Return the leaving order once the cluster has registered the previous node's departure."""
        order = self._leaving_order()
        # The server that keeps mail has announced that it leaves, so wait until its hamaild has really stopped.
        if order.status.node != self._keep and order.has_left(self._keep):
            if not order.is_dissolved:
                self.console.progress(f"Waiting about 15 s to be sure that hamail has stopped on {self._keep}")
            problem = f"{self._keep} has not finished: run `{order.command}` there again"
            return self._wait_for(lambda now: now.is_dissolved, problem)
        if self._gone:
            return order
        # The node that left may have been the coordinator. Wait for an election, if enough nodes are alive for one.
        problem = "the nodes have no coordinator"
        return self._wait_for(lambda now: now.status.quorum or not now.is_majority_alive, problem)

    def _make_record(self) -> DissolveRecord:
        order = self._up_to_date_leaving_order()
        if not order.is_dissolved:  # Without hamail, nothing would keep the services from a half-replaced store.
            require_no_work_on(order.status, order.state.spec.groups)
        order.require_turn_to_leave()
        if not self._gone:
            require_no_far_takeover(order.status)
        me = order.status.node
        groups = order.state.spec.groups.values()
        saved = self._plan_from_before_a_reboot(order)
        if saved:
            return saved
        if me != self._keep and not order.is_dissolved:
            boot_plan.check_spare(groups, self.machine)
        copies = replication.find_replicated_data(groups, me, self.machine)
        return DissolveRecord(
            cluster=order.state.spec.name,
            node=me,
            keep=self._keep,
            boot=boot_plan.plan_boot(groups, self.machine, copies) if me == self._keep else boot_plan.BootPlan(),
            copies=copies,
            disk_keys=reservations.keys_of(order.state.spec, me) if me == self._keep else {},
            watchdog=own_units.unstoppable_watchdog(self.machine),
            config_revision=order.state.config.revision,
            mail_test=_mail_test_of(groups) if me == self._keep else None,
        )

    def _plan_from_before_a_reboot(self, order: LeavingOrder) -> DissolveRecord | None:
        """Return the saved plan of the server that keeps mail, if that server has rebooted in maintenance.

        hamail does not start mail then, and a new plan could not be made without the disk and the address in place.
        """
        is_down = order.state.maintenance.on and not any(group.held for group in order.status.groups)
        if order.status.node != self._keep or not is_down:
            return None
        if not self.machine.path(RECORD_FILE).exists():
            return None
        saved = departure.load_record(self.machine)
        is_same_work = saved.keep == self._keep and saved.config_revision == order.state.config.revision
        return saved if is_same_work and not saved.finished else None

    def _steps_to_withdraw(self) -> list[Step]:
        steps = [Step("Checking again", self._check_again, changes=False)]
        if self._record.node == self._keep:
            steps.append(Step("Switching maintenance on", self._switch_maintenance_on, no_return=True))
        else:
            steps.append(Step("Giving up the mail", self._give_up_mail, no_return=True))
        steps.append(Step("Announcing that this node leaves", self._announce))
        return steps

    def _check_again(self) -> None:
        """Refuse if the plan is out of date. The cluster may have changed while the administrator was reading it."""
        if self._make_record() != self._record:
            raise SetupError("the configuration has changed since the plan was shown")

    def _switch_maintenance_on(self) -> None:
        departure.save_record(self.machine, self._record)
        order = self._leaving_order()
        maintenance = order.state.maintenance
        if not maintenance.on or maintenance.until_ms:
            self.cluster.send_order(MaintenanceRequest(on=True, reason=order.command))
        problem = "the executor did not confirm maintenance"
        order = self._wait_for(lambda now: self._keep in now.state.maintenance.acknowledged, problem)
        order.require_turn_to_leave()

    def _give_up_mail(self) -> None:
        me = self._record.node
        order = self._leaving_order()
        if order.is_dissolved:
            return
        if not order.state.node(me).standby:
            self.cluster.send_order(StandbyRequest(node=me, standby=True, reason=order.command, force=True))
        order = self._wait_for(lambda now: now.state.node(me).standby, "the standby did not take effect")
        order.require_turn_to_leave()
        own_units.disable_executor(self.machine, self._record.watchdog)

    def _announce(self) -> None:
        me = self._record.node
        order = self._leaving_order()
        if order.is_dissolved:
            return
        if not order.has_left(me):
            if order.state.node(me).maintenance is not None:
                self.cluster.send_order(ScopedMaintenanceRequest(on=False, node=me, reason=order.command))
            self.cluster.send_order(ScopedMaintenanceRequest(on=True, node=me, reason=order.command))
        order = self._wait_for(lambda now: now.has_left(me), "the cluster did not record that this node leaves")
        self._is_vote_needed = me != self._keep and order.is_vote_needed

    def _unless_vote_is_needed(self, step: Step) -> None:
        if not self._is_vote_needed:
            step.run()


def _mail_test_of(groups: Iterable[GroupSpec]) -> MailTestOrder | None:
    """Return the test for the first group that has Postfix and Dovecot."""
    for parts in map(GroupParts, groups):
        if parts.postfix and parts.dovecot:
            instances = tuple(server.config for server in parts.postfix)
            return MailTestOrder(to="", postfix=instances, dovecot=parts.dovecot[0].config)
    return None


def _describe(record: DissolveRecord) -> list[str]:
    stop = f"Stop and disable hamail on {record.node}, and rename its node.toml so that it cannot start again."
    if record.watchdog:
        stop += f" {record.watchdog} cannot be switched off, so a small service feeds it until the next boot."
    if record.node == record.keep:
        return ["Switch maintenance on, so that mail keeps running.", stop, *_describe_remaining_server(record)]
    actions = [f"Leave the disk, the address and all mail to {record.keep}. Nothing takes over if it fails.", stop]
    for mirror in record.copies.mirrors:
        actions.append(f"Stop DRBD and rename {mirror.file}. An old copy of the mail stays on {mirror.disk}.")
    for database in record.copies.databases:
        actions.append(f"Stop the copy of {database.title}. Its data stays, and nothing starts it.")
    return actions


def _describe_remaining_server(record: DissolveRecord) -> list[str]:
    boot = record.boot
    actions = []
    for mirror in record.copies.mirrors:
        actions.append(f"Disconnect DRBD and rename {mirror.file}. The next boot mounts {mirror.disk} without it.")
    for database in record.copies.databases:
        actions.append(f"Let {database.title} run standalone, and start at boot. Mail waits while it restarts.")
    actions += [f"Remove all keys and the reservation from {disk}." for disk in record.disk_keys]
    actions += [f"Add to /etc/fstab: {disk.fstab}" for disk in boot.disks]
    actions += [f"Add to /etc/fstab: {line}" for line in boot.folders]
    actions += [f"Write {path}" for path in boot.files]
    actions += [f"Mark {disk.device}, so that hamail refuses to mount it anywhere." for disk in boot.disks]
    actions += [f"End the schedule of {job}, which needs hamail. Set up a replacement." for job in boot.jobs]
    actions.append(f"Start at boot: {', '.join(boot.units)}")
    if record.mail_test:
        actions.append("Send a test mail.")
    return actions
