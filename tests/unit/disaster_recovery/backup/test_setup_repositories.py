"""`backup setup` with real SFTP, REST and S3 servers on loopback. The cluster is a stand-in; restic is real.

HAMAIL_RESTIC names a restic program that replaces the installed one.
"""

import json
import os
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from click.testing import CliRunner

from hamail.admin import local_node
from hamail.admin.configuration import Configuration
from hamail.admin.procedure.exit_codes import exit_code_of
from hamail.admin.troubleshooting_archive import known_secrets
from hamail.cli.app import App
from hamail.cli.commands import backup_setup
from hamail.cli.usage.backup_setup import setup as setup_command
from hamail.config.cluster import parse_cluster
from hamail.disaster_recovery.backup.manifest import Manifest
from hamail.disaster_recovery.backup.repositories.repository import Repository
from hamail.disaster_recovery.backup.setting_up import handover
from hamail.disaster_recovery.backup.setting_up import secret as secret_files
from hamail.services.backup import settings
from hamail.system import install_record
from hamail.system.errors import HamailError, SetupError
from tests.unit.disaster_recovery.backup.room import CLUSTER, inside
from tests.unit.services.support import sh, until

pytestmark = pytest.mark.slow
SPEC = parse_cluster(CLUSTER, "cluster.toml")
HERE, THERE = Path("/etc/hamail/secrets/backup"), Path("/mnt/work/mail2/backup")
REFUSED = 3


def to_mail2(_spec: object, _me: str, request: handover.Handover) -> str:
    with patch.object(settings, "SECRETS", THERE.parent):
        try:
            return handover.receive(SPEC, "mail2", request).error
        except SetupError as error:
            return error.reason


def setup(*words: str, code: int = 0, source: str = CLUSTER, **environment: str) -> dict[str, Any]:
    client = Mock(**{"state.return_value": Mock(spec=None, roster=Mock(retired={}), config=Mock(source=source))})
    client.state().spec = parse_cluster(source, "cluster.toml")
    client.reports().reports = {"mail2": Mock(**{"machine.program.return_value": Mock(settings={})})}
    with (
        patch.object(App, "client", client),
        patch.object(local_node, "own_name", lambda: "mail1"),
        patch.object(install_record, "installation_problem", lambda: None),
        patch.object(handover, "send", to_mail2),
        patch.object(Configuration, "check"),
        patch.object(Configuration, "apply") as configure,
    ):
        done = CliRunner().invoke(setup_command, [*words, "--yes", "--json"], obj=App(""), env=environment)
    error = done.exception
    assert error is None or isinstance(error, HamailError), error
    assert (exit_code_of(error) if error else 0, configure.called) == (code, not code), (error, done.output)
    if error:
        return {"reasons": getattr(error, "reasons", ())}
    assert HERE.read_text() == THERE.read_text() and HERE.stat().st_mode & 0o777 == 0o600
    assert secret_files.load(HERE)["RESTIC_PASSWORD"] not in done.output
    return json.loads(done.stdout)


def serve(port: int, *words: str) -> None:
    def answers() -> bool:
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", port))

    subprocess.Popen(words, stderr=subprocess.DEVNULL)
    until(answers)


def back_up() -> Repository:
    repository = Repository(secret_files.load(THERE))
    assert repository.save(Manifest(cluster="example", group="mail", mounts=[]), [Path("/etc/passwd")], []).good
    return repository


def lose_servers() -> None:
    THERE.unlink()
    shutil.move(HERE, "/mnt/work/kept")


def local() -> None:
    folder = "/mnt/work/Jörg's *backups*"
    assert setup(folder)["created"]
    first = HERE.read_text()
    assert not setup(f"{folder}/")["created"] and HERE.read_text() == first
    back_up()
    password = secret_files.load(HERE)["RESTIC_PASSWORD"]
    setup("/mnt/work/other", code=REFUSED)
    lose_servers()
    terminal = Mock(**{"stdin.isatty.return_value": True})
    with patch.object(backup_setup, "sys", terminal), patch("click.prompt", return_value="wrong") as prompt:
        setup(folder, code=REFUSED)
    assert prompt.called
    setup(folder, code=REFUSED, RESTIC_PASSWORD="wrong")
    setup(folder, code=REFUSED, RESTIC_PASSWORD=password)  # These may be another cluster's backups.
    assert not HERE.exists()
    assert not setup(folder, "--adopt", RESTIC_PASSWORD=password)["created"]
    shutil.rmtree(folder)  # This is how a share looks that is not mounted.
    setup(folder, code=REFUSED)
    assert not Path(folder).exists()
    assert setup("/mnt/work/other", "--replace")["created"]
    assert [old.read_text() for file in (HERE, THERE) for old in file.parent.glob("backup.until-*")] == [first] * 2


def second_name() -> None:
    def configured(name: str) -> str:
        return CLUSTER + f'[groups.mail.resources.{name}]\nagent = "hamail:backup"\nafter = ["storage"]\n'

    setup("/mnt/work/first")
    Path("/mnt/work/alias").symlink_to("first")
    source, password = configured("backup"), secret_files.load(HERE)["RESTIC_PASSWORD"]
    for address in ("/mnt/work/first", "/mnt/work/alias"):
        setup(address, "--name", "offsite", "--adopt", code=REFUSED, source=source, RESTIC_PASSWORD=password)
    assert not HERE.with_name("backup-offsite").exists()
    setup("/mnt/work/second", "--name", "offsite", source=source, RESTIC_PASSWORD=password)
    assert not setup("--name", "offsite", source=source)["created"]
    # These two names would have the same file for their secrets.
    setup("/mnt/work/third", "--name", "backup-offsite", "--replace", code=REFUSED, source=configured("offsite"))


def test_two_resources_of_a_group_never_share_a_repository() -> None:
    inside(second_name)


def sftp() -> None:
    for key in ("host", "own"):
        sh("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", f"/run/{key}")
    sh("ssh-keygen", "-q", "-t", "ed25519", "-N", "a passphrase", "-f", "/run/locked")
    sh("mount", "-t", "tmpfs", "none", "/root/.ssh") if Path("/root/.ssh").is_dir() else None
    Path("/run/sshd").mkdir()
    Path("/etc/shadow").write_text("root:*:19000::::::\n")
    address = "sftp://root@127.0.0.1:2222//mnt/work/vault"
    setup(address, code=REFUSED)
    options = (
        "AuthorizedKeysFile=/run/keys",
        "StrictModes=no",
        "Subsystem=sftp internal-sftp",
        "ListenAddress=127.0.0.1",
    )
    serve(2222, "/usr/sbin/sshd", "-Df/dev/null", "-p2222", "-h/run/host", *(f"-o{option}" for option in options))
    # restic sometimes loses what ssh prints. Here it always does.
    quiet_ssh = Path("/run/quiet-ssh")
    shutil.copy("/usr/bin/ssh", "/mnt/work/ssh")
    quiet_ssh.write_text('#!/bin/sh\nexec /mnt/work/ssh "$@" 2>/dev/null\n')
    quiet_ssh.chmod(0o755)
    sh("mount", "--bind", quiet_ssh, "/usr/bin/ssh")
    (line,) = setup(address, code=REFUSED)["reasons"]
    Path("/run/keys").write_text(f"{line}\n{Path('/run/own.pub').read_text()}")
    assert setup(address)["created"]
    back_up()
    lose_servers()
    assert not setup("--secret", "/mnt/work/kept", "--adopt")["created"]
    setup("--ssh-key", "/run/locked", code=REFUSED)
    setup("--ssh-key", "/run/own")
    assert secret_files.load(THERE)["HAMAIL_SSH_KEY"] == Path("/run/own").read_text()
    secret = secret_files.load(HERE)
    secret_files.write(HERE, secret | {"HAMAIL_SSH_HOSTS": f"[127.0.0.1]:2222 {Path('/run/own.pub').read_text()}"})
    setup(address, code=REFUSED)  # The server now seems to have another host key.
    setup(address, "--replace")
    assert secret_files.load(HERE) == secret


def rest() -> None:
    password = "p@ss/w:ord 'ü%"
    new = (
        "req",
        "-x509",
        "-newkey",
        "rsa:2048",
        "-nodes",
        "-subj",
        "/CN=vault",
        "-addext",
        "subjectAltName=IP:127.0.0.1",
    )
    sh("openssl", *new, "-config", "/dev/null", "-keyout", "/run/key.pem", "-out", "/run/ca.pem")
    options = ("--append-only", "--user=mail", f"--pass={password}", "--cert=/run/ca.pem", "--key=/run/key.pem")
    serve(8000, "rclone", "serve", "restic", "--addr=127.0.0.1:8000", *options, "/mnt/work/vault")
    words = ("rest:https://mail@127.0.0.1:8000/mail", "--append-only", "--cacert", "/run/ca.pem")
    setup(*words, code=REFUSED)
    setup(*words, code=REFUSED, RESTIC_REST_PASSWORD="wrong")
    setup(*words[:2], code=REFUSED, RESTIC_REST_PASSWORD=password)
    document = setup(*words, RESTIC_REST_PASSWORD=password)
    assert document["created"] and document["repository"] == "rest:https://127.0.0.1:8000/mail"
    assert not setup(*words)["created"] and password in known_secrets()
    back_up()
    assert len(back_up().backups()) == 2


def s3() -> None:
    Path("/mnt/work/vault/bucket").mkdir(parents=True)
    serve(9000, "rclone", "serve", "s3", "--addr=127.0.0.1:9000", "--auth-key=access,secret-key", "/mnt/work/vault")
    address = "s3:http://127.0.0.1:9000/bucket/mail"
    keys = {"AWS_ACCESS_KEY_ID": "access", "AWS_SECRET_ACCESS_KEY": "secret-key"}
    setup(address, code=REFUSED)
    setup(address, code=REFUSED, **keys | {"AWS_SECRET_ACCESS_KEY": "wrong"})
    assert setup(address, **keys)["created"]
    setup(address, code=REFUSED, **keys | {"AWS_SECRET_ACCESS_KEY": "wrong"})
    assert not setup()["created"]
    back_up()


def story(kind: str, programs: dict[str, str]) -> None:
    for name, file in programs.items():
        sh("mount", "--bind", file, f"/usr/bin/{name}")
    globals()[kind]()


@pytest.mark.parametrize("kind", ["local", "sftp", "rest", "s3"])
def test_a_repository_is_created_used_and_guarded(kind: str) -> None:
    programs = {
        name: os.environ[key] for name in ("restic", "rclone") if (key := f"HAMAIL_{name.upper()}") in os.environ
    }
    if kind == "s3" and "  s3 " not in sh(programs.get("rclone", "rclone"), "serve", "--help"):
        pytest.skip("rclone serves S3 from version 1.65 on; name such a program in HAMAIL_RCLONE")
    inside(story, kind, programs)
