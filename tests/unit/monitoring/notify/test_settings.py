"""`[notify]` in cluster.toml, and what doctor and the alerts make of the channels."""

import os

import msgspec
import pytest

from hamail.admin.doctor.checklist import run_checks
from hamail.config.change_list import diff
from hamail.config.cluster import parse_cluster
from hamail.config.lint import warnings
from hamail.config.problem import ConfigError
from hamail.core.model.cluster_spec import ChannelView, NotifyView
from hamail.core.timing import derive
from hamail.monitoring.alerts.pending import pending_alerts
from hamail.services.base.checks import Findings
from hamail.system import log_priority
from tests.screens import mentions
from tests.unit.cli.status_samples import status
from tests.unit.config.samples import GOOD

MAIL = '\n[notify.mail.admins]\nrelay = "smtp.example.net"\nfrom = "h@example.org"\nto = ["anna@example.net"]\n'
HOOK = '\n[notify.webhook.chat]\nurl_file = "/etc/hamail/secrets/notify-chat"\n'


def read(text):
    return parse_cluster(GOOD + text, "c.toml")


def test_each_kind_of_channel_is_read():
    spec = read(MAIL + 'tls = "tls"' + HOOK + '[notify.command.sms]\nprogram = "/etc/hamail/notify.d/sms"')
    assert list(spec.notify.channels) == ["admins", "chat", "sms"] and not warnings(spec)
    assert spec.notify.channels["admins"].port == 465


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ('\n[notify.webhook.chat]\nurl = "https://h.test/canary"', "chat.url:"),
        ('\n[notify.webhook.chat]\nurl_file = "https://h.test/canary"', "chat.url_file:"),
        (HOOK.replace("notify-chat", "pdu"), "/etc/hamail/secrets/notify-NAME"),
        (HOOK + 'format = "Slack"', "'slack'"),
        (HOOK + 'format = "telegram"', "chat.chat_id:"),
        (HOOK + MAIL.replace("admins", "chat"), ".chat:"),
        (MAIL + 'password = "canary"', "admins.password:"),
        (MAIL + 'username = "h"', "password_file"),
        (MAIL + 'username = "h"\npassword_file = "/etc/hamail/secrets/notify-x"\ntls = "none"', "TLS"),
        (MAIL + "port = 465", 'tls = "tls"'),
        (MAIL.replace(".net", ".net:587", 1), "admins.relay:"),
        (MAIL.replace("anna@example.net", "Anna <anna@example.net>"), "admins.to:"),
        (MAIL.replace("anna@", "anna\\r\\nBcc: x@"), "U+000D"),
        ('\n[notify.command.sms]\nprogram = "/bin/sh -c true"', "/etc/hamail/notify.d"),
    ],
    ids=lambda value: value.split("\n")[-1],
)
def test_mistakes_are_named_without_repeating_a_secret(text, named, screen):
    with pytest.raises(ConfigError) as refused:
        read(text)
    assert named in str(refused.value) and "canary" not in str(refused.value)
    screen(refused.value, replace={r"toml:\d+": "toml:LINE"})


def test_a_relay_in_the_cluster_gets_a_warning(screen):
    (warning,) = warnings(read(MAIL.replace("smtp.example.net", "10.0.0.100")))
    assert "10.0.0.100" in warning
    screen(warning)


def test_diff_uses_the_words_of_the_file(screen):
    (added,) = diff(read(""), read(HOOK))
    assert added.startswith("notify.webhook.chat: ")
    screen(added)
    assert diff(read(MAIL), read('\n[notify]\nrepeat = "2h"' + MAIL.replace("h@", "i@"))) == [
        "notify.repeat: 1h -> 2h",
        "notify.mail.admins.from: 'h@example.org' -> 'i@example.org'",
    ]


def test_default_settings_are_not_stored():
    assert "notify" not in msgspec.to_builtins(read("\n[notify]"))


def test_a_failing_channel_is_an_alert_and_a_line_of_doctor(screen):
    def lines(spec, seen=None):
        found = Findings(spec=spec, timings=derive(1000, 5), me="n1", at_ms=0, status=seen)
        return [(line.verdict, line.reason) for line in run_checks(found, ("notify",))]

    view = ChannelView(name="chat", kind="webhook", waiting=2, nodes={"n1": "", "n3": "no file"})
    seen = status(notify=NotifyView(channels=(view,)))
    (failed,) = pending_alerts(seen)
    assert (failed.name, failed.subject) == ("notify-failed", "chat") and mentions(failed.text, "2", "n3", "no file")
    assert [verdict for verdict, _ in lines(read(HOOK), seen)] == ["warn", "ok", "unknown"]
    ((verdict, reason),) = lines(read(""))
    assert verdict == "warn"
    screen(failed.text, reason)


def test_priorities_are_written_to_the_journal_only(tmp_path, monkeypatch):
    with (tmp_path / "err").open("w") as stream:
        monkeypatch.setattr("sys.stderr", stream)
        found = os.fstat(stream.fileno())
        for named in ("1:1", f"{found.st_dev}:{found.st_ino}"):
            monkeypatch.setenv("JOURNAL_STREAM", named)
            log_priority.write("CRITICAL", "one\ntwo")
    assert (tmp_path / "err").read_text() == "one\ntwo\n<2>one\n<2>two\n"
