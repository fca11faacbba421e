"""Asks the hosting provider to route the floating address, during the actions of the agent `hamail:vip`.

An error from the provider never fails a running resource. The error is reported, and the monitor keeps trying. In all
functions, the argument `name` is the prefix of the agent's state files.
"""

import contextlib
import math
import socket
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from hamail.core.model import hosting_provider
from hamail.core.model.hosting_provider import COMMANDS_FOLDER, SERVER_NAMES
from hamail.ocf import saved_state
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.parameters import Kind, Parameter
from hamail.ocf.saved_state import delete_note, note_path
from hamail.ocf.trouble import Trouble
from hamail.services.base.netlink import open_netlink, parse_addresses
from hamail.services.vip import lease
from hamail.services.vip.provider.api import (
    IP,
    ActionTimer,
    Active,
    MoveFailed,
    ProviderApi,
    ProviderBusy,
    ProviderError,
    ProviderMisconfigured,
    RateLimited,
    RequestUnanswered,
    RouteRequest,
    Seen,
    Spare,
    errors_without_secrets,
    load_all_notes,
    load_note,
    read_credentials,
    save_notes,
)
from hamail.system.processes import boottime_s

# The start action waits at most this long for the address to move. After that, the monitor action keeps trying.
START_WAIT_S = 180.0
START_RETRY_S = 12.0  # If the provider returns only errors, the start action keeps retrying for this long.
# The agent stops polling a move that the provider has accepted if it is still unfinished after this long.
TASK_TIMEOUT_S = 300.0
SHORT_PAUSE_S = 10.0  # The pause between requests right after a move, and the least one after a misconfiguration.
WATCH_PAUSE_MIN_S = 5.0  # The shortest interval between checks while the previously active node is absent.
# If a spare's test of whether it could get the address fails, the spare waits this long before it tests again.
RETEST_S = 60.0
DECLINE_EVERY_S = 3600.0  # A start is failed on purpose, to send the group back, at most this often.
SPARE_TEST_S = 60  # hamail tests at this interval whether a spare could get the address.


class RequestPace(NamedTuple):
    """The pauses between requests to one provider while the address is not routed to this node.

    The pause grows from `first_s` to `longest_s`. An unconfirmed move is requested again after `resend_s`. While a
    former owner could take the address away, this node checks `watch_factor` times as often as usual.
    """

    title: str
    first_s: float
    longest_s: float
    resend_s: float
    watch_factor: float


PACES = {
    hosting_provider.HETZNER_CLOUD: RequestPace("Hetzner Cloud", 0.5, 30, 10, 40),
    # These pauses are long, because a Hetzner Robot account may send only 100 queries and 50 moves an hour.
    hosting_provider.HETZNER_ROBOT: RequestPace("Hetzner Robot", 10, 120, 90, 2),
    hosting_provider.OVH: RequestPace("OVHcloud", 3, 30, 60, 10),
    hosting_provider.COMMAND: RequestPace("the provider", 1, 30, 60, 10),
}


def own_ips() -> frozenset[IP]:
    with open_netlink() as netlink:
        return frozenset(present.address.ip for present in netlink.addresses())


class ProviderAccount:
    """This node's account at the hosting provider: its settings, its request limits, and access to the API."""

    def __init__(self, call: Call) -> None:
        """Read the agent's parameters. Raises Failure for any parameter that `hamailctl config check` would refuse."""
        self._call = call
        self.node = call.meta("on_node") or socket.gethostname().partition(".")[0]
        given = {name: str(value) for name, value in call.values.items() if call.given(name)}
        for key, why in hosting_provider.parameter_problems(given, (self.node,)):
            raise Failure(Code.CONFIGURED, f"parameter {key!r}: {why}")
        self.ip = parse_addresses(call.text("address"))[0].ip
        self.pace = PACES[call.text("provider")]
        self.interval_s = call.number("check_interval_s")
        # `servers` maps each node to the provider's name for its server. This node's entry is then taken out.
        self.others = hosting_provider.parse_servers(call.text("servers"))
        self.server = self.others.pop(self.node)
        self.waiter = ActionTimer(call, f"waiting for {self.pace.title} to move {self.ip} to {self.node}")
        files = (Path(given[key]) for key in ("credentials_file", *hosting_provider.COMMAND_PARAMETERS) if key in given)
        # A checksum of the parameters and of the files that they name. When it changes, the agent asks the provider
        # again without the usual pause, so that an administrator's fix applies at once.
        fingerprints = [saved_state.fingerprint(file) for file in files]
        self.settings_checksum = zlib.crc32(repr((sorted(given.items()), fingerprints)).encode())

    def load_seen_note(self, name: str, now_s: float) -> Seen:
        """Load what this node last learnt about the address, and update that record's group and expiry time."""
        seen = load_note(name, Seen)
        seen.group = self._call.meta("hamail_group")
        seen.valid_until_s = now_s + 2 * max(self.interval_s, self.pace.longest_s) + SPARE_TEST_S
        return seen

    def describe_server(self, server: str) -> str:
        nodes = {name: node for node, name in self.others.items()}
        return nodes.get(server) or (f"server {server[:64]}" if server else "no server")

    @contextlib.contextmanager
    def open_api(self, seen: Seen) -> Iterator[ProviderApi]:
        """Yield the provider's client. Every error becomes a ProviderError, with secrets removed from its message."""
        path = self._call.text("credentials_file")
        with errors_without_secrets(""):
            secret = read_credentials(path) if path else ""
        with errors_without_secrets(secret):
            yield self._create_client(secret, path, seen)

    def _create_client(self, secret: str, path: str, seen: Seen) -> ProviderApi:
        """Create the provider's client. The imports are late, so that HTTP and TLS are loaded only for a request."""
        call = self._call
        kind = self._call.text("provider")
        request = RouteRequest(
            ip=self.ip, server=self.server, others=self.others, own_ips=own_ips(), waiter=self.waiter, seen=seen
        )
        if kind == hosting_provider.COMMAND:
            from hamail.services.vip.provider.custom_programs import CommandProvider

            programs = {}
            for parameter in hosting_provider.COMMAND_PARAMETERS:
                if call.text(parameter):
                    operation = parameter.partition("_")[0]  # For example, "move" from "move_command".
                    programs[operation] = call.text(parameter)
            return CommandProvider(request, secret, programs)
        from hamail.services.vip.provider import account

        return account.client_for(kind, request, secret, path)


def start(call: Call, name: str) -> None:
    route = _RouteKeeper(call, name)
    # Ask the provider for the address only at the first start. A repeated start only restores it on the interface.
    if not route.state.since_s:
        route.move_here()
    route.report()


def monitor(call: Call, name: str) -> None:
    route = _RouteKeeper(call, name)
    if boottime_s() >= route.state.due_s or route.state.mark != route.account.settings_checksum:
        route.step()
    route.report()


def stop(name: str) -> None:
    """Delete the saved routing state. No request is sent, because the next active node moves the address."""
    for kind in (Active, Spare):
        delete_note(f"{name}.{kind.__name__}")


def validate(call: Call, name: str) -> None:
    """Test whether the provider would let this node get the address. Raises Failure if not.

    hamail runs this action on a spare every minute, which is more often than some providers allow. So the last result
    is reused, unless an administrator is waiting for a fresh result.
    """
    account = ProviderAccount(call)
    last = load_note(name, Spare)
    is_awaited = bool(call.meta("hamail_wanted"))
    if last.mark != account.settings_checksum:
        last = Spare(mark=account.settings_checksum)
    sooner_s = max(last.tested_s + account.pace.first_s, last.barred_until_s) if is_awaited else math.inf
    if not call.spare or boottime_s() >= min(last.due_s, sooner_s):
        last = _test_spare(account, name, last, ask=call.spare)
        deserves_retry = last.failures == 1 and not last.refused and not last.barred_until_s
        if is_awaited and deserves_retry and account.waiter.left_s() > 2:
            last = _test_spare(account, name, last, ask=True)
    if last.error:
        # Avoid the exit codes CONFIGURED and INSTALLED, which would rule out a failover to this node. Even if the
        # provider refuses our requests, an administrator could move the address by hand.
        code = Code.GENERIC if last.refused or last.failures > 1 or is_awaited else Code.UNKNOWN
        raise Failure(code, f"{account.pace.title} could not move {account.ip} to {account.node}: {last.error}")


def _test_spare(account: ProviderAccount, name: str, last: Spare, *, ask: bool) -> Spare:
    seen = account.load_seen_note(name, boottime_s())
    result = Spare(mark=account.settings_checksum, tested_s=boottime_s())
    again_s = max(RETEST_S, account.pace.longest_s)
    try:
        with account.open_api(seen) as api:
            if ask:
                seen.where = api.where()
                api.check()
        if shared := _group_sharing_block(name, seen):
            raise ProviderMisconfigured(_shared_block_message(seen, shared))
        # True if the provider still routes the address to this spare, as the new active node has not moved it yet.
        leaving = seen.where == account.server
        pause_s = min(again_s, account.interval_s) if leaving else account.interval_s
    except ProviderError as error:
        result.error = str(error)
        result.refused = isinstance(error, ProviderMisconfigured)
        result.failures = last.failures + 1
        pause_s = max(again_s if result.refused or last.failures else 0, error.wait_s)
        # If the provider has asked for a pause, send no request until it ends. The exception is a first refused login,
        # which may be retried once.
        if error.wait_s and (last.failures or not result.refused):
            result.barred_until_s = boottime_s() + error.wait_s
    result.due_s = boottime_s() + pause_s
    if ask:
        save_notes(name, result, seen)
    return result


def _group_sharing_block(name: str, seen: Seen) -> str:
    """Return the name of another group that has a floating address in the same provider IP block, or "".

    The local state files are enough for this, because each node keeps them for the addresses of all groups.
    """
    own = note_path(name).name
    others = (other for key, other in load_all_notes(Seen).items() if key != own and other.valid_until_s > boottime_s())
    return min(
        (other.group for other in others if seen.block and other.block == seen.block and other.group != seen.group),
        default="",
    )


def _shared_block_message(seen: Seen, other: str) -> str:
    return f"group {other} has an address in the same block, {seen.block}, which only moves as a whole; use one group"


class _RouteKeeper:
    """Asks the provider to route the address to this node, and keeps it routed here, one step at a time."""

    def __init__(self, call: Call, name: str) -> None:
        self._call = call
        self._name = name
        self.account = ProviderAccount(call)
        self.state = load_note(name, Active)
        self._seen = self.account.load_seen_note(name, boottime_s())
        if self.state.epoch != call.epoch or (call.action == "start" and call.epoch is None):
            self.state = Active(epoch=call.epoch)
        # True during the first step after this node was given the group. Only that step moves the address at once.
        self._just_granted = call.action == "start" and not self.state.since_s and self._seen.epoch != call.epoch

    @property
    def _known_server(self) -> str | None:
        """Return the server to which the provider last routed the address.

        Return None if that is unknown, or if this node has since requested a move that may have taken effect.
        """
        return None if self.state.sent_s else self._seen.where

    def _save(self) -> None:
        save_notes(self._name, self.state, replace(self._seen, where=self._known_server))

    def move_here(self) -> None:
        """Repeat `step` until the address is here, or until waiting no longer helps."""
        state = self.state
        waiter = self.account.waiter
        while True:
            error = self.step()
            if state.here:
                return
            if state.due_s - state.since_s > START_WAIT_S or (error is not None and self._should_give_up(error)):
                break
            waiter.sleep(state.due_s - boottime_s())
            if waiter.left_s() <= 0:
                break
        self._fail_start_if_old_node_can_serve()

    def _should_give_up(self, error: ProviderError) -> bool:
        if isinstance(error, ProviderBusy):
            return False
        came_back = self._call.released and self._known_server == self.account.server
        return (
            came_back
            or isinstance(error, ProviderMisconfigured)
            or self.state.due_s - self.state.failing_s > START_RETRY_S
        )

    def _fail_start_if_old_node_can_serve(self) -> None:
        """Fail this start if it follows a clean switchover, and the provider still routes the address to the old node.

        The group then returns to the old node, which clients can still reach. A second start soon afterwards is not
        failed, because the old node may be shutting down, or the address may have been moved by hand.
        """
        seen = self._seen
        epoch = self._call.epoch
        if not self._call.released or self._known_server not in self.account.others.values():
            return
        if seen.declined_s and boottime_s() - seen.declined_s < DECLINE_EVERY_S:
            return
        if any(other.epoch == epoch and (other.here or other.sent_s) for other in load_all_notes(Active).values()):
            return  # Another address of the group has already moved here, so the group must stay.
        seen.declined_s = boottime_s()
        self._save()
        stop(self._name)
        raise Failure(Code.GENERIC, self._describe_misrouting())

    def step(self) -> ProviderError | None:
        """Ask the provider once, request a move if needed, and schedule the next step. Return any error."""
        state = self.state
        failed = None
        state.mark = self.account.settings_checksum
        state.since_s = state.since_s or boottime_s()
        try:
            with self.account.open_api(self._seen) as api:
                self._advance(api)
            if state.here:
                state.error = ""
                state.failures = 0
        except ProviderError as error:
            failed = error
            state.error = str(error)
            if state.here or not isinstance(error, ProviderBusy):
                state.failing_s = state.failing_s if state.failures else boottime_s()
                state.failures += 1
        state.due_s = boottime_s() + self._pause_s(failed)
        self._just_granted = False
        self._save()
        return failed

    def _advance(self, api: ProviderApi) -> None:
        state = self.state
        if state.task and not self._is_pending_move_over(api):
            return
        try:
            where = api.where()
        except RateLimited:
            if state.here:
                raise
            # The location query was rate-limited. Try the move anyway, because moves may have a separate limit.
            where = None
        if where == self.account.server:
            self._record_arrival()
            return
        if where is not None:
            self._seen.where = where
            if state.here:
                state.here = False
                state.since_s = boottime_s()
                self._call.warn(
                    f"{self.account.ip} has been moved to {self.account.describe_server(where)}; moving it back"
                )
                # Leave the move to the next monitor action, unless a renewal can be awaited. If another node has taken
                # over while this node was paused, hamail stops the resource before that action.
                if lease.terms(self._call) is None:
                    return
        if not state.here and not (state.sent_s and boottime_s() - state.sent_s < self.account.pace.resend_s):
            self._move(api)

    def _is_pending_move_over(self, api: ProviderApi) -> bool:
        state = self.state
        # Clear the id of the pending move before polling, so that it is forgotten if the poll fails. A later query for
        # the address's location then shows whether the move succeeded.
        task = state.task
        state.task = ""
        try:
            if not api.finished(task) and boottime_s() - state.sent_s < TASK_TIMEOUT_S:
                state.task = task
        except MoveFailed:
            state.sent_s = 0.0
            raise
        return not state.task

    def _move(self, api: ProviderApi) -> None:
        state = self.state
        # The provider moves an IP block only as a whole. If two groups with addresses in one block kept moving it back
        # and forth, neither would be reachable. So the group whose name sorts first keeps the block.
        shared = _group_sharing_block(self._name, self._seen)
        if shared and shared < self._seen.group and self._call.action != "start":
            raise ProviderMisconfigured(_shared_block_message(self._seen, shared), self.account.interval_s)
        if not self._just_granted and not lease.wait_for_renewal(self._call):
            raise ProviderBusy(lease.NOT_RENEWED)
        state.sent_s = boottime_s()
        # Record the move request before sending it, because this process may be killed while it waits for the provider.
        self._save()
        try:
            state.task = api.move()
        except ProviderError as error:
            if not isinstance(error, RequestUnanswered):
                state.sent_s = 0.0
            raise
        if not state.task:
            self._record_arrival()

    def _record_arrival(self) -> None:
        state = self.state
        seen = self._seen
        state.since_s = state.since_s if state.here else boottime_s()
        state.here = True
        state.sent_s = 0.0
        seen.where = self.account.server
        seen.epoch = state.epoch
        seen.declined_s = 0.0

    def _pause_s(self, error: ProviderError | None) -> float:
        """Return the pause before the next request to the provider.

        The pause is short right after the address has moved, because a late request by the previously active node may
        still move it back. The pause then grows with time.
        """
        state = self.state
        pace = self.account.pace
        now_s = boottime_s()
        least_s = error.wait_s if error else 0.0
        if isinstance(error, ProviderMisconfigured):
            least_s = max(SHORT_PAUSE_S, least_s if state.failures > 1 else 0.0)
        if state.here:
            calm_s = now_s - (state.failing_s if error else state.since_s)
            interval_s: float = self.account.interval_s
            if not error and lease.is_peer_absent(self._call):
                interval_s = max(WATCH_PAUSE_MIN_S, interval_s / pace.watch_factor)
            return max(least_s, min(max(SHORT_PAUSE_S, calm_s), interval_s))
        return max(least_s, min(max(pace.first_s, (now_s - state.since_s) / 4), pace.longest_s))

    def report(self) -> None:
        """Raise Trouble, which causes an alert, unless the address is known to be routed to this node.

        One failed query is tolerated. Answers from before this node became active are ignored, because the previously
        active node may have taken the address since then.
        """
        state = self.state
        account = self.account
        if state.here and state.failures < 2:
            return
        if state.here or (self._known_server == account.server and self._seen.epoch == state.epoch):
            what = f"{account.ip} was here when last checked, but {account.pace.title} cannot be asked"
            raise Trouble("provider", f"{what}: {state.error}")
        raise Trouble(
            "address-elsewhere", f"{self._describe_misrouting()}. hamail keeps trying; you can also move it by hand"
        )

    def _describe_misrouting(self) -> str:
        account = self.account
        where = self._known_server
        error = self.state.error
        if where is None or where == account.server:
            what = f"has not confirmed that it sends {account.ip} to {account.node}"
        else:
            what = f"sends {account.ip} to {account.describe_server(where)} instead of {account.node}"
        return f"{account.pace.title} {what}" + (f"; last error: {error}" if error else "")


# The parameters of `hamail:vip` that concern the hosting provider. They are declared without checks, because the stop
# action must work even if they are missing or invalid.

PARAMETERS = (
    Parameter(
        name="provider",
        short="the hosting provider that has to move the address",
        long=f"One of {', '.join(SERVER_NAMES)}. Default: none; announcing the address is enough.",
        default="",
    ),
    Parameter(name="servers", short='the name of each node at the provider, as in "n1=4711 n2=4712"', default=""),
    Parameter(name="credentials_file", short="file with the provider's token or password", default=""),
    Parameter(
        name="check_interval_s",
        short="how often each node asks the provider in normal operation, in seconds",
        kind=Kind.INTEGER,
        default="300",
        minimum=10,
    ),
    Parameter(name="move_command", short=f"program in {COMMANDS_FOLDER} that moves the address", default=""),
    Parameter(name="where_command", short="program that prints the server that has the address", default=""),
    Parameter(name="check_command", short="program that tests whether a move would work", default=""),
)
