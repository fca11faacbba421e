"""`hamailctl backup restic`, with a script in the place of restic."""

import pytest
from click.testing import CliRunner

from hamail.cli.app import App
from hamail.cli.usage.backup_repair import restic
from hamail.disaster_recovery.backup import direct_use
from hamail.disaster_recovery.backup.setting_up import secret as secret_files

SCRIPT = """#!/bin/sh
echo "$RESTIC_PASSWORD"; cat "$2"; shift 2; echo "$@"; echo complaint >&2; exit 7
"""


@pytest.mark.parametrize("source", ["first", "only", "named", "copy"])
def test_restic_gets_the_secret_and_its_output_and_exit_code_are_passed_on(new_pair, monkeypatch, capfd, source):
    monkeypatch.setattr(direct_use, "require_root", lambda *_, **__: None)
    folder = new_pair.folder
    (folder / "restic").write_text(SCRIPT)
    (folder / "restic").chmod(0o755)
    secret = {"RESTIC_REPOSITORY": "rest:https://a/", "RESTIC_PASSWORD": "right", "HAMAIL_CA": "authority"}
    secret["PATH"] = f"{folder}:/usr/bin:/bin"
    secrets = new_pair.secrets["n1"]
    file = {"first": secrets / "backup", "copy": folder / "copy"}.get(source, secrets / "backup-offsite")
    secret_files.write(file, secret)
    if source != "only":
        other = secrets / ("backup-other" if source == "first" else "backup")
        secret_files.write(other, secret | {"RESTIC_PASSWORD": "wrong"})
    own = {"named": ["--repository", "offsite"], "copy": ["--secret", str(file)]}.get(source, [])
    done = CliRunner().invoke(restic, [*own, "--json", "forget", "--help", "--secret"], obj=App(""))
    printed = capfd.readouterr()
    assert (done.exit_code, printed.err) == (7, "complaint\n")
    assert printed.out.splitlines() == ["right", "authority", "--json forget --help --secret"]
