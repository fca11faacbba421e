"""The lab's watchdog while a node's hypervisor pauses it."""

from tests.lab.watchdog import Watchdog


def test_food_that_comes_during_a_pause_does_not_set_its_clock_going():
    """The clock is stopped first, then the node: it may feed in between."""
    watchdog = Watchdog.__new__(Watchdog)  # without its file
    watchdog.timeout_s, watchdog.left_s = 5, None
    watchdog.feed()
    watchdog.pause()
    watchdog.feed()
    assert watchdog.expires_s is None
    watchdog.resume()
    assert watchdog.expires_s is not None and watchdog.left_s is None
