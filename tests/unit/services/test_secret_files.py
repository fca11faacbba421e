"""A backup's secret and a provider's credentials give the value that their author meant, or are refused."""

import subprocess

import pytest

from hamail.disaster_recovery.backup.setting_up import secret
from hamail.services.backup import secret_format
from hamail.services.backup.secret_format import ADDRESS, PASSWORD
from hamail.services.vip.provider.api import ProviderMisconfigured, parse_credentials


def secret_file(folder, written):
    file = folder / "backup"
    file.write_text(f"{ADDRESS}=/backups # It costs $5; `cheap`.\nexport {PASSWORD}={written}\n")
    return file


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("'pa$$`word`;'", "pa$$`word`;"),
        (r"pa\$\$word\;", "pa$$word;"),
        ('"pass;word"', "pass;word"),
        (r'"a\"b\\c\d"', r'a"b\c\d'),
        ("""'a'"'"'$b'""", "a'$b"),
        ("a#b # comment", "a#b"),
    ],
)
def test_a_secret_is_read_as_a_shell_reads_it(tmp_path, written, meant):
    file = secret_file(tmp_path, written)
    by_shell = subprocess.check_output(["sh", "-c", f'. "$0"; printf %s "${PASSWORD}"', file], text=True)
    assert secret_format.read(file)[PASSWORD] == by_shell == meant


@pytest.mark.parametrize(
    "written",
    [
        r'"sesame\$\$"',
        '"$(cat sesame)"',
        "$sesame",
        "`sesame`",
        '"`sesame`"',
        "sesame;",
        "sesame\\\nx",
        "\"'$sesame'\"",
    ],
)
def test_a_secret_that_needs_a_shell_is_refused_and_not_shown(tmp_path, written, expect_message):
    with pytest.raises(secret_format.BadSecret) as refusal:
        secret_format.read(secret_file(tmp_path, written))
    expect_message(refusal.value, "2")
    assert "sesame" not in str(refusal.value).replace(str(tmp_path), "")


@pytest.mark.parametrize("password", ["plain", "$a `b`; c", "'$a'", "\"$'\\\n;'", "#~ä"])
def test_every_secret_that_hamail_writes_is_read(tmp_path, password):
    written = {ADDRESS: "/backups", PASSWORD: password}
    secret.write(tmp_path / "backup", written)
    assert secret_format.read(tmp_path / "backup") == written


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ('"a b"  ', "a b"),
        ("'a # b'", "a # b"),
        ('"a"b"', 'a"b'),
        ("""'"a" # b'""", '"a" # b'),
        ('"ab', '"ab'),
        ("a # b", "a # b"),
    ],
)
def test_a_password_of_a_provider_may_contain_quotes_and_number_signs(written, meant):
    assert parse_credentials(f"password = {written}", "file", ("password",)) == {"password": meant}


@pytest.mark.parametrize("written", ['"sesame" # new', "'sesame' ; new", '"sesame";', '"sesame" # was "old"'])
def test_text_after_the_closing_quote_of_a_password_is_refused(written, expect_message):
    with pytest.raises(ProviderMisconfigured) as refusal:
        parse_credentials(f"user = ann\npassword = {written}", "file", ("user", "password"))
    expect_message(refusal.value, "file:2")
    assert "sesame" not in str(refusal.value)
