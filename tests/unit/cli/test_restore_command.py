"""`hamailctl restore` rejects a command line that is unclear, before it opens the store or the repository."""

import shlex

import pytest

from hamail.cli.commands import restore

WRONG = (
    [],
    [""],
    ["ann", "--all"],
    ["--all", "--folder", "Sent"],
    ["ann", "--folder", ""],
    ["ann", "--to", " "],
    ["ann", "--search", ""],
    ["ann", "--search", 'subject "open'],
    ["ann", "--at", "nonsense"],
    ["ann", "--at", "2020-01-01", "--backup", "old"],
    ["ann", "--queue"],
    ["ann", ""],
    ["ann", "--at", "2999-01-01"],
    ["--all", "--at", "tomorrow"],
    ["--all", "--since", "monday"],
    ["--all", "--in-place"],
    ["ann", "--since", "monday", "--backup", "old"],
    ["ann", "--since", "2020-01-02", "--at", "2020-01-01"],
    ["ann", "bob", "--to", "eve"],
    ["@example.test", "--to", "eve"],
    ["--public", "--no-in-place"],
)


@pytest.mark.parametrize("words", WRONG, ids=" ".join)
def test_an_unclear_command_line_is_wrong_usage(run, monkeypatch, words):
    for name in ("run_procedure", "restore_all"):
        monkeypatch.setattr(restore, name, lambda *_, **__: pytest.fail("the command has started"))
    assert run("restore", *words, "--yes")[0] == 2


@pytest.fixture
def requested(run, monkeypatch):
    def request_of(*words):
        requests = []
        for name in ("_restore_user", "_restore_several"):
            monkeypatch.setattr(restore, name, lambda _app, request, **_: requests.append(request))
        assert run("restore", *words)[0] == 0
        return requests[0]

    return request_of


def test_a_day_means_its_start_for_since_and_its_end_for_at(requested):
    request = requested("ann", "--since", "2020-01-01", "--at", "2020-01-01")
    assert (request.at_ms - request.since_ms, request.in_place) == (86_400_000 - 1, None)


def test_a_list_of_users_may_come_from_a_mail_or_a_file_of_windows(requested):
    assert requested("\ufeffann\r", "bob, eve;", "\r", "ann").users == ["ann", "bob", "eve"]


def test_the_command_that_finishes_a_restore_asks_for_the_same(requested):
    request = requested("a b", "--since", "2020-01-01", "--folder", "x y", "--search", "subject 'z z'", "--in-place")
    assert requested(*shlex.split(request.command)[2:]) == request
