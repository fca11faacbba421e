"""Every command with --yes asks before it acts, and does nothing unless the answer is yes."""

import json

import click
import pytest

from hamail.cli.main import cli
from tests.unit.cli import confirmation_scenes as scenes
from tests.unit.cli.confirmation_scenes import Stage, Terminal
from tests.unit.cli.confirmations import backups, far, first_setup, leaving, names, repair, storage, sync

# The situation, the command line, and the first thing that the command does when it may.
QUESTIONS = {
    **backups.QUESTIONS,
    **far.QUESTIONS,
    **first_setup.QUESTIONS,
    **leaving.QUESTIONS,
    **names.QUESTIONS,
    **repair.QUESTIONS,
    **storage.QUESTIONS,
    **sync.QUESTIONS,
    "ban": (scenes.healthy, "ban mail n1 --for 1h --no-wait", "SetBan"),
    "config activate": (scenes.pending_change, "config activate mail", "ActivateConfig"),
    "config apply": (scenes.new_configuration, "config apply new.toml", "ApplyConfig"),
    "config edit": (scenes.new_configuration, "config edit", "ApplyConfig"),
    "config rollback": (scenes.new_configuration, "config rollback", "ApplyConfig"),
    "copies seed: a disk": (scenes.copy_of("hamail:drbd"), "copies seed mail n2", "ChangeCopy"),
    "copies seed: a disk by name": (scenes.copy_of("hamail:drbd"), "copies seed mail n2 data --no-wait", "ChangeCopy"),
    "copies seed: a database": (scenes.copy_of("hamail:mariadb"), "copies seed mail n2", "ChangeCopy"),
    "copies use": (scenes.only_an_old_copy, "copies use mail n2", "ChangeCopy"),
    "failover": (scenes.healthy, "failover mail --no-wait", "RequestFailover"),
    "failover: forced": (scenes.healthy, "failover mail --force --no-wait", "RequestFailover"),
    "fence node": (scenes.healthy, "fence n1 --no-wait", "RequestFence"),
    "fence off": (scenes.healthy, "fence off n1 --no-wait", "RequestFence"),
    "maintenance": (scenes.in_maintenance, "maintenance off", "SetMaintenance"),
    "node add": (scenes.four_nodes, "node add n5 --address 10.0.0.15 --witness --force", "ChangeNodes"),
    "node remove": (scenes.four_nodes, "node remove n4", "ChangeNodes"),
    "node renumber": (scenes.four_nodes, "node renumber n2 --port 7500", "ChangeNodes"),
    "node replace": (scenes.four_nodes, "node replace n2 --i-know-it-is-off n2", "ChangeNodes"),
    "restart": (scenes.healthy, "restart mail --no-wait", "RequestRestart"),
    "standby": (scenes.healthy, "standby n1 --no-wait", "SetStandby"),
    "start": (scenes.stopped, "start mail --no-wait", "RequestStart"),
    "stop": (scenes.healthy, "stop mail --no-wait", "RequestStop"),
    "switchover": (scenes.healthy, "switchover mail --no-wait", "RequestSwitchover"),
    "switchover: later": (scenes.healthy, "switchover mail --in 2h", "ScheduleSwitchover"),
}
RETRIED = (
    *("ban", "config activate", "config apply", "config edit", "config rollback", "failover", "fence node"),
    *("node remove", "node replace", "restart", "standby", "start", "stop", "switchover", "switchover: later"),
)
TESTED_WITH_THE_INSTALLER = {"install", "uninstall"}
USAGE, NOT_DONE = 2, 4


@pytest.fixture
def stage(name, backend, tmp_path, monkeypatch):
    stage = Stage(backend, tmp_path, monkeypatch)
    QUESTIONS[name][0](stage)
    return stage


def with_yes(command, *path):
    if any("--yes" in option.opts and option.expose_value for option in command.params):
        yield " ".join(path)
    for name in command.commands if isinstance(command, click.Group) else ():
        yield from with_yes(command.commands[name], *path, name)


def test_every_command_with_yes_is_in_the_table():
    assert set(with_yes(cli)) - TESTED_WITH_THE_INSTALLER == {name.partition(":")[0] for name in QUESTIONS}


@pytest.mark.parametrize("name", QUESTIONS)
def test_only_the_answer_yes_lets_it_act(run, stage, name):
    _, line, effect = QUESTIONS[name]
    words = line.split()
    for typed, expected in (("n\n", NOT_DONE), ("\n", NOT_DONE), ("", USAGE)):
        code, _, err = run(*words, typed=typed)
        assert (code, stage.effects()) == (expected, []), err

    code, out, _ = run(*words, "--json", typed="")
    assert (code, stage.effects()) == (USAGE, [])
    assert json.loads(out[out.index("{") :])["exit_code"] == USAGE

    code, _, err = run(*words, typed="y\n")
    assert (code, stage.effects()[:1]) == (0, [effect]), err


@pytest.mark.parametrize("name", QUESTIONS)
def test_with_yes_it_acts_without_a_question(run, stage, name):
    _, line, effect = QUESTIONS[name]
    code, _, err = run(*line.split(), "--yes", typed="")
    assert (code, stage.effects()[:1]) == (0, [effect]), err


@pytest.mark.parametrize(
    "name", ["ban", "dissolve", "failover", "maintenance", "node remove", "pki revoke", "restore", "stop", "sync"]
)
def test_a_dry_run_does_nothing_even_with_yes(run, stage, name):
    code, _, err = run(*QUESTIONS[name][1].split(), "--dry-run", "--yes")
    assert (code, stage.effects()) == (0, []), err


@pytest.mark.parametrize("name", RETRIED)
def test_a_request_id_that_the_cluster_does_not_know_is_no_answer_at_a_terminal(run, stage, name):
    """A retry that is recalled from the shell's history may be carried out as a new command."""
    _, line, effect = QUESTIONS[name]
    words = [*line.split(), "--request", "r-12345678"]
    assert (run(*words, typed=Terminal(b"n\n"))[0], stage.effects()) == (NOT_DONE, [])
    assert (run(*words, typed=Terminal(b"y\n"))[0], stage.effects()) == (0, [effect])
    assert (run(*words, typed=Terminal(b""))[0], stage.effects()) == (0, [effect]), "a real retry is only answered"


@pytest.mark.parametrize("name", RETRIED)
def test_a_script_may_still_give_a_request_id_in_place_of_yes(run, stage, name):
    _, line, effect = QUESTIONS[name]
    assert (run(*line.split(), "--request", "r-12345678", typed="")[0], stage.effects()) == (0, [effect])


@pytest.mark.parametrize("name", ["init", "join"])
def test_at_a_terminal_the_plan_needs_a_yes_too(run, stage, name, monkeypatch):
    monkeypatch.setattr(*first_setup.ANSWERED_QUESTIONS)
    words = QUESTIONS[name][1].split()
    assert (run(*words, typed=Terminal(b"n\n"))[0], stage.effects()) == (NOT_DONE, [])
    assert (run(*words, typed=Terminal(b"y\n"))[0], stage.effects()) == (0, ["begin_migration"])


@pytest.mark.parametrize("name", ["takeover"])
def test_a_takeover_needs_the_name_of_the_server_that_is_off(run, stage):
    for words, typed in ((["--yes"], "n1\n"), ([], "y\ny\n"), (["--i-know-it-is-off", "n3", "--yes"], "")):
        assert (run("takeover", *words, typed=typed)[0], stage.effects()) == (3, [])
    assert (run("takeover", "--dry-run", typed="")[0], stage.effects()) == (0, [])
    assert (run("takeover", typed="n1\ny\n")[0], stage.effects()) == (0, ["begin"])
