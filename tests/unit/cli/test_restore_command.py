"""`hamailctl restore` rejects a command line that is unclear, before it opens the store or the repository."""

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
)


@pytest.mark.parametrize("words", WRONG, ids=" ".join)
def test_an_unclear_command_line_is_wrong_usage(run, monkeypatch, words):
    for name in ("run_procedure", "restore_all"):
        monkeypatch.setattr(restore, name, lambda *_, **__: pytest.fail("the command has started"))
    assert run("restore", *words, "--yes")[0] == 2
