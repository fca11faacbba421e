"""init and the backups read the same settings in the same way when they look for a user's mail."""

from types import SimpleNamespace

import pytest

from hamail.services.dovecot import mailbox_paths, settings, user_probe
from hamail.services.dovecot.mailboxes import users
from hamail.system.host import Host
from hamail.system.programs import Result

GENERAL = "mail_location = maildir:/srv/general\n"
MODERN = "dovecot_config_version = 2.4.0\nmail_driver = maildir\nmail_path = /srv/general\n"


def protocol(name, lines="mail_location = maildir:/srv/special"):
    return f"protocol {name} {{\n{lines}\n}}\n"


def inbox(location):
    return f"namespace inbox {{\ninbox = yes\nlocation = maildir:/srv/{location}\n}}\n"


@pytest.mark.parametrize(
    ("text", "fields", "opened", "moved"),
    [
        (GENERAL + protocol("doveadm"), {}, "special", "general special"),
        (GENERAL + protocol("!smtp"), {}, "special", "general special"),
        (GENERAL + protocol("!doveadm"), {}, "general", "general special"),
        (GENERAL + protocol("imap"), {}, "general", "general special"),
        (inbox("general") + protocol("doveadm", inbox("special")), {}, "special", "general special"),
        (MODERN + protocol("doveadm", "mail_path = /srv/special"), {}, "special", "general special"),
        (GENERAL + protocol("doveadm"), {"mail": "maildir:/srv/own"}, "own", "own"),
        (GENERAL, {"mail_path": "/srv/own"}, "general", "general"),
        (MODERN, {"mail": "maildir:/srv/own:INBOX=/srv/own"}, "general", "general"),
        (inbox("general"), {"namespace/more/location": "maildir:/srv/own"}, "general own", "general own"),
    ],
)
def test_backups_get_the_mail_that_doveadm_opens_and_init_that_of_all_protocols(
    monkeypatch, text, fields, opened, moved
):
    config = settings.parse(text)
    monkeypatch.setattr(users, "read_settings", lambda *_: config)
    ann = users.Dovecot("").describe({"ann": fields})["ann"]
    assert ann.paths == [f"/srv/{name}" for name in opened.split()]
    templates = mailbox_paths.user_templates(config, fields)
    assert [template.path for template in templates] == [f"/srv/{name}" for name in moved.split()]


def test_hamail_s_records_beside_the_domains_are_no_users(tmp_path):
    for folder in ("example.test/ann", ".hamail-backup/tree"):
        (tmp_path / folder).mkdir(parents=True)
    config = settings.parse(f"mail_location = maildir:{tmp_path}/%d/%n\n")
    assert list(mailbox_paths.mailbox_owners(Host(), config, ["."])) == ["ann@example.test"]


@pytest.mark.parametrize("inbox_folder", ["", ".INBOX", "INBOX"])
def test_a_maildir_is_found_and_opened_wherever_it_has_its_inbox(tmp_path, monkeypatch, inbox_folder):
    (tmp_path / "ann" / inbox_folder / "cur").mkdir(parents=True)
    config = settings.parse(MODERN.replace("/srv/general", f"{tmp_path}/%{{user}}"))
    assert list(mailbox_paths.mailbox_owners(Host(), config, user_probe.MAILBOX_MARKS)) == ["ann"]

    commands = []
    session = SimpleNamespace(run=lambda _, command, *__: commands.append(command) or Result("imap", 0, b"a OK"))
    probe = user_probe.UserProbe(SimpleNamespace(), "", "imap", 0, session)
    monkeypatch.setattr(probe, "doveadm", lambda *_: Result("doveadm", 0, f"mail_path\t{tmp_path}/ann\n".encode()))
    assert isinstance(probe.visit("ann"), user_probe.Working)
    assert commands == ["EXAMINE INBOX"]
