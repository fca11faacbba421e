"""hamail-notify against a web server, a relay and programs on this machine."""

import email
import email.header
import email.policy
import json
import re
import socket
import ssl
import time
from email.utils import formatdate

import pytest
from msgspec.structs import replace

from hamail.core.model import cluster_spec as c
from hamail.core.model.channel_choices import WEBHOOK_FORMATS
from hamail.core.model.notifications import SendOrder
from hamail.monitoring.alerts.kinds import make_alert
from hamail.monitoring.notify import __main__ as notify
from hamail.monitoring.notify import compose, webhook
from hamail.monitoring.notify import send as notify_send
from hamail.monitoring.notify.send import SendError, tls_context, without_secrets
from tests.lab import receivers
from tests.unit.cli.status_samples import status

TYPED = "=?utf-8?q?a=0ABcc:_x@y?=\r\nBcc: x@y.test <!channel> @all ``` *Müll* $(exit 9) \U0001f525"
NOTE = compose.build_notification(
    "1", status(), new=[compose.shorten_alert(make_alert("incident-open", "1", TYPED, impact=TYPED))]
)
TOKEN = "T0K3N-canary"
HOOK = c.WebhookChannel(name="hook", url_file="/notify-hook")
OPENSSL = {"self.signed": "self-signed"}  # its versions spell this differently


@pytest.fixture
def tls(tmp_path):
    return receivers.certificate("127.0.0.1", tmp_path)


@pytest.fixture
def web(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    server = receivers.Server(receivers.Web)
    yield server
    server.close()


@pytest.fixture
def relay(tls):
    server = receivers.Server(receivers.Relay)
    server.starttls = tls
    yield server
    server.close()


def post(web, note=NOTE, url="http://{host}/hooks/{token}", token="", **changes):
    secrets = {"url_file": url.format(host=f"127.0.0.1:{web.port}", token=TOKEN), "token_file": token}
    return notify.send_or_check(SendOrder(channel=replace(HOOK, **changes), notification=note), secrets)


@pytest.fixture
def mail(relay, tmp_path):
    def send(note=NOTE, password=receivers.PASSWORD, **changes):
        channel = c.MailChannel(
            name="m", relay="127.0.0.1", port=relay.port, sender="h@a.test", to=("anna@b.test",), username="hamail"
        )
        channel = replace(channel, **({"ca_file": str(tmp_path / "ca.pem")} | changes))
        return notify.send_or_check(SendOrder(channel=channel, notification=note), {"password_file": password})

    return send


@pytest.mark.parametrize(("how", "mechanism"), [("starttls", "PLAIN"), ("tls", "LOGIN")])
def test_a_mail_goes_over_tls_and_typed_text_makes_no_header(mail, relay, tls, how, mechanism):
    relay.mechanism, relay.tls = mechanism, tls if how == "tls" else None
    assert not mail(None, tls=how).error and not relay.got, "a check sends nothing"
    assert mail(tls=how).sent
    (got,) = relay.got
    message = email.message_from_string(got["body"], policy=email.policy.default)
    assert (got["tls"], got["to"], message["Bcc"]) == (True, ["anna@b.test"], None)
    assert message["Subject"] == NOTE.title.replace("=?", "= ?")
    assert message.get_content().splitlines() == NOTE.text.splitlines()


def test_what_a_relay_refuses_is_said_without_the_password(mail, relay, screen):
    error = mail(password="wrong-canary ").error
    assert "535 5.7.8 wrong: PLAIN (secret)" in error and "canary" not in error
    untrusted = mail(ca_file="")
    assert not untrusted.sent
    partly = mail(to=("nobody@b.test", "anna@b.test"))
    assert partly.sent and "nobody@b.test: 550" in partly.error
    relay.starttls = None
    plain = mail()
    assert not plain.sent and "STARTTLS" in plain.error
    screen(error, untrusted.error, plain.error, replace=OPENSSL)
    assert len(relay.got) == 1


def test_a_recipient_that_the_relay_defers_is_not_lost(mail, relay):
    result = mail(to=("later@b.test", "anna@b.test"))
    assert (result.sent, result.obstacle, result.served) == (False, "recipient", ("anna@b.test",))
    assert [got["to"] for got in relay.got] == [["anna@b.test"]]


@pytest.mark.parametrize(
    "secret",
    ["TOKEN={}", 'USER="anna"\nTOKEN="{}"', '{{"token": "{}"}}', 'user = "anna:{}"', 'url = "https://h/?key={}"'],
)
def test_a_secret_inside_a_file_of_settings_is_cut_out(secret):
    assert without_secrets(f"invalid key {TOKEN}", [secret.format(TOKEN)]) == "invalid key (secret)"


def test_each_service_gets_text_that_stays_text(web):
    for form in WEBHOOK_FORMATS:
        assert post(web, format=form, chat_id="-100").sent
    got = dict(zip(WEBHOOK_FORMATS, web.got, strict=True))
    body = {form: json.loads(one["body"]) for form, one in got.items() if form != "ntfy"}
    assert body["json"]["alerts"][0]["why"] == TYPED.replace("\r\n", "  ")
    assert body["slack"]["mrkdwn"] is False and "&lt;!channel&gt;" in body["slack"]["text"]
    for text in (body["mattermost"]["text"], body["discord"]["content"]):
        assert re.fullmatch(r"```\n((?!``).)*\n```", text, re.DOTALL)
    assert "<!channel>" not in body["mattermost"]["text"]
    assert body["discord"]["allowed_mentions"] == {"parse": []} and got["discord"]["path"].endswith("?wait=true")
    assert {block["type"] for block in body["teams"]["attachments"][0]["content"]["body"]} == {"RichTextBlock"}
    telegram = body["telegram"]
    assert (
        "parse_mode" not in telegram
        and telegram["entities"][0]["length"] == len(telegram["text"].encode("utf-16-le")) // 2
    )
    ((title, _),) = email.header.decode_header(got["ntfy"]["headers"]["X-Title"])
    assert (title.decode(), got["ntfy"]["body"]) == (NOTE.title, NOTE.text)


def test_a_long_text_is_cut_to_the_limit_of_the_service():
    _, body = webhook.build_request(replace(HOOK, format="discord"), replace(NOTE, text="ü`" * 3000))
    assert len(json.loads(body)["content"]) <= 2000 and json.loads(body)["content"].endswith("status]\n```")


@pytest.mark.parametrize(
    ("status_code", "said", "words"),
    [
        (404, "<p>Cannot POST {path}</p>", "404 Not Found"),
        (400, '{{"description": "no chat at {path}"}}', "400 Bad Request: no chat at /hooks/(secret)"),
        (403, "invalid_token", "403 Forbidden: invalid_token"),
        (307, "", "307 Temporary Redirect"),
    ],
)
def test_a_refusal_does_not_repeat_the_url(web, status_code, said, words, screen):
    web.answer = lambda path: (status_code, said.format(path=path))
    result = post(web)
    assert (result.sent, result.obstacle) == (False, "message" if status_code == 400 else "address")
    assert words in result.error and TOKEN not in result.error
    screen(result.error)


@pytest.mark.parametrize("url", ['"http://{host}/{token}"', "{token}", "http://{host}/{token} x", "http://h:{token}/"])
def test_a_file_without_a_plain_url(web, url, screen):
    error = post(web, url=url).error
    assert error.startswith("/notify-hook ") and TOKEN not in error and not web.got
    screen(error)


def test_https_with_a_login_or_a_token(web, tls, tmp_path, screen):
    web.tls, ca_file = tls, str(tmp_path / "ca.pem")
    screen(post(web, None, "https://{host}/").error, replace=OPENSSL)
    assert post(web, url="https://anna:p%40ss@{host}/", ca_file=ca_file).sent
    assert post(web, url="https://{host}/", token="tk_1", ca_file=ca_file).sent
    assert [got["headers"]["Authorization"] for got in web.got] == ["Basic YW5uYTpwQHNz", "Bearer tk_1"]


def test_only_files_that_root_has_meant_for_notifications_are_used(tmp_path, screen):
    for file in (str(tmp_path / "pdu"), f"{c.SECRET_PREFIX}x/../other"):
        with pytest.raises(SendError, match=re.escape(c.SECRET_PREFIX)):
            notify.read_secrets(replace(HOOK, url_file=file))
    for program in ("/bin/true", f"{c.COMMAND_FOLDER}/../../../bin/true"):
        order = SendOrder(channel=c.CommandChannel(name="x", program=program), notification=NOTE)
        result = notify.send_or_check(order, {})
        assert not result.sent and c.COMMAND_FOLDER in result.error
        screen(result.error)


def test_the_text_for_programs_begins_with_the_title_and_nothing_else_changes():
    sent = NOTE.for_programs()
    assert sent.text.startswith(f"{NOTE.title}\n") and sent.text.endswith(NOTE.text)
    assert replace(sent, text=NOTE.text) == NOTE and webhook._BODIES["json"](NOTE) == sent


def test_a_program_gets_the_text_as_data(tmp_path, monkeypatch):
    monkeypatch.setattr(c, "COMMAND_FOLDER", str(tmp_path))
    program = tmp_path / "sms"
    order = SendOrder(channel=c.CommandChannel(name="x", program=str(program)), notification=NOTE)
    program.write_text(f'#!/bin/sh\ncat >{tmp_path}/in; printf %s "$HAMAIL_TITLE" >{tmp_path}/title\n')
    program.chmod(0o777)
    assert "root" in notify.send_or_check(order, {}).error and not (tmp_path / "in").exists(), (
        "others could have changed it"
    )
    monkeypatch.setattr(notify_send, "trusted_executable", lambda path: None)
    assert notify.send_or_check(order, {}).sent
    assert ((tmp_path / "title").read_text(), json.loads((tmp_path / "in").read_text())["id"]) == (NOTE.title, "1")
    assert json.loads((tmp_path / "in").read_text())["text"] == NOTE.for_programs().text
    program.write_text('#!/bin/sh\necho "bad key $(cat "$HAMAIL_SECRET_FILE")" >&2; exit 3\n')
    assert notify.send_or_check(order, {"secret_file": TOKEN}).error.endswith(" 3: bad key (secret)")


@pytest.mark.parametrize(
    "script",
    ["#!/no/such/shell\n", "no first line\n", "#!/bin/sh\nkill -9 $$\n", "#!/bin/sh\nprintf %020000d 0; exit 1\n"],
    ids=["no interpreter", "no first line", "killed", "endless line"],
)
def test_a_program_that_fails_is_tried_again_later(tmp_path, monkeypatch, script, screen):
    monkeypatch.setattr(c, "COMMAND_FOLDER", str(tmp_path))
    monkeypatch.setattr(notify_send, "trusted_executable", lambda path: None)
    program = tmp_path / "sms"
    program.write_text(script)
    program.chmod(0o755)
    result = notify.send_or_check(
        SendOrder(channel=c.CommandChannel(name="x", program=str(program)), notification=NOTE), {}
    )
    assert (result.sent, result.obstacle) == (False, "receiver")
    screen(result.error)


def test_a_program_that_runs_out_of_time_may_have_sent_the_message(tmp_path, monkeypatch):
    monkeypatch.setattr(c, "COMMAND_FOLDER", str(tmp_path))
    monkeypatch.setattr(notify_send, "trusted_executable", lambda path: None)
    monkeypatch.setattr(notify_send, "COMMAND_TIMEOUT_S", 0.05)
    program = tmp_path / "sms"
    program.write_text("#!/bin/sh\nexec sleep 600\n")
    program.chmod(0o755)
    result = notify.send_or_check(
        SendOrder(channel=c.CommandChannel(name="x", program=str(program)), notification=NOTE), {}
    )
    assert (result.sent, result.unconfirmed) == (False, True)


def test_the_check_of_a_channel_finds_a_sender_that_can_never_send(mail, relay):
    assert "hamail@a.test." in mail(None, sender="hamail@a.test.").error and not relay.got


def test_a_private_ca_is_judged_alike_under_every_python(monkeypatch):
    """Python 3.13 sets both of these flags by default, and Python 3.11 neither."""
    usual = ssl.create_default_context
    found = set()
    for flags in (0, ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN):
        context = usual()
        context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | flags
        monkeypatch.setattr(ssl, "create_default_context", lambda cafile, made=context: made)
        context = tls_context("")
        assert context.check_hostname and context.verify_mode == ssl.CERT_REQUIRED
        found.add(context.verify_flags)
    assert found == {ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN}


@pytest.fixture(params=["mail", "http", "https"])
def receiver(request, mail, relay, web, tls, tmp_path):
    """A server, and a function that sends to it."""
    if request.param == "mail":
        return relay, mail
    web.tls = tls if request.param == "https" else None
    return web, lambda: post(web, url=request.param + "://{host}/", ca_file=str(tmp_path / "ca.pem"))


def test_a_receiver_may_take_longer_to_confirm_than_to_connect(receiver, monkeypatch):
    def limit_is_lifted(sock, seconds):
        limits.append(seconds)
        return settimeout(sock, seconds)

    (server, send), limits, settimeout = receiver, [], socket.socket.settimeout
    monkeypatch.setattr(socket.socket, "settimeout", limit_is_lifted)
    assert send().sent and len(server.got) == 1
    assert max(filter(None, limits)) >= 120


def test_a_receiver_that_hangs_up_may_have_the_message(receiver):
    def hang_up():
        raise ConnectionError

    server, send = receiver
    server.before_confirming = hang_up
    result = send()
    assert (result.sent, result.unconfirmed, len(server.got)) == (False, True, 1)


def test_a_receiver_that_is_not_reached_cannot_have_the_message(receiver):
    server, send = receiver
    server.close()
    result = send()
    assert (result.sent, result.unconfirmed, result.obstacle) == (False, False, "connection")


def test_a_line_with_only_a_dot_does_not_end_the_mail(mail, relay):
    assert mail(replace(NOTE, text="one\n.\ntwo")).sent
    assert relay.got[0]["body"].endswith("one\r\n..\r\ntwo\r\n")


def test_refused_recipients_are_no_fault_of_the_message(mail):
    result = mail(to=("nobody@b.test",))
    assert (result.sent, result.obstacle) == (False, "connection")


@pytest.mark.parametrize(
    "said",
    [
        '{"error": {"code": "WorkflowTriggerIsNotEnabled", "message": "switched off"}}',
        '{"errors": [{"detail": "switched off"}]}',
        '{"message": "", "error": "switched off"}',
    ],
)
def test_a_nested_error_is_shown(web, said):
    web.answer = lambda path: (400, said)
    assert post(web).error.endswith(": switched off")


@pytest.mark.parametrize(
    ("header", "said", "seconds"),
    [
        ("90", "", 90),
        (formatdate(1_000_300, usegmt=True), "", 300),
        (formatdate(5, usegmt=True), "", 0),
        ("", '{"parameters": {"retry_after": 7}}', 7),
        ("", '{"retry_after": 0.3}', 1),
        ("9" * 400, "", 3600),
        ("soon", "[" * 5000, 0),
        ("nan", '{"retry_after": "x"}', 0),
    ],
    ids=["seconds", "date", "past", "telegram", "discord", "endless", "nonsense", "no number"],
)
def test_the_pause_that_a_server_asks_for_is_passed_on(web, monkeypatch, header, said, seconds):
    monkeypatch.setattr(time, "time", lambda: 1_000_000)
    web.answer, web.headers = lambda path: (429, said), {"Retry-After": header}
    result = post(web)
    assert (result.obstacle, result.retry_after_s) == ("receiver", seconds)


def test_a_text_of_many_short_lines_fits_into_a_card_for_teams():
    _, body = webhook.build_request(replace(HOOK, format="teams"), replace(NOTE, text="a line\n" * 2000))
    assert 10_000 < len(body) < 28_000
