"""The provider's part in the actions of `hamail:vip`. `name` is the agent's prefix for its notes.

Trouble with the provider never fails a running resource: it is reported, and the monitor keeps trying.
"""

from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.detached import forget
from hamail.ocf.process import boottime_s
from hamail.ocf.provider.account import Account
from hamail.ocf.provider.api import Api, Busy, Limited, ProviderError, Refused, Unanswered
from hamail.ocf.provider.memory import Active, Seen, Spare, load, save
from hamail.ocf.trouble import Trouble

START_S = 180.0  # then the start ends, and the monitor goes on waiting
ERRORS_S = 12.0  # how long a start keeps trying while it gets only errors
TASK_S = 300.0  # a task that takes longer is given up
SOON_S = 10.0
REFUSED_S = 60.0


def start(call: Call, name: str) -> None:
    route = _Route(call, name)
    if not route.state.since_s:  # else the address is only being put back on its interface
        route.fetch()
    route.report()


def monitor(call: Call, name: str) -> None:
    route = _Route(call, name)
    if boottime_s() >= route.state.due_s or route.state.mark != route.account.mark:
        route.step()
    route.report()


def stop(name: str) -> None:
    """The provider is not asked: the next owner moves the address."""
    for kind in (Active, Spare):
        forget(f"{name}.{kind.__name__}")


def validate(call: Call, name: str) -> None:
    """hamail tests a spare node every minute, which is more than some providers allow: the result is kept."""
    account, last = Account(call), load(name, Spare)
    if last.mark != account.mark:
        last = Spare(mark=account.mark)
    if not call.spare or boottime_s() >= last.due_s:
        last = _test(account, name, last, ask=call.spare)
    if last.error:
        # Not CONFIGURED or INSTALLED: those would rule a takeover out, and the address can still be moved by hand.
        code = Code.GENERIC if last.refused else Code.UNKNOWN
        raise Failure(code, f"{account.pace.title} could not move {account.ip} to {account.node}: {last.error}")


def _test(account: Account, name: str, last: Spare, *, ask: bool) -> Spare:
    seen, result = load(name, Seen), Spare(mark=account.mark, due_s=boottime_s() + account.interval_s)
    try:
        with account.api() as api:
            if ask:
                seen.where = api.where()
                api.check()
                seen.declined = False
    except ProviderError as error:
        refused = isinstance(error, Refused)
        pause_s = max(REFUSED_S, account.pace.longest_s) if refused or last.failures else 0
        result.due_s = boottime_s() + max(pause_s, error.wait_s)
        result.error, result.refused, result.failures = str(error), refused, last.failures + 1
    if ask:
        save(name, result, seen)
    return result


class _Route:
    """Brings the address here and keeps it here, one step at a time."""

    def __init__(self, call: Call, name: str) -> None:
        self._call, self._name = call, name
        self.account, self.state, self._seen = Account(call), load(name, Active), load(name, Seen)
        if self.state.epoch != call.epoch or (call.action == "start" and call.epoch is None):
            self.state = Active(epoch=call.epoch)

    def fetch(self) -> None:
        """Steps until the address is here, or until waiting no longer helps."""
        state, waiter = self.state, self.account.waiter
        while True:
            error = self.step()
            if state.here:
                return
            hopeless = isinstance(error, Refused) or (state.failures and state.due_s - state.failing_s > ERRORS_S)
            if hopeless or state.due_s - state.since_s > START_S:
                break
            waiter.sleep(state.due_s - boottime_s())
            if waiter.left_s() <= 0:
                break
        self._decline()

    def _decline(self) -> None:
        """After a clean handover the former owner still has the address, and could serve. But it may be shutting down,
        or somebody may have moved the address by hand, so the next start here goes ahead."""
        seen = self._seen
        usable = self._call.released and seen.where in self.account.others.values()
        if usable and self.state.failures and not self.state.sent_s and not seen.declined:
            seen.declined = True
            save(self._name, seen)
            stop(self._name)
            raise Failure(Code.GENERIC, self._elsewhere())

    def step(self) -> ProviderError | None:
        state, failed = self.state, None
        state.mark, state.since_s = self.account.mark, state.since_s or boottime_s()
        try:
            with self.account.api() as api:
                self._advance(api)
            state.error, state.failures = "" if state.here else state.error, 0
        except ProviderError as error:
            failed, state.error = error, str(error)
            if isinstance(error, Busy) and not state.here:
                state.failures = 0
            else:
                state.failing_s = state.failing_s if state.failures else boottime_s()
                state.failures += 1
        state.due_s = boottime_s() + max(self._pause_s(failed), failed.wait_s if failed else 0)
        save(self._name, state, self._seen)
        return failed

    def _advance(self, api: Api) -> None:
        state = self.state
        if state.task and not self._task_is_over(api):
            return
        try:
            where = api.where()
        except Limited:
            if state.here:
                raise
            where = None  # moves may have a limit of their own
        if where == self.account.server:
            self._arrived()
            return
        if where is not None:
            self._seen.where = where
            if state.here:
                # The next monitor moves it. By then a node that was paused and has lost the group has been stopped.
                state.here, state.since_s = False, boottime_s()
                self._call.warn(f"{self.account.ip} has been moved to {self.account.describe(where)}; fetching it back")
                return
        if not state.here and not (state.sent_s and boottime_s() - state.sent_s < self.account.pace.resend_s):
            self._move(api)

    def _task_is_over(self, api: Api) -> bool:
        state = self.state
        task, state.task = state.task, ""  # after an error, the address itself says how the task has ended
        if not api.finished(task) and boottime_s() - state.sent_s < TASK_S:
            state.task = task
        return not state.task

    def _move(self, api: Api) -> None:
        state, before = self.state, self._seen.where
        save(self._name, Seen(declined=self._seen.declined))  # this process may be killed while it waits
        state.sent_s, self._seen.where = boottime_s(), None
        try:
            state.task = api.move()
        except ProviderError as error:
            if not isinstance(error, Unanswered):
                state.sent_s, self._seen.where = 0.0, before
            raise
        if not state.task:
            self._arrived()

    def _arrived(self) -> None:
        state = self.state
        state.since_s = state.since_s if state.here else boottime_s()
        state.here, state.sent_s, self._seen = True, 0.0, Seen(where=self.account.server)

    def _pause_s(self, error: ProviderError | None) -> float:
        """Pauses grow with time. They are short after a move, when a former owner's request may still arrive."""
        state, pace, now_s = self.state, self.account.pace, boottime_s()
        if state.here:
            calm_s = now_s - (state.failing_s if error else state.since_s)
            return min(max(SOON_S, calm_s), self.account.interval_s)
        pause_s = min(max(pace.first_s, (now_s - state.since_s) / 4), pace.longest_s)
        return max(pause_s, SOON_S) if isinstance(error, Refused) else pause_s

    def report(self) -> None:
        """Raises Trouble unless the address is known to be here. One failed look is not worth an alert."""
        state, account = self.state, self.account
        if state.here and state.failures < 2:
            return
        if state.here or self._seen.where == account.server:
            what = f"{account.ip} was here when last checked, but {account.pace.title} cannot be asked"
            raise Trouble("provider", f"{what}: {state.error}")
        raise Trouble("address-elsewhere", f"{self._elsewhere()}. hamail keeps trying; you can also move it by hand")

    def _elsewhere(self) -> str:
        account, where, error = self.account, self._seen.where, self.state.error
        if where is None:
            what = f"has not confirmed that it sends {account.ip} to {account.node}"
        else:
            what = f"sends {account.ip} to {account.describe(where)} instead of {account.node}"
        return f"{account.pace.title} {what}" + (error and f"; last error: {error}")
