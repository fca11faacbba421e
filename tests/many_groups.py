"""A pair with any number of groups, as `plan` sees it. For tests and for the bench."""

from msgspec.structs import replace

from hamail.core.model.base import Milestone
from hamail.core.model.plan import Situation


def multiplied(situation: Situation, count: int) -> Situation:
    """With `count` copies of the group `mail`. Their starts have taken different times, so they do not move in step."""
    state = situation.state
    names = [f"mail{number:02}" for number in range(count)]
    last = next(move for move in reversed(state.moves) if move.group == "mail")
    moves = [
        replace(
            last,
            group=name,
            stamps={Milestone.GRANTED: last.started_at_ms, Milestone.DONE: last.started_at_ms + took_ms},
        )
        for took_ms, name in enumerate(names, 500)
    ]
    state = replace(
        state,
        spec=replace(state.spec, groups={name: replace(state.spec.groups["mail"], name=name) for name in names}),
        groups=dict.fromkeys(names, state.group("mail")),
        moves=tuple(moves),
    )
    return replace(situation, state=state)
