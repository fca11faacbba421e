"""The first line of `hamailctl status`: it may neither promise a takeover that would fail nor foretell an outage that
would be none."""

import pytest

from hamail.model.status import Candidate
from hamail.monitoring.summary import headline
from tests.unit.control.fake import FakeBackend

OWNER = Candidate(node="n1", eligible=True, reason="")
WELL = Candidate(node="n2", eligible=True, reason="")
UNFIT = Candidate(node="n2", eligible=True, reason="", doubt="postfix: bad value: ipv8")
GONE = Candidate(node="n2", eligible=False, reason="it is out")


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"candidates": (OWNER, WELL)}, "n2 could take over"),
        ({"candidates": (OWNER, UNFIT)}, "no node could take over: n2 could not start it"),
        ({"candidates": (OWNER, GONE)}, "no node could take over"),
        (
            {"candidates": (OWNER, WELL), "unprovable": "pdu: login denied"},
            "n2 could take over, but only with your help: nothing could fence n1 (pdu: login denied)",
        ),
        ({"candidates": (OWNER, UNFIT), "unprovable": "pdu: x"}, "no node could take over: n2 could not start it"),
    ],
)
def test_who_could_take_over(changes: dict, says: str) -> None:
    backend = FakeBackend()
    backend.group_changes = changes
    status = backend.status()
    assert headline(status.groups[0], status).text == f"mail is active on n1; {says}"
