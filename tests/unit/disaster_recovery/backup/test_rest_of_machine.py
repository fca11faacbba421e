"""A backup saves what a twin would get, such as crontabs and programs, but no mail or repository a second time."""

from pathlib import Path

import pytest

from hamail.admin.twin.needed import needed_paths
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.disaster_recovery.backup import rest_of_machine
from hamail.services.companions import local_servers
from tests.unit.admin.twin.kit import Server

STORAGE = ResourceSpec(
    name="storage", agent="hamail:filesystem", parameters={"device": "/dev/lun", "directory": "/srv/mail"}
)


def write(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)


@pytest.mark.root  # Files of any other user count as data that a service has written.
def test_the_rules_jobs_and_programs_are_needed_and_the_mail_is_not(tmp_path, monkeypatch):
    monkeypatch.setattr(local_servers, "listening_sockets", lambda _: {})
    server = Server(tmp_path)
    server.write("/etc/postfix/master.cf", "filter unix - n n - - pipe argv=/root/filters/check\n")
    server.write("/var/spool/cron/crontabs/root", "@daily rsync -e 'ssh -i /root/.ssh/nas' /var/vmail nas:\n")
    needed = ["/home/anna/.forward", "/opt/panel/run.py", "/root/filters/check", "/root/.ssh/nas"]
    unneeded = ["/srv/mail/box/1", "/var/lib/mysql/ibdata1", "/root/.ssh/id_ed25519", "/var/log/mail.log"]
    unneeded.append("/root/.aws/credentials")
    for path in (*needed, *unneeded):
        server.write(path, "text")
    group = GroupSpec(name="mail", nodes=("n1",), resources=(STORAGE,))
    paths = needed_paths(server.machine, [group], ["/etc/postfix/master.cf"])

    def is_saved(file):
        return any(Path(file).is_relative_to(path) for path in paths)

    assert all(map(is_saved, [*needed, "/var/spool/cron/crontabs/root", "/var/lib/dpkg/status"]))
    assert not any(map(is_saved, [*unneeded, "/usr/bin/tool"]))

    plain = ResourceSpec(name="storage", agent="hamail:filesystem", parameters={"directory": "/"})
    group = GroupSpec(name="mail", nodes=("n1",), resources=(plain,))
    paths = needed_paths(server.machine, [group], ["/etc/postfix/master.cf"], ["/srv/mail"])
    assert all(map(is_saved, needed)) and not any(map(is_saved, unneeded))


def test_mounts_repositories_and_what_is_too_large_are_left_out(tmp_path, monkeypatch):
    monkeypatch.setattr(rest_of_machine, "ITEM_FILES_MAX", 5)
    write(tmp_path, "etc/a", "site/index.html", "site/mail/1", *(f"large/{number}" for number in range(9)))
    for repository in ("site/vault", "vault"):
        write(tmp_path / repository, *rest_of_machine.REPOSITORY_ENTRIES)
    needed = [tmp_path / name for name in ("etc/a", "site", "site/index.html", "large", "large/1", "vault", "gone")]
    rest = rest_of_machine.choose(needed, [tmp_path / "etc"], {tmp_path / "site/mail"})
    assert rest.paths == [tmp_path / "large/1", tmp_path / "site"]
    assert sorted(rest.skipped) == [tmp_path / "site/mail", tmp_path / "site/vault"]
    assert rest.unsaved == [tmp_path / "large"]
    assert str(tmp_path / "large") in rest.warnings()[0]


def test_a_backup_has_the_needed_files_but_no_copy_of_its_secret(pair, monkeypatch):
    write(pair.folder, "opt/program")
    pair.with_backups()
    secret = (pair.secrets["n1"] / "backup").read_bytes()
    (pair.folder / "opt/copy").write_bytes(secret)
    monkeypatch.setattr(rest_of_machine, "needed_paths", lambda *_: [str(pair.folder / "opt")])
    assert pair.back_up().backup.good
    saved = pair.vault.snapshots[-1].entries.values()
    assert b"opt/program" in saved and secret not in saved


def test_the_mail_is_saved_although_the_machine_cannot_be_surveyed(pair, monkeypatch):
    def fail(*_):
        raise OSError("input/output error")

    monkeypatch.setattr(rest_of_machine, "needed_paths", fail)
    pair.with_backups()
    result = pair.back_up()
    assert result.backup.good and result.lacking
