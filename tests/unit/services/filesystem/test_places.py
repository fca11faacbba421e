"""What the real rsync finds at the mail's paths, with and without the storage, and what becomes of 0.5.0's links."""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest

from hamail.daemon import package_hooks
from hamail.disaster_recovery.backup import contents
from hamail.ocf import saved_state
from hamail.services.base import covers
from hamail.services.filesystem import __main__ as program
from hamail.services.filesystem import mail_folders, places
from hamail.services.filesystem.places import Places
from hamail.system import mounts, real_paths
from hamail.system.real_paths import real_path
from tests.unit.services.disk import Disk
from tests.unit.services.support import Answer, call, meta, sh

pytestmark = [pytest.mark.root, pytest.mark.needs("rsync")]

MAIL = "example.org/anna/cur/1700000000.M1.host"
PARTIAL_TRANSFER = 23  # rsync's exit code
DEGRADED = 190
USER = 4711


@dataclass
class Node:
    """It has a mail folder, and the folder of a service that moves."""

    disk: Disk
    top: Path
    resources: str = "hamail:dovecot"

    @property
    def vmail(self) -> Path:
        return self.top / "var/vmail"

    @property
    def redis(self) -> Path:
        return self.top / "lib/redis"

    @property
    def stored(self) -> Path:
        return Path(f"{self.disk.directory}{self.vmail}")

    def call(self, action: str, evidence: str = "released", **more: str) -> Answer:
        told = meta(epoch="5", node="n1", cluster="c", group="mail", evidence=evidence)
        told |= meta(folders=str(self.redis), resources=self.resources) | meta(**more)
        return call(self.disk.agent, action, told, device=self.disk.device, directory=str(self.disk.directory))

    def test_as_spare(self, **more: str) -> Answer:
        return self.call("validate-all", "spare", **more)


@pytest.fixture
def node(disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    """A spare as hamail 0.5.0 has left it: the mail folder is a link, and the mount point is locked."""
    node = Node(disk, tmp_path / "node")
    record = tmp_path / "mail-folders.json"
    record.write_text(json.dumps({"type": "folders", "links": {str(node.vmail): [str(node.stored), 0, 0, 0o755]}}))
    monkeypatch.setattr(real_paths, "RECORD", str(record))
    monkeypatch.setattr(saved_state, "RUN", tmp_path / "notes")
    monkeypatch.setattr(places, "is_package_manager_running", lambda: False)
    sh("mount", "--mkdir", disk.device, disk.directory)
    write(node.stored / MAIL)
    sh("umount", disk.directory)
    sh("chattr", "+i", disk.directory)
    write(node.redis / "dump.rdb")
    node.vmail.parent.mkdir()
    node.vmail.symlink_to(node.stored)
    yield node
    for mount in reversed(mounts.mounts()):
        if mount.point.startswith(str(node.top)):
            sh("umount", "-l", mount.point)


def write(file: Path, text: str = "text") -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def mirror(source: str, copy: Path, *options: str) -> int:
    return subprocess.run(["rsync", "-a", "--delete", *options, source, f"{copy}/"], check=False).returncode


def files_in(folder: Path) -> dict[Path, str]:
    return {path: path.read_text() for path in folder.rglob("*") if path.is_file()}


def run_program(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    monkeypatch.setattr("sys.argv", ["places", *arguments])
    return program.main()


@pytest.mark.parametrize("options", [(), ("-R",)])
@pytest.mark.parametrize("slash", ["", "/"])
@pytest.mark.parametrize("place", ["mail folder", "its parent", "mount point"])
def test_a_mirror_has_the_mail_and_keeps_it_without_the_storage(node: Node, tmp_path: Path, place, slash, options):
    source = {"mail folder": node.vmail, "its parent": node.vmail.parent, "mount point": node.disk.directory}[place]
    copy = tmp_path / "copy"
    assert node.call("start").code == 0
    assert mirror(f"{source}{slash}", copy, *options) == 0
    saved = {path: path.read_bytes() for path in copy.rglob("*") if path.is_file()}
    assert any(str(path).endswith(MAIL) for path in saved)
    assert node.call("stop").code == 0
    assert mirror(f"{source}{slash}", copy, *options) == PARTIAL_TRANSFER
    assert {path: path.read_bytes() for path in saved} == saved


@pytest.mark.parametrize("slash", ["", "/"])
def test_a_mirror_never_gets_the_outdated_folder_of_a_service(node: Node, tmp_path: Path, slash) -> None:
    copy = tmp_path / "copy"
    for folder in (copy, copy / "redis"):
        write(folder / "dump.rdb", "newer")
        write(folder / "appendonly.aof")
    saved = files_in(copy)
    assert node.test_as_spare().code == 0
    assert mirror(f"{node.redis}{slash}", copy) == PARTIAL_TRANSFER
    assert files_in(copy) == saved


def test_not_even_root_can_store_mail_on_a_spare(node: Node) -> None:
    node.test_as_spare()
    with pytest.raises(OSError, match="Read-only"):
        write(node.vmail / MAIL)


def test_a_guard_does_not_take_a_spare_for_the_active_node(node: Node) -> None:
    node.test_as_spare()
    assert subprocess.run(["mountpoint", "-q", node.disk.directory], check=False).returncode != 0
    assert mounts.mounted_at(str(node.vmail)) is None


def test_the_path_on_the_storage_is_known_on_both_nodes(node: Node) -> None:
    for action in ("start", "stop"):
        node.call(action)
        assert real_path(node.vmail / MAIL) == str(node.stored / MAIL)


def test_a_stop_needs_no_eviction_for_hamails_own_mounts(node: Node) -> None:
    node.call("start")
    stopped = node.call("stop")
    assert (stopped.code, stopped.err) == (0, "")


def test_a_reader_of_the_mail_folder_cannot_fail_a_stop(node: Node) -> None:
    node.call("start")
    with subprocess.Popen(["sleep", "600"], cwd=node.vmail) as reader:
        try:
            assert node.call("stop").code == 0
            assert reader.poll() is not None and mounts.is_covered(str(node.vmail))
        finally:
            reader.kill()


@contextmanager
def stalled_mirror(source: Path, copy: Path, options: str = "-a") -> Iterator[subprocess.Popen[bytes]]:
    """Yield an rsync that has begun, and waits for its network with no file open. It goes on after the block."""
    gate = copy.with_name("gate")
    os.mkfifo(gate)
    shell = f"sh -c 'read -r _ <{gate}; shift; exec sh -c \"$*\"' ssh"
    with subprocess.Popen(["rsync", options, "--delete", "-e", shell, source, f"backup:{copy}/"], cwd="/") as run:
        with gate.open("w"):
            yield run


@pytest.mark.parametrize("place", ["mail folder", "its parent", "a domain", "mount point", "a service's folder"])
def test_a_stop_ends_a_mirror_that_would_see_the_mail_vanish(node: Node, tmp_path: Path, place: str) -> None:
    sources = {
        "mail folder": node.vmail,
        "its parent": node.vmail.parent,
        "a domain": node.vmail / "example.org",
        "mount point": node.disk.directory,
        "a service's folder": node.redis,
    }
    node.call("start")
    with stalled_mirror(sources[place], tmp_path / "copy") as run:
        assert node.call("stop").code == 0
    assert run.returncode == -signal.SIGKILL


@pytest.mark.parametrize(("source", "options"), [("links/mail/example.org", "-aR"), ("links", "-aL")])
def test_a_stop_ends_a_mirror_that_reaches_the_mail_through_a_link(node: Node, tmp_path: Path, source, options):
    node.call("start")
    (tmp_path / "links").mkdir()
    (tmp_path / "links/mail").symlink_to(node.stored)
    with stalled_mirror(tmp_path / source, tmp_path / "copy", options) as run:
        assert node.call("stop").code == 0
    assert run.returncode == -signal.SIGKILL


def test_a_restore_ends_a_mirror_before_it_moves_the_mail(node: Node, tmp_path: Path) -> None:
    node.call("start")
    with stalled_mirror(node.vmail, tmp_path / "copy") as run:
        mail_folders.cover_all(str(node.disk.directory))
    assert run.returncode == -signal.SIGKILL


def test_a_stop_leaves_a_mirror_of_other_files_alone(node: Node, tmp_path: Path) -> None:
    write(node.top / "var/www/index.html")
    node.call("start")
    with stalled_mirror(node.top / "var/www", tmp_path / "copy") as run:
        assert node.call("stop").code == 0
    assert run.returncode == 0 and (tmp_path / "copy/www/index.html").exists()


def test_the_link_of_a_running_node_stays_until_its_storage_stops(node: Node) -> None:
    sh("mount", node.disk.device, node.disk.directory)
    for action in ("start", "monitor"):
        assert node.call(action).code == 0
    node.test_as_spare()
    assert node.vmail.is_symlink() and (node.vmail / MAIL).exists()
    node.call("stop")
    assert mounts.is_covered(str(node.vmail))


@pytest.mark.parametrize("left", ["nothing", "a draft", "an empty folder"])
def test_a_start_completes_an_interrupted_migration(node: Node, left: str) -> None:
    node.vmail.unlink()
    if left != "nothing":
        node.vmail.with_name(".vmail.hamail-new" if left == "a draft" else "vmail").mkdir()
    assert node.call("start").code == 0
    assert (node.vmail / MAIL).exists() and [path.name for path in node.vmail.parent.iterdir()] == ["vmail"]


def test_mail_on_the_nodes_own_disk_is_never_hidden(node: Node) -> None:
    node.vmail.unlink()
    write(node.vmail / "local")
    node.test_as_spare()
    node.call("start")
    node.call("monitor")
    assert (node.vmail / "local").exists() and real_path(node.vmail) == str(node.vmail)


def test_going_back_restores_the_link_and_the_active_script(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(package_hooks, "check_downgrade", lambda _: 0)
    monkeypatch.setattr(package_hooks, "_may_hold_groups", lambda: False)
    for step in ("on_far_server", "migrate_commands"):
        monkeypatch.setattr(package_hooks, step, lambda *_, **__: True)
    script = node.vmail.with_name(mail_folders.ACTIVE_SCRIPT)
    script.symlink_to(node.stored / "mine.sieve")
    node.test_as_spare()
    assert str(script.readlink()) == "vmail/mine.sieve"
    assert package_hooks.prepare_replacement("0.5.0") == 0
    node.test_as_spare()
    assert node.vmail.readlink() == node.stored and script.readlink() == node.stored / "mine.sieve"
    assert (node.redis / "dump.rdb").exists() and places.saved() == []


def test_the_monitor_follows_a_folder_that_was_replaced_on_the_storage(node: Node) -> None:
    node.call("start")
    node.stored.rename(node.stored.with_name("old"))
    write(node.stored / "restored")
    assert node.call("monitor").code == 0
    assert [path.name for path in node.vmail.iterdir()] == ["restored"]


def test_a_users_link_is_not_mounted_and_keeps_no_mail_down(node: Node, tmp_path: Path) -> None:
    node.call("start")
    shutil.rmtree(node.stored)
    write(tmp_path / "private/secret")
    node.stored.symlink_to(tmp_path / "private")
    os.lchown(node.stored, USER, USER)
    node.call("stop")
    assert node.call("start").code == 0
    assert not (node.vmail / "secret").exists()
    assert node.call("monitor").code == DEGRADED


def test_the_boot_after_a_power_cut_closes_the_places(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.call("start")
    sh("umount", "--all-targets", node.disk.directory)
    assert run_program(monkeypatch, "close") == 0
    assert mounts.is_covered(str(node.vmail)) and mounts.is_covered(str(node.redis))
    assert not node.disk.directory.exists()


def test_package_scripts_get_the_folders_of_services(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.test_as_spare()
    monkeypatch.setattr(places, "is_package_manager_running", lambda: True)
    assert run_program(monkeypatch, "before-packages") == 0
    node.test_as_spare()
    assert run_program(monkeypatch, "close") == 0
    assert (node.redis / "dump.rdb").exists() and mounts.is_covered(str(node.vmail))
    assert run_program(monkeypatch, "after-packages") == 0
    assert mounts.is_covered(str(node.redis))


def test_a_failover_by_hand_gets_all_folders(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.test_as_spare()
    assert run_program(monkeypatch, "open", str(node.disk.directory)) == 1
    sh("mount", "--mkdir", node.disk.device, node.disk.directory)
    assert run_program(monkeypatch, "open", str(node.disk.directory)) == 0
    assert (node.vmail / MAIL).exists() and not mounts.is_covered(str(node.redis))


def test_only_the_configuration_in_force_decides_what_is_covered(node: Node) -> None:
    node.test_as_spare(wanted="1")
    assert not mounts.is_covered(str(node.redis))
    node.test_as_spare()
    node.test_as_spare(folders="")
    assert not mounts.is_covered(str(node.redis))


def test_the_nodes_own_settings_are_never_covered() -> None:
    folders = ["/etc/redis", "/usr/lib/systemd", "/var/lib/hamail", "/var/lib/../../etc", "/var/lib/redis"]
    assert Places.of("/srv/mail", folders).service_folders == ("/var/lib/redis",)


def test_a_spare_that_cannot_cover_its_folders_is_flawed(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hamail.services.base.covers.LAYER_NAMES", ("first",))
    assert node.test_as_spare().code == DEGRADED


def test_a_spare_with_files_in_its_mount_point_is_flawed(node: Node) -> None:
    node.test_as_spare()
    write(node.disk.directory / "stray")
    assert node.test_as_spare().code == DEGRADED and (node.disk.directory / "stray").exists()


def test_a_spare_that_leaves_has_no_empty_mail_folder(node: Node) -> None:
    node.test_as_spare()
    assert places.for_all_saved(Places.give_up) == []
    assert not os.path.lexists(node.vmail) and (node.redis / "dump.rdb").exists()


def test_the_server_that_keeps_mail_has_no_cover_left_from_its_boot(node: Node) -> None:
    node.test_as_spare()
    sh("mount", "--mkdir", node.disk.device, node.disk.directory)
    places.give_up_all()
    assert (node.vmail / MAIL).exists()


def test_a_refused_removal_does_not_end_the_covers(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(package_hooks, "on_far_server", lambda *_: False)
    node.test_as_spare()
    assert package_hooks.prepare_removal() == 1
    node.test_as_spare()
    assert mounts.is_covered(str(node.vmail))


def test_a_stack_keeps_its_links(node: Node) -> None:
    node.resources = "hamail:containers"
    for action in ("start", "monitor", "stop"):
        assert node.call(action).code == 0
    assert node.vmail.is_symlink() and node.disk.directory.is_dir()


def test_a_sandbox_outlives_a_stop_and_sees_the_mail_again(node: Node) -> None:
    sh("mount", "--rbind", "--make-rshared", node.top, node.top)
    node.call("start")
    sandbox = ["unshare", "--mount", "--propagation", "slave", "sh", "-c", 'echo; read -r _; cat "$0"']
    with subprocess.Popen([*sandbox, node.vmail / MAIL], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as service:
        service.stdout.readline()
        assert node.call("stop").code == node.call("start").code == 0
        assert service.communicate(b"\n")[0] == b"text"


def test_a_container_that_has_bound_a_mail_folder_is_ended(node: Node, tmp_path: Path) -> None:
    node.call("start")
    script = 'mount --mkdir --bind "$0" "$1"; echo; exec sleep 600'
    words = ["unshare", "--mount", "sh", "-ec", script, node.vmail, tmp_path / "volume"]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as container:
        try:
            container.stdout.readline()
            assert node.call("stop").code == 0
            assert container.poll() is not None, "it would go on storing mail in a folder of its own"
        finally:
            container.kill()


def test_a_backup_of_a_folder_above_the_mail_does_not_take_the_mail_twice(node: Node) -> None:
    manifest = SimpleNamespace(in_backup=lambda path: path, places=())
    node.call("start")
    assert node.vmail in contents.left_out(manifest, [node.top])


def test_hamails_own_surveys_take_a_covered_folder_for_an_empty_one(node: Node) -> None:
    (node.redis / "dump.rdb").touch()
    assert "dump.rdb" in covers.names_in(node.redis)
    covers.cover(node.redis)
    with pytest.raises(PermissionError):
        os.listdir(node.redis)
    assert covers.names_in(node.redis) == []
