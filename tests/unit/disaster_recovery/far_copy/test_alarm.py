"""The far server gets the cluster's channels, and reports a silent main site through them."""

import os
from concurrent.futures import wait
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamail.admin.protect import independence
from hamail.admin.ssh.session import Refusal
from hamail.api.client import DaemonDown
from hamail.core.model.cluster_spec import ClusterSpec, CommandChannel, NotifySpec, WebhookChannel
from hamail.core.model.notifications import SendFailureKind, SendResult
from hamail.disaster_recovery.far_copy import protocol, server
from hamail.disaster_recovery.far_copy.alarm import channels, supply, watch
from hamail.services.far.agent import ALERT_AFTER_S
from hamail.system import trusted_files
from tests.unit.disaster_recovery.far_copy.sites import HOME_ADDRESS, SERVER, write

SECRET = "/etc/hamail/secrets/notify-chat"
PROGRAM = "/etc/hamail/notify.d/page"
CHAT = f'[notify.webhook.chat]\nurl_file = "{SECRET}"\n'
PAGER = f'[notify.command.pager]\nprogram = "{PROGRAM}"\n'
MAIL = '[notify.mail.post]\nrelay = "{}"\nfrom = "a@example.org"\nto = ["b@example.org", "c@example.org"]\n'
CERTIFICATE = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
HOUR_S = 3600


class Alarm:
    """Both sites with a clock, and with a receiver in place of hamail-notify."""

    def __init__(self, sites, patch):
        self.sites = sites.as_copy()
        self.source = sites.cluster.source
        self.now_s = 1000.0
        self.results = {}  # What the failing channels answer.
        self.orders = []
        patch.setattr(channels, "send_directly", self._send)
        patch.setattr(watch, "_now_ms", lambda: int(self.now_s * 1000))
        patch.setattr(supply, "boottime_s", lambda: self.now_s)
        patch.setattr(trusted_files, "trusted_path", lambda path: path.stat())
        patch.setattr(independence, "local_postfixes", lambda _: [])
        patch.setattr(sites.main, "addresses", lambda: ("198.51.100.77",))
        write(sites.main.path(SECRET), "https://chat.example.org/one\n", 0o600)
        write(sites.main.path(PROGRAM), "#!/bin/sh\ncurl pager.example.org\n", 0o755)
        self.supply = supply.ChannelSupply(sites.store, SERVER, sites.cluster, sites.main)
        self.reboot()

    def _send(self, _socket, order):
        result = self.results.get(order.channel.name, SendResult(sent=True))
        if order.notification and result.sent:
            self.orders.append(order)
        return result

    def configure(self, text):
        """Return why the far server cannot alert."""
        self.sites.cluster._set(self.source + text)
        self.now_s += supply.LOOK_S
        self.supply.advance()
        wait(filter(None, [self.supply.running]))
        self.supply.advance()
        return self.supply.cannot_alert

    def reboot(self):
        self._watch = watch.SilenceWatch(self.sites.state, lambda: self.now_s)

    def hear(self):
        watch.note_request(self.sites.state)
        os.utime(self.sites.state.folder / watch.HEARD, (self.now_s, self.now_s))

    def after(self, seconds):
        """Let the time pass, and return the kinds of the messages that have arrived since the last call."""
        self._watch.turn()
        self.now_s += seconds
        self._watch.turn()
        self.last = self.orders[-1] if self.orders else None
        kinds = [order.notification.kind for order in self.orders]
        self.orders.clear()
        return kinds


@pytest.fixture
def unarmed(sites, monkeypatch):
    return Alarm(sites, monkeypatch)


@pytest.fixture
def alarm(unarmed):
    assert unarmed.configure(CHAT) == ""
    unarmed.hear()
    assert unarmed.after(0) == ["test"]
    return unarmed


def test_a_silence_is_reported_once_repeated_and_ended(alarm):
    assert alarm.after(ALERT_AFTER_S - 1) == []
    assert alarm.after(1) == ["alert"]
    assert "hamailctl far takeover" in alarm.last.notification.text
    assert alarm.after(HOUR_S - 1) == []
    assert alarm.after(1) == ["reminder"]
    alarm.hear()
    assert alarm.after(1) == ["resolved"]
    assert alarm.after(1) == []


@pytest.mark.parametrize("fault", ["down", "damaged log"])
def test_a_copier_without_a_working_hamaild_is_no_sign_of_life(alarm, monkeypatch, fault):
    def state():
        if fault == "down":
            raise DaemonDown("no socket")
        return SimpleNamespace(spec=ClusterSpec(name="lab", nodes={}, groups={}))

    heard = alarm.sites.state.folder / watch.HEARD
    with monkeypatch.context() as patch:
        patch.setattr(alarm.sites.cluster, "state", state)
        alarm.configure(CHAT)
        alarm.supply._pool.submit(lambda: None).result()
    before_ns = heard.stat().st_mtime_ns
    watch.note_request(alarm.sites.state)
    assert heard.stat().st_mtime_ns == before_ns
    assert alarm.after(ALERT_AFTER_S) == ["alert"]

    alarm.configure(CHAT)
    watch.note_request(alarm.sites.state)
    assert alarm.after(1) == ["resolved"]


def test_a_new_limit_reaches_the_far_server(alarm):
    alarm.source = alarm.source.replace("parameters.server", 'parameters.alert_after = "40"\nparameters.server')
    alarm.configure(CHAT)
    assert alarm.after(40) == ["alert"]


def test_short_silences_do_not_add_up(alarm):
    for _ in range(3):
        assert alarm.after(ALERT_AFTER_S - 1) == []
        alarm.hear()


def test_a_reboot_neither_repeats_nor_ends_the_alert(alarm):
    assert alarm.after(ALERT_AFTER_S) == ["alert"]
    alarm.reboot()
    assert alarm.after(ALERT_AFTER_S) == []
    alarm.reboot()
    alarm.hear()
    assert alarm.after(1) == ["resolved"]


def test_the_far_server_s_own_downtime_is_no_silence(alarm):
    alarm.now_s += HOUR_S
    alarm.reboot()
    assert alarm.after(ALERT_AFTER_S - 1) == []
    assert alarm.after(1) == ["alert"]


def test_a_takeover_ends_the_alert_and_begins_none(alarm):
    assert alarm.after(ALERT_AFTER_S) == ["alert"]
    alarm.sites.take_over()
    assert alarm.after(1) == ["resolved"]
    assert "hamailctl far merge" in alarm.last.notification.text
    assert alarm.after(2 * HOUR_S) == []


def test_far_remove_takes_the_secrets_and_begins_no_alert(alarm):
    assert alarm.sites.far.path(SECRET).stat().st_mode & 0o077 == 0
    alarm.sites.remove()
    assert not alarm.sites.far.path(SECRET).exists() and alarm.after(HOUR_S) == []


def test_a_failed_message_is_tried_again_after_a_reboot_without_holding_up_another_channel(alarm):
    alarm.configure(CHAT + PAGER)
    alarm.orders.clear()
    alarm.results["chat"] = SendResult(error="refused")
    assert alarm.after(ALERT_AFTER_S) == ["alert"] and alarm.last.channel.name == "pager"
    alarm.results.clear()
    alarm.reboot()
    assert alarm.after(watch.RETRY_S) == ["alert"] and alarm.last.channel.name == "chat"


def test_an_alert_that_nobody_has_got_has_no_end(alarm):
    alarm.results["chat"] = SendResult(error="the network is down")
    assert alarm.after(ALERT_AFTER_S) == []
    alarm.results.clear()
    alarm.hear()
    assert alarm.after(watch.RETRY_S) == []


def test_only_deferred_recipients_get_a_mail_again(alarm):
    alarm.configure(MAIL.format("192.0.2.99"))
    alarm.results["post"] = SendResult(error="later", obstacle=SendFailureKind.RECIPIENT, served=("b@example.org",))
    alarm.after(ALERT_AFTER_S)
    alarm.results.clear()
    assert alarm.after(watch.RETRY_S) == ["alert"] and alarm.last.channel.to == ("c@example.org",)


def test_the_channels_follow_changes_and_only_a_change_sends_a_test_message(alarm):
    far = alarm.sites.far
    alarm.now_s += supply.EVERY_S
    alarm.hear()
    assert alarm.configure(CHAT) == "" and alarm.after(0) == []
    write(alarm.sites.main.path(SECRET), "https://chat.example.org/another\n", 0o600)
    assert alarm.configure(CHAT) == "" and alarm.after(0) == ["test"]
    assert "another" in far.path(SECRET).read_text()
    assert alarm.configure(PAGER) == ""
    assert not far.path(SECRET).exists() and os.access(far.path(PROGRAM), os.X_OK)


@pytest.mark.parametrize("relay", ["localhost", HOME_ADDRESS, "198.51.100.77"])
def test_a_relay_on_the_main_site_does_not_count(unarmed, relay):
    assert unarmed.configure(MAIL.format(relay))
    assert unarmed.after(HOUR_S) == []


@pytest.mark.parametrize("line", ["/usr/sbin/sendmail root", 'echo "$HAMAIL_TEXT" | mail -s alert root'])
def test_a_script_that_needs_the_local_postfix_does_not_count(unarmed, line):
    write(unarmed.sites.main.path(PROGRAM), f"#!/bin/sh\n{line}\n", 0o755)
    assert unarmed.configure(PAGER)
    assert unarmed.configure(PAGER + CHAT) == ""


def test_the_main_site_learns_that_no_channel_works(unarmed):
    assert unarmed.configure("")
    unarmed.results["chat"] = SendResult(error="blocked")
    assert "blocked" in unarmed.configure(CHAT)
    unarmed.results.clear()
    unarmed.now_s += supply.RETRY_S_MAX
    assert unarmed.configure(CHAT) == ""


def test_only_the_certificates_of_a_ca_file_are_sent(unarmed):
    write(unarmed.sites.main.path("/etc/ssl/both.pem"), b"private key\n" + CERTIFICATE)
    assert unarmed.configure(f'{CHAT}ca_file = "/etc/ssl/both.pem"\n') == ""
    assert unarmed.sites.far.path(unarmed.orders[0].channel.ca_file).read_bytes() == CERTIFICATE


@pytest.mark.parametrize(
    "channel", [WebhookChannel(name="x", url_file="/etc/other"), CommandChannel(name="x", program="/etc/other")]
)
def test_a_channel_names_no_file_outside_its_folders(unarmed, channel):
    sites = unarmed.sites
    write(sites.main.path("/etc/other"), "private", 0o700)
    notify = NotifySpec(channels={"x": channel})
    sent, errors = supply.gather(sites.main, replace(sites.cluster.state().spec, notify=notify))
    assert errors and not sent.files and not sent.spec.channels
    with pytest.raises(Refusal):
        sites.connect().ask(channels.CHANNELS, channels.Supply(spec=notify, files={"/etc/other": b"x"}))
    assert not sites.far.path("/etc/other").exists()


def test_any_request_counts_as_hearing_the_main_site(sites, tmp_path):
    sites.as_copy()
    write(tmp_path / "request", f'["{protocol.BEGIN.name}", []]\n')
    with (tmp_path / "request").open() as incoming, (tmp_path / "answer").open("w") as outgoing:
        server.answer_session(sites.state, {"SSH_ORIGINAL_COMMAND": protocol.ASK}, incoming.fileno(), outgoing.fileno())
    assert (sites.state.folder / watch.HEARD).exists()
