"""An upgrade makes the files of 0.5.0 and earlier releases name entry points."""

import re
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamail.admin.installation import written_commands
from hamail.daemon import package_hooks
from hamail.entry_points import EntryPoint
from hamail.system import install_record
from tests.released.releases import WITH_BACKUPS
from tests.released.servers import FAR_COPIES, TWINS

LAST_WITH_MODULES = next(release for release in WITH_BACKUPS if release.version == "0.5.0")
KEYS = "root/.ssh/authorized_keys"
OWN_LINES = (
    b"# B\xfcro\r\nssh-ed25519 AAAA anna\r\n" + b'command="/usr/lib/hamail/bin/python -I -m hamail.admin.sync2" k\n'
)
DROP_IN = "etc/systemd/system/mariadb.service.d/hamail.conf"
STOP = "ExecStop=+/bin/sh -c 'test ! -e /a || {} /run/mysqld.sock /var/lib/mysql || kill -KILL $$MAINPID'\n"


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A node with the keys and the drop-in of 0.5.0."""
    node = SimpleNamespace(root=tmp_path / "root", systemctl=Mock())
    LAST_WITH_MODULES.unpack(tmp_path)
    for name in (KEYS, DROP_IN):
        (node.root / name).parent.mkdir(parents=True)
    (node.root / KEYS).write_bytes(OWN_LINES + (tmp_path / "n1/ssh/authorized_keys").read_bytes())
    (node.root / KEYS).chmod(0o600)
    (node.root / DROP_IN).write_text(STOP.format("/usr/lib/hamail/bin/python -I -m hamail.ocf.mariadb_stop"))
    monkeypatch.setattr(install_record, "ROOT", node.root)
    monkeypatch.setattr(package_hooks.Systemctl, "within", lambda _: node.systemctl)
    return node


def files(node):
    return {file: (file.read_bytes(), file.stat().st_mode) for file in node.root.rglob("*") if file.is_file()}


def test_the_upgrade_changes_only_hamails_commands_and_does_so_once(node):
    assert package_hooks.migrate_commands()
    assert (node.root / DROP_IN).read_text() == STOP.format("/usr/lib/hamail/bin/hamail-run mariadb-stop")
    keys = (node.root / KEYS).read_bytes()
    assert keys.startswith(OWN_LINES) and b'/usr/lib/hamail/bin/hamail-run peer n2"' in keys
    migrated = files(node)
    assert package_hooks.migrate_commands()
    assert files(node) == migrated
    assert node.systemctl.reload_unit_files.call_count == 1


@pytest.mark.parametrize("release", WITH_BACKUPS, ids=str)
def test_the_keys_of_every_release_name_entry_points_afterwards(release, tmp_path):
    release.unpack(tmp_path)
    (tmp_path / "root").mkdir()
    (tmp_path / "root/.ssh").symlink_to(tmp_path / "n1/ssh")
    written_commands.migrate(tmp_path, f"/{KEYS}")
    keys = (tmp_path / "n1/ssh/authorized_keys").read_text()
    assert " -m " not in keys
    assert EntryPoint.PEER.word in re.findall(r"hamail-run (\S+)", keys)


def test_a_file_that_cannot_be_changed_does_not_prevent_the_other_changes(node):
    (node.root / KEYS).unlink()
    (node.root / KEYS).mkdir()
    assert not package_hooks.migrate_commands()
    assert "hamail-run" in (node.root / DROP_IN).read_text()


@pytest.mark.root
def test_every_command_on_the_recorded_servers_of_0_5_0_is_migrated(tmp_path):
    for servers in (TWINS[0], FAR_COPIES[0]):
        (tmp_path / servers.kind).mkdir()
        servers.unpack(tmp_path / servers.kind)

    def contents():
        return {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file() and not file.is_symlink()}

    def naming_modules():
        return {file.name for file, content in contents().items() if b" -m hamail" in content}

    assert naming_modules() >= {"authorized_keys", "gate", "hamail.conf", "mariadb.conf", "hamail-far-recovery.service"}
    for root in tmp_path.glob("*/n?"):
        for path in written_commands.WRITTEN:
            written_commands.migrate(root, path)
    # The first is the recorder's own note. The gate keeps programs that are gone, until the hook writes it again.
    assert naming_modules() <= {"during-init.json", "gate"}
    gate = (tmp_path / "far/n4/var/lib/hamail-far/gate").read_text()
    assert re.findall(r" -m hamail\.admin\.far\.(\S+)", gate) == ["mirror.repairs", "merging.guarded_sync"]
