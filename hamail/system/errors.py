"""The base classes of the errors whose messages are written for administrators."""


class HamailError(Exception):
    """An expected failure. `reason` names the place and the cause, and `hint` is the next step, if there is one.

    Command-line programs print this error without a traceback. Any other exception that reaches their top level is a
    bug.
    """

    def __init__(self, reason: str, hint: str = "") -> None:
        super().__init__(reason)
        self.reason = reason
        self.hint = hint


class SetupError(HamailError):
    """A step of the set-up has failed or was refused. Nothing was changed, or all of it was undone."""

    def __init__(self, reason: str, hint: str = "", reasons: tuple[str, ...] = ()) -> None:
        super().__init__(reason, hint)
        self.reasons = reasons
