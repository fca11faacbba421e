"""The options of `protect` and `notify add`, and --yes for commands without a question."""

import json
import sys
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamail.admin.twin.messages import Difference, Remedy
from hamail.admin.twin.procedure import MachineDocument
from hamail.cli import protect_walk
from hamail.cli.app import ExitCode
from hamail.cli.commands import notify_add
from hamail.core.engine.upgrade_compatibility import TEST_ACCOUNT_EDITION
from hamail.core.model.base import EDITION
from hamail.core.model.notifications import NotifyTest
from hamail.monitoring.open_steps import list_steps
from tests.unit.cli.confirmation_scenes import Terminal

USAGE, REFUSED = 2, 3


@pytest.fixture
def listing(backend, monkeypatch):
    plain_status = backend.status
    backend.st = replace(backend.st, edition=EDITION)
    backend.status = lambda: replace(plain_status(), steps=list_steps(backend.st, plain_status()))
    monkeypatch.setattr("hamail.cli.protect_walk.require_root", lambda _: None)


def still_open(run, *words):
    return json.loads(run("protect", *words, "--json")[1])["open"]


def test_there_is_no_empty_list_during_an_upgrade(run):
    assert run("protect", "--list")[0] == REFUSED


@pytest.mark.usefixtures("listing")
def test_the_test_account_cannot_be_declined_while_a_node_may_not_know_that_step(run, backend):
    backend.st = replace(backend.st, edition=TEST_ACCOUNT_EDITION - 1)
    assert run("protect", "--decline", "test-account")[0]
    backend.st = replace(backend.st, edition=TEST_ACCOUNT_EDITION)
    assert "test-account" in still_open(run)
    assert "test-account" not in still_open(run, "--decline", "test-account")


@pytest.mark.usefixtures("listing")
def test_a_step_is_declined_and_reopened(run):
    assert "sync" not in still_open(run, "--decline", "sync")
    assert "sync" in still_open(run, "--reopen", "sync")
    assert run("status", "--strict")[0] == 0


@pytest.mark.usefixtures("listing")
def test_only_the_word_never_declines_and_a_move_needs_its_own_yes(run, backend):
    assert still_open(run) == ["sync", "notifications", "saved-ca", "test-account", "switchover", "fence-test"]
    code, _, err = run("protect", typed=Terminal(b"n\nwhat\nnever\nlater\nlater\n\n\nno\n"))
    assert code == 0, err
    assert still_open(run) == ["sync", "saved-ca", "test-account", "switchover", "fence-test"]
    assert backend.st.group("mail").phase == "active" and len(backend.st.moves) == 1


def test_a_cancelled_move_keeps_the_other_answers_of_the_twin_step(monkeypatch):
    answers = {"/var/lib/rspamd": "move", "/opt/old": "dismiss", "/opt/new": "copy"}
    move = "hamailctl storage adopt --service rspamd"
    differences = [Difference(name=name, detail="", remedy=Remedy.MOVE, command=move) for name in answers]
    runs = []

    def sync_machine(_, options, *, yes):
        runs.append((options.copy, options.dismiss))
        return MachineDocument(group="mail", active="n1", spares={"n2": differences})

    group = SimpleNamespace(name="mail", nodes=("n1", "n2"), candidates=[SimpleNamespace(proof=True)])
    client = SimpleNamespace(status=lambda: SimpleNamespace(node="n1", groups=[group]))
    monkeypatch.setattr(protect_walk, "sync_machine", sync_machine)
    monkeypatch.setattr(protect_walk, "Terminal", lambda _: None)
    dialogue = protect_walk.ProtectDialogue(SimpleNamespace(client=client))
    monkeypatch.setattr(dialogue, "_ask_about", lambda difference: answers[difference.name])
    monkeypatch.setattr(dialogue, "_run", lambda *_: sys.exit(ExitCode.NOT_DONE))
    with pytest.raises(SystemExit):
        dialogue._twin()
    assert runs[-1] == (("/opt/new",), ("/opt/old",))


@pytest.mark.usefixtures("listing")
@pytest.mark.parametrize(
    "line",
    [
        *("protect", "protect --list --yes", "protect --decline sink", "protect --list --decline sync"),
        *("protect --confirm fence-test", "fence confirm n1 --yes", "notify add", "notify add --relay r"),
        *("notify add --webhook slack --relay r", "notify add --webhook slack --port 1", "notify add A --webhook json"),
    ],
)
def test_wrong_usage(run, line):
    assert run(*line.split())[0] == USAGE


@pytest.mark.parametrize("line", ["system-mail enable", "sync disable", "backup run", "fence on", "page enable"])
def test_a_command_without_a_question_takes_yes(run, line):
    assert run(*line.split(), "--yes", "--help")[0] == 0


def test_a_mail_channel_as_people_write_it(run, monkeypatch):
    seen = []

    def note(_app, make, yes):
        seen.extend((make.keywords["new"].settings, make.keywords["ask_secret"]("password")))
        return NotifyTest(attempts=())

    monkeypatch.setattr(notify_add, "run_procedure", note)
    run("notify", "add", "--relay", "relay:465", "--from", "a@b", "--to", "c@d, e@f", typed="\ufeffgrün \r\n")
    assert seen == [{"relay": "relay", "port": 465, "tls": "tls", "from": "a@b", "to": ["c@d", "e@f"]}, "grün "]
