"""hamaild as a command: whose the journal is."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from hamail.daemon.command_line import main

SOMEBODY = 12345


@pytest.mark.slow
@pytest.mark.root
def test_root_makes_the_journal_as_the_owner_of_the_state_directory(request: pytest.FixtureRequest) -> None:
    state = Path(tempfile.mkdtemp())  # Other users cannot reach pytest's own folders.
    request.addfinalizer(lambda: shutil.rmtree(state))
    os.chown(state, SOMEBODY, SOMEBODY)
    made = (
        "from pathlib import Path; from hamail.daemon.command_line import switch_to_folder_owner; "
        "from hamail.daemon.consensus.journal import"
        f" initialise; s = Path({str(state)!r}); switch_to_folder_owner(s); initialise(s / 'log', 'mail', 'n1')"
    )
    subprocess.run([sys.executable, "-c", made], check=True)
    files = [state / "log", *(state / "log").iterdir()]
    assert len(files) > 1
    assert {(f.stat().st_uid, f.stat().st_gid) for f in files} == {(SOMEBODY, SOMEBODY)}


def test_a_first_configuration_that_the_log_cannot_take_is_refused_at_once(tmp_path: Path, expect_message) -> None:
    resources = "".join(f'[groups.mail.resources.r{n}]\nagent = "hamail:systemd"\n' for n in range(2))
    (tmp_path / "cluster.toml").write_text(
        '[cluster]\nname = "mail"\n[nodes.n1]\naddress = "10.0.0.1"\n[nodes.n2]\naddress = "10.0.0.2"\n'
        '[nodes.n3]\naddress = "10.0.0.3"\nwitness = true\n[groups.mail]\nnodes = ["n1", "n2"]\nrequires = "lease"\n'
        f"shared_storage = false\n{resources}{'# x' * 43_000}\n"
    )
    config = tmp_path / "node.toml"
    config.write_text(f'node = "n3"\ncluster_file = "{tmp_path}/cluster.toml"\nstate_dir = "{tmp_path}/state"\n')
    found = CliRunner().invoke(main, ["--config", str(config), "--initialise"])
    assert found.exit_code == 78, found.output
    expect_message(found.output, "cluster.toml")
    assert not (tmp_path / "state").exists()
