"""What a checker has found."""


class Violation(AssertionError):
    """The world is in a state in which it must never be."""


class Crash(Exception):
    """hamail or the simulator raised an exception that nobody expects.

    This fails a trial. It is not a Violation, because it does not show that a checker can see anything.
    """
