"""The screen of `hamailctl status`: the headline stays in sight, nothing is hidden silently, and hints can be typed."""

import json
import re
import shlex

import click
import pytest
from msgspec.structs import replace

from hamail.cli import layout, status_screen
from hamail.cli.main import cli
from hamail.model.alert import KINDS, alert
from hamail.model.drills import Incident
from hamail.model.order_table import ORDER_OF, Permission
from hamail.model.state import GroupState, Phase
from hamail.model.status import FailureView
from hamail.monitoring import steps
from tests.unit.cli.status_samples import status
from tests.unit.control.fake import SCENES, T0

INCIDENTS = tuple(Incident(id=n, title="words " * 20, opened_ms=T0, actor="root", since=n) for n in range(1, 31))
COMMAND = re.compile(r"hamailctl [^;(]*")


def add_groups(backend, count, down=()):
    mail, names = backend.st.spec.groups["mail"], [f"g{n}" for n in range(count)]
    specs = {"mail": mail} | {name: replace(mail, name=name) for name in names}
    states = {name: GroupState() if name in down else backend.st.group("mail") for name in specs}
    backend.st = replace(backend.st, spec=replace(backend.st.spec, groups=specs), groups=states)


@pytest.mark.parametrize("rows", [3, 10, 22])
@pytest.mark.parametrize(("groups", "down"), [(0, ()), (40, ("g39",)), (40, [f"g{n}" for n in range(40)])])
def test_the_worst_comes_first_and_all_fits(backend, rows, groups, down):
    add_groups(backend, groups, down)
    backend.st = replace(backend.st, incidents=INCIDENTS)
    lines = [line.plain for line in status_screen.short(backend.status(), 80, rows, str)]
    assert len(lines) <= rows and max(map(len, lines)) <= 80
    assert lines[0].startswith(f"{down[0]} is down" if down else "mail is active")
    left_out = re.fullmatch(r"and (?:(\d+) more groups? and )?(\d+) more causes.*: hamailctl status -v", lines[-1])
    assert int(left_out[1] or 0) + sum(bool(re.match(r"(mail|g\d+) is ", line)) for line in lines) == groups + 1
    assert int(left_out[2]) + sum(line.startswith("!") for line in lines) == len(INCIDENTS)


def test_many_groups_do_not_hide_their_cause(backend):
    add_groups(backend, 40)
    backend.quorum, backend.node_changes = False, {"n2": {"alive": False}, "n3": {"alive": False}}
    assert "next: switch on n2 or n3" in layout.joined(status_screen.short(backend.status(), 80, 22, str))


def test_a_pipe_and_verbose_hide_nothing_and_end_with_the_headline(run, backend):
    backend.st = replace(backend.st, incidents=INCIDENTS)
    for words in (["status"], ["status", "-v"]):
        lines = run(*words)[1].splitlines()
        assert lines[0] == lines[-1] == "mail is active on n1; n2 could take over"
        assert sum("has been open since" in line for line in lines) == len(INCIDENTS)


@pytest.mark.parametrize("more", [(), ("--json",)])
def test_strict_fails_for_warnings(run, backend, more):
    assert run("status", "--strict", *more)[0] == 0
    SCENES["degraded"](backend)
    assert (run("status", *more)[0], run("status", "--strict", *more)[0]) == (0, 1)


def test_strict_fails_for_a_spare_on_which_a_service_has_failed(run, backend):
    backend.group_changes = {"failures": (FailureView(resource="postfix", node="n2", at_ms=T0, error="fatal: x"),)}
    code, out, _ = run("status", "--strict")
    assert (code, run("status")[0]) == (1, 0)
    assert "!  postfix of mail failed on n2" in out and "no alert" not in out


def test_one_group_of_several(run, backend):
    add_groups(backend, 1, down=["g0"])
    code, out, _ = run("status", "mail")
    assert code == 0 and "g0" not in out
    assert run("status", "g0")[0] == run("status")[0] == 1
    assert [group["name"] for group in json.loads(run("status", "g0", "--json")[1])["groups"]] == ["g0"]
    code, _, err = run("status", "mial")
    assert code == 2 and "there is no group 'mial'" in err


def test_only_the_name_of_the_only_group_may_be_left_out(run, backend):
    assert run("why")[1] == run("why", "mail")[1]
    assert run("clear")[0] == 0 and backend.submitted[-1].group == "mail"
    assert run("restart", "postfix", "--dry-run")[1].startswith("restart of postfix of mail on n1")
    add_groups(backend, 1)
    for command in ("why", "clear", "switchover", "failover", "restart"):
        code, _, err = run(command)
        assert code == 2 and "Missing argument 'GROUP'. Groups: mail, g0." in err


def test_an_ordered_move_that_hangs_is_critical_again(run, backend):
    moving = {"phase": Phase.STOPPING, "trigger": "switchover", "actor": "root", "target": "n2"}
    backend.group_changes = {**moving, "since_ms": backend.status().at_ms - 1000}
    out = run("status")[1]
    assert out.startswith("mail is moving to n2, as root requested\n") and "CRITICAL" not in out
    backend.group_changes = moving
    out = run("status")[1]
    assert out.startswith("mail is down: it is stopping on n1\n") and "CRITICAL" in out


class Names(dict):
    def __missing__(self, key):
        return {"scope": "--group mail", "wait": ""}.get(key, "7")


@pytest.mark.parametrize("name", KINDS)
def test_the_commands_in_a_next_step_are_whole(name):
    """Up to the next semicolon: no argument is missing, and no placeholder or further word is among them."""
    for line in COMMAND.findall(KINDS[name].step.format_map(Names())):
        assert not re.search(r"\b[A-Z]{2,}\b", line), line
        words, command = shlex.split(line)[1:], cli
        while isinstance(command, click.Group) and words and words[0] in command.commands:
            command = command.commands[words.pop(0)]
        values, rest, _ = command.make_parser(click.Context(command)).parse_args(words)
        assert not rest, line
        assert all(isinstance(values.get(p.name), str | tuple) for p in command.params if p.required), line


def test_a_command_is_not_broken_across_lines():
    text = layout.Text("make sure that n1 is off, then: hamailctl fence confirm n1; or wait")
    for width in range(30, 70):
        assert any("hamailctl fence confirm n1" in line.plain for line in layout.lines([text], width))


def test_a_witness_says_where_to_type_what_it_refuses():
    found = alert("fence-failed", "n1", "")
    on_witness = steps.placed(found, status(node="n3", nodes={"n1": {"alive": False}}))
    assert on_witness.next_step == f"{found.next_step} (on n2, not on the witness)"
    assert steps.placed(found, status(node="n2")) == found
    for order in ORDER_OF.values():
        lines = [f"hamailctl {order.name} {word}" for word in ("use", "add")]
        assert any(map(steps.NOT_ON_A_WITNESS.search, lines)) == (order.permission is Permission.MAIL_NODE), order.name
