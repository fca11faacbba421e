"""Starts and monitors do not ask again for what they know: which programs they run, with real Postfix and Dovecot."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from hamail.ocf import saved_state, systemd_units
from hamail.services.postfix import diagnose, monitor
from tests.unit.services.mail.mail_room import (
    MAIN_CF,
    dovecot_configuration,
    dovecot_parameters,
    inside,
    mail_room,
    postfix_parameters,
)
from tests.unit.services.support import PATIENCE_S, call, load, meta, open_folder


def programs(action, *arguments, **named):
    with patch.object(subprocess, "Popen", wraps=subprocess.Popen) as run:
        result = action(*arguments, **named)
    return [Path(one.args[0][0]).name for one in run.call_args_list], result


def is_renamed_at_start(room: str, evidence: str, count: int, folder: str = "A") -> bool:
    """Queue mails whose names do not match their inodes, and return whether a start repairs that."""
    shutil.rmtree(deferred := Path(room, "mail/queue/deferred"))
    (deferred / folder).mkdir(parents=True)
    files = [deferred / folder / f"AAAAA{number:X}F0F0" for number in range(count)]
    for file in files:
        file.write_bytes(b"T\x011M\x00X\x00E\x00")  # The records of an empty mail.
        file.chmod(0o700)
    subprocess.run(["chown", "-R", "postfix", deferred], check=True)
    agent, parameters = load("postfix"), postfix_parameters(room)
    with patch.object(agent, "launch"), patch.object(agent, "await_banner"):
        assert call(agent, "start", meta(evidence=evidence), **parameters).code == 0
    return not files[0].exists()


def story(room: str) -> None:
    seen = {}
    own = Path(room, "dovecot")  # the room itself holds the disk's image, which changes at any time
    own.mkdir()
    dovecot = dovecot_parameters(room) | {"config_file": str(Path(room, "dovecot.conf").rename(own / "dovecot.conf"))}
    for name, parameters in (("postfix", postfix_parameters(room)), ("dovecot", dovecot)):
        agent = load(name)
        call(agent, "validate-all", meta(evidence="spare"), **parameters)
        seen[name], answer = programs(call, agent, "start", meta(evidence="released"), **parameters)
        assert answer.code == 0, answer.err
        call(agent, "stop", **parameters)
    long = diagnose.LONG_QUEUE + 1
    cases = (("fenced", long), ("fenced", 1), ("confirmed by hand", long), ("fenced", long, "A/A"))
    seen["renamed"] = [is_renamed_at_start(room, *case) for case in cases]
    diagnose.settings_in_use("/etc/postfix", PATIENCE_S)
    seen["again"], _ = programs(diagnose.settings_in_use, "/etc/postfix", PATIENCE_S)
    main = Path(room, "etc/main.cf")
    main.write_text(main.read_text() + "smtpd_milters = unix:new\n")
    os.utime(main, (1, 1))  # Postfix waits for a file that has just been written
    seen["edited"] = diagnose.settings_in_use("/etc/postfix", PATIENCE_S).get("smtpd_milters")
    print(json.dumps(seen))


@pytest.mark.slow
@pytest.mark.root
def test_settings_are_read_once_until_they_change() -> None:
    with open_folder() as folder, mail_room(folder) as environ:
        done = inside(environ, sys.executable, __file__, folder)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout)
    assert "postfix" in seen["postfix"] and "postconf" not in seen["postfix"]
    assert seen["dovecot"][0] == "dovecot"
    assert seen["renamed"] == [False, True, True, True]
    assert (seen["again"], seen["edited"]) == ([], "unix:new")


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with a configuration of Postfix and one of Dovecot. Notes go next to it."""
    monkeypatch.setattr(saved_state, "RUN", tmp_path / "run")
    folder = tmp_path / "etc"
    folder.mkdir()
    (folder / "main.cf").write_text(MAIN_CF.format(room=tmp_path))
    os.utime(folder / "main.cf", (1, 1))
    (folder / "master.cf").write_text("smtp inet n - n - - smtpd\n")
    (folder / "dovecot.conf").write_text(f"{dovecot_configuration(tmp_path)}base_dir = {tmp_path}/base\n")
    return folder


@pytest.mark.root
@pytest.mark.parametrize("name", ["postfix", "dovecot"])
def test_settings_are_read_again_for_another_unit(config: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(systemd_units, "systemd_runs", lambda: True)
    agent, used = load(name), []
    user = monitor if name == "postfix" else agent
    processes = user.find_processes
    monkeypatch.setattr(user, "find_processes", lambda settings: used.append(settings.unit) or processes(settings))
    place = {"config_dir": str(config)} if name == "postfix" else {"config_file": str(config / "dovecot.conf")}
    assert call(agent, "validate-all", meta(evidence="prepare"), unit="old.service", **place).code == 0
    call(agent, "monitor", {"OCF_RESKEY_CRM_meta_interval": "0"}, unit="new.service", **place)
    assert set(used) == {"new.service"}


@pytest.mark.root
def test_tables_on_the_storage_play_no_part_in_what_is_remembered(config: Path) -> None:
    (config / "virtual.db").symlink_to(config.parent / "unmounted/virtual.db")
    agent, probe = load("postfix"), {"OCF_RESKEY_CRM_meta_interval": "0"}
    parameters = {"config_dir": str(config), "unit": "none"}
    call(agent, "validate-all", meta(evidence="prepare"), **parameters)
    diagnose.settings_in_use(str(config), PATIENCE_S)
    assert programs(diagnose.settings_in_use, str(config), PATIENCE_S)[0] == []
    assert programs(call, agent, "monitor", probe, **parameters)[0] == []
    (config / "master.cf").write_text("2525 inet n - n - - smtpd\n")
    os.utime(config / "master.cf", (1, 1))
    assert "postconf" in programs(call, agent, "monitor", probe, **parameters)[0]


def test_a_unit_is_only_surely_down_where_systemd_keeps_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd_units, "INVOCATIONS", tmp_path)
    assert not systemd_units.is_certainly_down("dovecot.service")
    (tmp_path / "invocation:systemd-journald.service").symlink_to("0123")
    assert systemd_units.is_certainly_down("dovecot.service")
    (tmp_path / "invocation:dovecot.service").symlink_to("4567")
    assert not systemd_units.is_certainly_down("dovecot.service")
    assert not systemd_units.is_certainly_down("dovecot")


if __name__ == "__main__":
    story(sys.argv[1])
