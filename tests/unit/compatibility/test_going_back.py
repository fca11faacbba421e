"""An upgrade makes the release's files name entry points, and going back to the release restores them."""

import re
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamail.admin.installation import written_commands
from hamail.daemon import package_hooks, protocol_versions
from hamail.daemon.package_hooks import EXIT_TOO_OLD, RunningDaemons
from hamail.entry_points import EntryPoint
from hamail.system import install_record
from tests.released.releases import NEWEST, RELEASES, WITH_BACKUPS
from tests.released.servers import FAR_COPIES, TWINS

KEYS = "root/.ssh/authorized_keys"
OWN_LINES = (
    b"# B\xfcro\r\nssh-ed25519 AAAA anna\r\n" + b'command="/usr/lib/hamail/bin/python -I -m hamail.admin.sync2" k\n'
)
DROP_IN = "etc/systemd/system/mariadb.service.d/hamail.conf"
STOP = "ExecStop=+/bin/sh -c 'test ! -e /a || {} /run/mysqld.sock /var/lib/mysql || kill -KILL $$MAINPID'\n"


@pytest.fixture
def node(tmp_path, monkeypatch):
    """A node in standby, with the keys and the drop-in of the newest release."""
    node = SimpleNamespace(root=tmp_path / "root", systemctl=Mock(), held=(), maintenance=False)
    NEWEST.unpack(tmp_path)
    for name in (KEYS, DROP_IN):
        (node.root / name).parent.mkdir(parents=True)
    (node.root / KEYS).write_bytes(OWN_LINES + (tmp_path / "n1/ssh/authorized_keys").read_bytes())
    (node.root / KEYS).chmod(0o600)
    (node.root / DROP_IN).write_text(STOP.format("/usr/lib/hamail/bin/python -I -m hamail.ocf.mariadb_stop"))
    protocol_versions.record_protocol(tmp_path, NEWEST.edition)

    def inspect_daemons(_config):
        return RunningDaemons(node="n1", hamaild=True, executor=True, held=node.held, maintenance=node.maintenance)

    monkeypatch.setattr(install_record, "ROOT", node.root)
    monkeypatch.setattr("hamail.ocf.saved_state.RUN", tmp_path / "notes")
    monkeypatch.setattr(package_hooks, "load_node", lambda _: SimpleNamespace(state_dir=tmp_path))
    monkeypatch.setattr(package_hooks, "inspect_daemons", inspect_daemons)
    monkeypatch.setattr(package_hooks, "_is_active", lambda _: True)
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
    assert written_commands.migrate(tmp_path, f"/{KEYS}")
    keys = (tmp_path / "n1/ssh/authorized_keys").read_text()
    assert " -m " not in keys
    assert EntryPoint.PEER.word in re.findall(r"hamail-run (\S+)", keys)


def test_going_back_restores_every_byte(node):
    released = files(node)
    package_hooks.migrate_commands()
    assert files(node) != released
    assert package_hooks.prepare_replacement(f"{NEWEST}+deb12") == 0
    assert files(node) == released


@pytest.mark.parametrize(
    ("version", "held", "maintenance", "code", "restores"),
    [
        (str(NEWEST), ("mail",), False, EXIT_TOO_OLD, False),
        (str(NEWEST), ("mail",), True, EXIT_TOO_OLD, False),
        (str(RELEASES[-2]), (), False, EXIT_TOO_OLD, False),
        ("0.6.1", ("mail",), False, 0, False),
    ],
)
def test_a_version_is_refused_if_it_cannot_read_the_log_or_serve_the_executor(
    node, version, held, maintenance, code, restores
):
    package_hooks.migrate_commands()
    migrated = files(node)
    node.held = held
    node.maintenance = maintenance
    assert package_hooks.prepare_replacement(version) == code
    assert (files(node) != migrated) is restores


@pytest.mark.parametrize(("groups", "code"), [((), 0), (("mail",), EXIT_TOO_OLD)])
def test_without_a_readable_configuration_systemd_shows_whether_the_executor_holds_a_group(
    node, monkeypatch, groups, code
):
    package_hooks.migrate_commands()
    monkeypatch.setattr(package_hooks, "load_node", Mock(side_effect=OSError))
    monkeypatch.setattr(package_hooks, "groups_from_unit_status", lambda: groups)
    assert package_hooks.prepare_replacement(str(NEWEST)) == code
    assert ("hamail-run" in (node.root / DROP_IN).read_text()) is bool(code)


def test_a_file_that_cannot_be_changed_prevents_going_back_but_not_the_other_changes(node):
    (node.root / KEYS).unlink()
    (node.root / KEYS).mkdir()
    assert not package_hooks.migrate_commands()
    assert "hamail-run" in (node.root / DROP_IN).read_text()
    assert package_hooks.prepare_replacement(str(NEWEST)) == EXIT_TOO_OLD


@pytest.mark.root
def test_every_command_on_the_recorded_servers_of_the_release_is_migrated_and_restored(tmp_path):
    for servers in (TWINS[-1], FAR_COPIES[-1]):
        (tmp_path / servers.kind).mkdir()
        servers.unpack(tmp_path / servers.kind)

    def contents():
        return {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file() and not file.is_symlink()}

    def naming_modules():
        return {file.name for file, content in contents().items() if b" -m hamail" in content}

    def migrate(*, back):
        for root in tmp_path.glob("*/n?"):
            for path in written_commands.WRITTEN:
                written_commands.migrate(root, path, back=back)

    released = contents()
    assert naming_modules() >= {"authorized_keys", "gate", "hamail.conf", "mariadb.conf", "hamail-far-recovery.service"}
    migrate(back=False)
    # The first is the recorder's own note. The gate keeps programs that are gone, until the hook writes it again.
    assert naming_modules() <= {"during-init.json", "gate"}
    gate = (tmp_path / "far/n4/var/lib/hamail-far/gate").read_text()
    assert re.findall(r" -m hamail\.admin\.far\.(\S+)", gate) == ["mirror.repairs", "merging.guarded_sync"]
    migrate(back=True)
    assert contents() == released
