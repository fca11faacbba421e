"""Lets hypothesis choose the steps of histories.

The steps have no preconditions. What a kill leaves behind depends on timing, and the same seed must still choose the
same steps. So a step that does not fit the situation does nothing.
"""

import traceback
from collections.abc import Callable
from dataclasses import dataclass, field

from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from tests.histories.damage import MAILBOX_DAMAGE
from tests.histories.history import History
from tests.histories.ledger import FAR, MAIN, Violation
from tests.histories.users import FLAG_CHANGES, FOLDERS
from tests.histories.world import USERS, World

STEPS = 30
# hypothesis begins with simple cases, such as one step repeated. Only a history with this many kinds of step is played.
KINDS_MIN = 8

user = st.sampled_from(USERS)
folder = st.sampled_from(FOLDERS)
pick = st.sampled_from(range(1000))
stray = st.sampled_from([False, False, False, True])
kill_at = st.none() | st.tuples(st.sampled_from(range(0, 240)), st.sampled_from([0, 0, 0.01, 0.03]))
early_kill_at = st.none() | st.tuples(st.sampled_from(range(0, 60)), st.sampled_from([0, 0.01, 0.03]))
copy_limit_s = st.none() | st.sampled_from([0.02, 0.05, 0.1, 0.2])

# Each row is a step with its arguments. A step is listed more than once to make it more frequent.
KINDS = [
    ("deliver", {"user": user, "folder": folder, "stray": stray}),
    ("deliver", {"user": user, "folder": folder, "stray": stray}),
    ("flag", {"user": user, "pick": pick, "change": st.sampled_from(FLAG_CHANGES), "stray": stray}),
    ("move", {"user": user, "pick": pick, "folder": folder, "stray": stray}),
    ("move", {"user": user, "pick": pick, "folder": folder, "stray": stray}),
    ("delete", {"user": user, "pick": pick, "purge": st.booleans(), "stray": stray}),
    ("delete", {"user": user, "pick": pick, "purge": st.booleans(), "stray": stray}),
    ("recreate_folder", {"user": user, "folder": st.sampled_from(FOLDERS[1:]), "stray": stray}),
    ("lose_files", {"site": st.just(MAIN), "user": user, "kind": st.sampled_from(MAILBOX_DAMAGE), "pick": pick}),
    ("lose_files", {"site": st.just(FAR), "user": user, "kind": st.sampled_from(MAILBOX_DAMAGE), "pick": pick}),
    ("flip_bits", {"pick": pick, "count": st.sampled_from([1, 1, 16])}),
    ("copy", {"limit_s": copy_limit_s}),
    ("copy", {"limit_s": st.none()}),
    ("accept_drop", {}),
    ("back_up", {"tested": st.booleans(), "kill_at": early_kill_at}),
    ("back_up", {"tested": st.just(False), "kill_at": st.none()}),
    ("repair", {"kill_at": early_kill_at}),
    ("restore_user", {"user": user, "pick": st.none() | pick, "in_place": st.booleans(), "kill_at": early_kill_at}),
    ("restore_all", {"pick": pick, "exact": st.sampled_from([False, False, True]), "kill_at": kill_at}),
    ("lose_disk", {"keeps_hidden": st.booleans(), "kill_at": kill_at}),
    ("change_sites", {"kill_at": early_kill_at}),
    ("change_sites", {"kill_at": st.none()}),
]

any_step = st.sampled_from(KINDS).flatmap(lambda kind: st.tuples(st.just(kind[0]), st.fixed_dictionaries(kind[1])))


@dataclass
class Outcome:
    world: str
    steps: list = field(default_factory=list)
    rule: str = ""  # The rule that was broken, if any.
    log: str = ""
    kills: int = 0
    named_as_lost: int = 0
    mails: int = 0


class Recorded:
    """Plays a history, and records its first violation instead of raising it, so that one run can find several."""

    def __init__(self, world: World):
        self.outcome = Outcome(world.name)
        self._history = History(world)
        self._attempt(self._history.begin)

    def _attempt(self, action: Callable[[], None]) -> None:
        if self.outcome.rule:
            return
        try:
            action()
        except Exception as error:
            self.outcome.rule = error.rule if isinstance(error, Violation) else "error"
            problem = str(error) if isinstance(error, Violation) else traceback.format_exc()
            self.outcome.log = "\n".join([*self._history.log, f"VIOLATION {problem}"])

    def step(self, name: str, arguments: dict) -> None:
        if not self.outcome.rule:
            self.outcome.steps.append((name, arguments))
        self._attempt(lambda: self._history.step(name, arguments))

    def finish(self) -> Outcome:
        self._attempt(self._history.finish)
        self.outcome.kills = self._history.kills
        self.outcome.named_as_lost = self._history.named_as_lost
        self.outcome.mails = len(self._history.ledger.owners)
        return self.outcome


class Played(KeyboardInterrupt):
    """hypothesis lets only this kind of exception end a run at once."""

    def __init__(self, outcome: Outcome):
        self.outcome = outcome


def play_seed(world: World, number: int) -> Outcome:
    """Play the first varied history of a seed. hypothesis would make the later ones by small changes to that one."""

    @seed(number)
    class Machine(RuleBasedStateMachine):
        def __init__(self):
            super().__init__()
            self._waiting = []
            self._recorded = None

        # With one rule for each kind, hypothesis would leave about half of the kinds out of each history.
        @rule(step=any_step)
        def take(self, step):
            self._waiting.append(step)
            if self._recorded is None and len({name for name, _ in self._waiting}) >= KINDS_MIN:
                self._recorded = Recorded(world)
            while self._recorded and self._waiting:
                self._recorded.step(*self._waiting.pop(0))

        def teardown(self):
            if self._recorded:
                raise Played(self._recorded.finish())

    options = settings(
        stateful_step_count=STEPS,
        phases=[Phase.generate],
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    try:
        run_state_machine_as_test(Machine, settings=options)
    except Played as played:
        return played.outcome
    raise AssertionError(f"the seed {number} gives no varied history")


def play_steps(world: World, steps: list) -> Outcome:
    recorded = Recorded(world)
    for name, arguments in steps:
        recorded.step(name, arguments)
    return recorded.finish()
