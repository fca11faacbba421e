"""What `hamailctl report` must take out of the settings and logs of an ordinary mail server, and what it must keep."""

import json

import pytest

from hamail.admin.troubleshooting_archive import Redactor, known_secrets

SETTINGS = [
    "smtp_sasl_password_maps = inline:{ [smtp.example.net]:587=relayuser:canary }",
    "smtp_sasl_password_maps = hash:/etc/postfix/sasl, static:relayuser:canary",
    "relay unix - - y - - smtp -o smtp_sasl_password_maps=inline:{ host=relayuser:canary }",
    "  doveadm_password = two canary words",
    "  doveadm_password = /canary/Xk39aZ",
    "  doveadm_password = [canary]Xk39aZ",
    "smtpd_recipient_restrictions = reject_rbl_client canaryghijklmnopqrstuvwxyz.zen.dq.spamhaus.net",
    "addr 192.0.2.1 listed by domain 1.2.0.192.canaryghijklmnopqrstuvwxyz012345.combined.mail.abusix.zone",
    'parameters = { ip = "10.0.0.250", hexadecimal_kg = "canary", apikey = "canary" }',
    json.dumps({"source": 'parameters = { community = "two canary words" }\n'}),
]
PEOPLE = [
    "imap-login: Login: user=<canary.schmidt>, method=PLAIN",
    "sasl_method=PLAIN, sasl_username=canary.schmidt",
    "to=<usercanary@example.test>, orig_to=<canary>",
    "from=<canary.o'brien@example.test> and canary.o'brien@example.test",
    'from=<"canary schmidt"@example.test>',
    "to=<canary@localhost> to=<canary@n1> canary@localhost",
    'relay=local, status=bounced (unknown user: "canary")',
    "imap(canary)<812><S6k>: Error: open(/home/canary/Maildir/cur) failed",
    "lmtp(812, canary): saved mail to INBOX",
    "auth-worker(77): pam(canary,192.0.2.7,<S6k>): unknown user",
    "pam_unix(dovecot:auth): authentication failure; ruser=canary rhost=192.0.2.7",
    "4711 dovecot/imap [canary 192.0.2.7 IDLE]",
    f"SRS0=ab=cd={'x' * 80}=canary@example.test",
]
HARMLESS = [
    "smtp_sasl_password_maps = hash:/etc/postfix/sasl_passwd, proxy:mysql:/etc/postfix/relays.cf",
    'secret_files = { password = "/etc/hamail/secrets/pdu" }',
    "postfix@-.service user@1000.service hamail-notify@0-812-0.service eth0@if7",
    "to=<root>, from=<>, lmtp(812): Connect from local",
    "imap(root)<812>: /root/Maildir",
]


@pytest.mark.parametrize("line", SETTINGS + PEOPLE)
def test_secrets_and_names_are_taken_out(line):
    redacted = Redactor().redact(f"{line}\nthe next line")
    assert "canary" not in redacted and redacted.endswith("\nthe next line")


@pytest.mark.parametrize("line", HARMLESS)
def test_what_an_expert_needs_stays(line):
    assert Redactor().redact(line) == line


def test_names_stay_on_request_and_secrets_do_not():
    redactor = Redactor(hide_addresses=False)
    assert [redactor.redact(line) for line in PEOPLE] == PEOPLE
    assert "canary" not in redactor.redact("\n".join(SETTINGS))


def test_a_user_has_one_code_in_all_kinds_of_lines():
    forms = ("user=<{}>", "sasl_username={}", "imap({})", "to=<{}>", "{}")
    redactor = Redactor()
    code = redactor.redact("anna@example.test")
    assert [redactor.redact(form.format("anna@example.test")) for form in forms] == [
        form.format(code) for form in forms
    ]


@pytest.mark.parametrize(
    "content",
    [
        "endpoint = ovh-eu\nconsumer_key = canary-77\n",
        'token = "canary-77"',
        "https://hooks.example.test/services/T0/canary-77",
        "https://api.example.test/bot123:canary-77/sendMessage?chat_id=5",
    ],
)
def test_each_value_in_a_secret_file_is_known(tmp_path, content):
    (tmp_path / "secrets").mkdir()
    (tmp_path / "secrets/one").write_text(content)
    redacted = Redactor(known_secrets(tmp_path)).redact("ovh-eu services rejected canary-77")
    assert redacted.startswith("ovh-eu services rejected") and "canary" not in redacted


@pytest.mark.slow
@pytest.mark.parametrize("piece", ["a.", "a-", "pass.", "a@", "='", "user=<", "imap(", "://a:", 'pass=\\"', '"', "$1$"])
def test_a_long_line_is_read_to_its_end(piece):
    """With a quadratic pattern, this takes hours."""
    assert "canary" not in Redactor().redact(f"{piece * 60_000}\npassword=canary")
