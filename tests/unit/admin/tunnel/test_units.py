"""When hamail-tunnel.service starts its program, and where the tunnel's private key must not go."""

import os
import re
import subprocess
import time
from pathlib import Path

import pytest

from hamail.admin import own_parts
from hamail.admin.tunnel import wireguard
from hamail.disaster_recovery.backup.contents import LEFT_OUT
from tests import ROOT
from tests.unit.admin.setup.migration_kit import write


def starts(root: Path, silent_s: int = 10) -> bool:
    """Run the unit's condition below `root`, with one peer that was last heard so long ago."""
    unit = (ROOT / "systemd" / wireguard.REFRESH_SERVICE).read_text().replace("\\\n", " ")
    script = re.search(r"ExecCondition=/bin/sh -c '(.*)'", unit)[1]
    script = script.replace("$$", "$").replace("%%", "%").replace("\\\\", "\\")
    script = re.sub(r"(?=/(etc|run|var)/)", str(root), script)
    played_wg = f"wg() {{ printf 'KEY\\t{int(time.time()) - silent_s}\\n'; }}"
    done = subprocess.run(["sh", "-c", f"{played_wg}; {script}"], capture_output=True, check=False)
    assert not done.stderr
    return done.returncode == 0


@pytest.fixture
def settled(tmp_path: Path) -> Path:
    for age_s, name in enumerate(("run/hamail-tunnel/settled", "etc/hamail/node.toml", "var/lib/hamail/nodes.json"), 9):
        write(tmp_path / name, "")
        os.utime(tmp_path / name, (time.time() - age_s,) * 2)
    return tmp_path


def test_only_a_silent_peer_starts_it_on_a_settled_node(settled):
    assert not starts(settled)
    assert starts(settled, wireguard.SILENT_S + 1)


@pytest.mark.parametrize("name", ["var/lib/hamail/nodes.json", "var/lib/hamail-issuer/tunnel-arrivals.json"])
def test_a_changed_list_starts_it(settled, name):
    write(settled / name, "new")
    assert starts(settled)


def test_it_starts_after_a_boot_but_only_on_a_node(settled):
    (settled / "run/hamail-tunnel/settled").unlink()
    assert starts(settled)
    (settled / "etc/hamail/node.toml").unlink()
    assert not starts(settled)


@pytest.mark.parametrize("file", [wireguard.KEY_FILE, wireguard.CONFIG_FILE])
def test_neither_a_backup_nor_a_twin_gets_the_private_key(file):
    assert Path(file) in LEFT_OUT
    assert own_parts.is_own_path(str(Path(file).parent))
