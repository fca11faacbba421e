"""What a backup contains, with a real Dovecot, restic and mail disk."""

import os
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from hamail.admin.mail_store.store import open_store
from hamail.config.cluster import parse_cluster
from hamail.disaster_recovery.backup import run
from hamail.disaster_recovery.backup.manifest import FOLDER
from hamail.services.storage_safety import claim_file
from hamail.system.errors import SetupError
from tests.unit.disaster_recovery.backup.room import CLUSTER, CONFIG, MOUNT, WORK, Room, back_up, inside, quiet
from tests.unit.services.support import sh


def refuses(work) -> bool:
    try:
        work()
    except SetupError:
        return True
    return False


def contents_and_guards() -> None:
    room, key, script = Room(), WORK / "keys/1.pem", Path("/var/lib/dovecot/sieve/a b.sieve")
    certificate, more = Path("/etc/hamail/pki/node.key"), WORK / "more [ü]/file"
    for file in (key, script, certificate, more):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("x")
    Path("/etc/dovecot/key.pem").symlink_to(key)
    Path("/etc/mail").symlink_to(MOUNT)
    Path("/etc/hamail/sync.conf").write_text(f"skip {key.parent}\n")
    # Dovecot's own parser does not matter here, so that both versions can use the same file.
    (CONFIG.parent / "keys.conf").write_text(f"key = </etc/dovecot/key.pem\nsieve_before = {script.parent}\n")
    store = replace(room.store, other_mounts=(WORK / "other",))
    original = CONFIG.read_text()
    room.stop()  # Dovecot listens before all its processes have read the settings, and these would make them fail.
    CONFIG.write_text(f"{original}!include keys.conf\n")
    named = run.contents.named_files(store)
    assert {key, script} <= set(named)
    CONFIG.write_text(original)
    room.start()

    repository = room.repository()
    backup = back_up(store, repository, [str(more.parent), "/etc/mail/home"])
    files = repository.restic("ls", backup.id).output.decode().splitlines()
    assert backup.good, repository.manifest(backup).problems
    assert {str(key), str(more), str(CONFIG)} <= set(files), files
    assert str(certificate) not in files and not [file for file in files if file.startswith(f"{MOUNT}/home")]
    for also in ("/mnt/missing", "/mnt", str(WORK)):
        manifest = run.take_snapshot(store, [also], quiet)
        assert len(manifest.problems) == 1 and also not in manifest.files

    (WORK / "bound").mkdir()
    sh("mount", "--bind", MOUNT / "home", WORK / "bound")
    assert refuses(lambda: store.refuse_repository_in(WORK / "bound/new"))
    assert refuses(lambda: store.refuse_repository_in(WORK / "other/new"))
    assert not refuses(lambda: store.refuse_repository_in(repository.folder))

    def opens(source: str = CLUSTER, node: str = "mail1") -> bool:
        spec, config = parse_cluster(source, "cluster.toml"), SimpleNamespace(source=source)
        state = SimpleNamespace(spec=spec, config=config, group=lambda _: SimpleNamespace(owner="mail1"))
        return not refuses(lambda: open_store(state, "mail", node))

    os.mknod("/run/other-disk", 0o60600, os.makedev(7, 9999))
    assert opens() and not opens(node="mail2") and not opens(CLUSTER.replace(str(MOUNT), "/mnt/empty"))
    assert not opens(CLUSTER.replace("/dev/disk/by-label/mail", "/run/other-disk"))
    claim_file.store(str(MOUNT), claim_file.Claim(cluster="example", group="other", epoch=1, node="mail1"))
    assert not opens()

    (MOUNT / FOLDER).rename(MOUNT / "moved")
    (MOUNT / FOLDER).symlink_to(WORK)
    assert refuses(lambda: run.take_snapshot(store, [], quiet))


@pytest.mark.slow
def test_contents_and_guards() -> None:
    inside(contents_and_guards)


def latin_1_home() -> list[object]:
    room = Room()
    room.fill(1)
    room.home("bob").symlink_to(room.home("bob").rename(room.home(os.fsdecode(b"b\xf6b"))))
    backup = back_up(room.store, room.repository())
    return [backup.good, sum(file.endswith(":2,S") for file in room.repository().files(backup, [MOUNT]))]


@pytest.mark.slow
def test_a_home_whose_name_is_not_utf_8_does_not_prevent_backups() -> None:
    assert inside(latin_1_home) == [True, 2]
