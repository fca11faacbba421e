"""Starts and monitors do not ask again for what they know: which programs they run, with real Postfix and Dovecot."""

import json
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
from agents_mail_room import dovecot_parameters, inside, mail_room, postfix_parameters
from agents_support import PATIENCE_S, call, load, meta, open_folder

from hamail.ocf import postfix_check, units


def programs(action, *arguments, **named):
    with patch.object(subprocess, "run", wraps=subprocess.run) as run:
        result = action(*arguments, **named)
    return [Path(one.args[0][0]).name for one in run.call_args_list], result


def story(room: str) -> None:
    seen = {}
    for name, parameters in (("postfix", postfix_parameters(room)), ("dovecot", dovecot_parameters(room))):
        agent = load(name)
        call(agent, "validate-all", meta(evidence="spare"), **parameters)
        seen[name], answer = programs(call, agent, "start", meta(evidence="released"), **parameters)
        assert answer.code == 0, answer.err
        call(agent, "stop", **parameters)
    postfix_check.settings_in_use("/etc/postfix", PATIENCE_S)
    seen["again"], _ = programs(postfix_check.settings_in_use, "/etc/postfix", PATIENCE_S)
    main = Path(room, "etc/main.cf")
    main.write_text(main.read_text() + "smtpd_milters = unix:new\n")
    os.utime(main, (1, 1))  # Postfix waits for a file that has just been written
    seen["edited"] = postfix_check.settings_in_use("/etc/postfix", PATIENCE_S).get("smtpd_milters")
    print(json.dumps(seen))


@pytest.mark.root
def test_settings_are_read_once_until_they_change() -> None:
    with open_folder() as folder, mail_room(folder) as environ:
        done = inside(environ, sys.executable, __file__, folder)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout)
    assert "postfix" in seen["postfix"] and "postconf" not in seen["postfix"]
    assert seen["dovecot"][0] == "dovecot"
    assert (seen["again"], seen["edited"]) == ([], "unix:new")


def test_a_unit_is_only_surely_down_where_systemd_keeps_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(units, "INVOCATIONS", tmp_path)
    assert not units.surely_down("dovecot.service")
    (tmp_path / "invocation:systemd-journald.service").symlink_to("0123")
    assert units.surely_down("dovecot.service")
    (tmp_path / "invocation:dovecot.service").symlink_to("4567")
    assert not units.surely_down("dovecot.service")
    assert not units.surely_down("dovecot")


if __name__ == "__main__":
    story(sys.argv[1])
