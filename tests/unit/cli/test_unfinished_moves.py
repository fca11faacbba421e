"""A script that empties a node must learn from the exit status that mail is still there."""

import pytest

COMMANDS = ["standby n1", "switchover mail"]


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("result", ["rolled back", "cancelled", "failed"])
def test_a_move_that_does_not_arrive_is_a_failure(run, backend, command, result):
    backend.move_result = result
    assert run(*command.split(), "--yes", "--timeout", "10s")[0] == 1
    assert backend.st.group("mail").owner == "n1"


@pytest.mark.parametrize("command", COMMANDS)
def test_a_move_that_arrives_is_a_success(run, backend, command):
    assert run(*command.split(), "--yes")[0] == 0
    assert backend.st.group("mail").owner == "n2"
