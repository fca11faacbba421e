"""What the tests in `test_core` share with other tests."""

from hamail.core.executor import effects as fx
from hamail.core.executor import events as ev
from hamail.core.executor.effects import Checkpoint
from hamail.core.executor.group_holder import ExecutorStateMachine
from hamail.core.model import executor_messages as a
from hamail.core.model.base import Evidence, Incarnation
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec

S = 1_000_000_000
MAIL = GroupSpec(
    name="mail",
    nodes=("n1", "n2"),
    resources=(
        ResourceSpec(name="store", agent="hamail:filesystem"),
        ResourceSpec(name="smtp", agent="hamail:postfix", after=("store",)),
        ResourceSpec(name="address", agent="hamail:vip", after=("smtp",)),
    ),
)


class Shell:
    """Every call succeeds at once, except that those of the types in `slow` wait for `finish`."""

    def __init__(self, page=None):
        self.page = page or Checkpoint(boot_id="b")
        self.core = ExecutorStateMachine("n1", Incarnation("b", "b/1"), self.page)
        self.now_ns = S
        self.slow = ()
        self.starts_work = True
        self.waiting = []
        self.seen = []
        self.step(ev.Recover())
        self.ask(a.Configure, cluster="c", groups=(MAIL,))
        self.ask(a.CleanUp)
        self.seen.clear()

    def step(self, event):
        effects = self.core.step(event, self.now_ns, 0)
        self.seen += [getattr(e, "action", getattr(e, "notice", e)) for e in effects]
        for call in (e for e in effects if isinstance(e, fx.BeginCall)):
            if isinstance(call.action, self.slow):
                self.waiting.append(call)
            else:
                self.step(ev.CallReturned(call.call, self._result(call.action)))

    def _result(self, action):
        match action:
            case fx.SaveCheckpoint(page):
                self.page = page
            case fx.Sleep(ms):
                self.now_ns += ms * 1_000_000
            case fx.StopResource(handle, name) | fx.LetGo(handle, name):
                self.step(ev.ResourceObserved(handle, name, ev.StateChanged(ev.ResourceState.DOWN)))
            case fx.StartResource(handle, name):
                self.step(
                    ev.ResourceObserved(
                        handle,
                        name,
                        ev.StateChanged(ev.ResourceState.UP if self.starts_work else ev.ResourceState.FAILED),
                    )
                )
                failure = ev.ResourceFailure(name, "no", fatal=False)
                return fx.StartResult(ok=self.starts_work, transient=True, took_ms=0, failure=failure)
        return {
            fx.SaveCheckpoint: "",
            fx.LoadAgents: "",
            fx.StarveWatchdog: True,
            fx.FindResources: [],
            fx.StopResource: [],
            fx.VerifyStopped: {},
        }.get(type(action))

    def finish(self, error=None):
        self.slow, call = (), self.waiting.pop(0)
        self.step(ev.CallReturned(call.call, None if error else self._result(call.action), error))

    def all(self, kind):
        return [x for x in self.seen if isinstance(x, kind)]

    def ask(self, kind, **fields):
        self.step(kind(id=1, **fields))
        return self.all(fx.AnswerRequest)[-1].refused

    def start(self, epoch=1):
        return self.ask(a.StartGroup, group=MAIL, epoch=epoch, soft_ns=5 * S, hard_ns=6 * S, evidence=Evidence.RELEASED)

    def stop(self, epoch=1):
        assert self.ask(a.StopGroup, group="mail", epoch=epoch, why="test") == ""
