"""`hamailctl page`, with a stand-in for systemctl. tests/cluster/health/test_page.py runs it with the real one."""

import codecs
import json
import os
import socket

import jsonschema
import pytest
from click.testing import CliRunner

from hamail.admin import local_node
from hamail.admin.page import choices, settings, switch
from hamail.cli.main import cli
from tests.steady import reserve_port
from tests.unit.procedures.page_scenes import PageMachine
from tools.schemas import schema


@pytest.fixture
def machine(tmp_path, monkeypatch):
    machine = PageMachine(tmp_path, monkeypatch)
    monkeypatch.setattr("hamail.admin.procedure.context.machine_with_long_timeouts", lambda: machine)
    monkeypatch.setattr(settings, "DEFAULT_PORT", reserve_port())
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return machine


@pytest.fixture
def page(machine, path):
    def run(*words):
        result = CliRunner().invoke(cli, ["page", *map(str, words), "--json"], env={"HAMAIL_SOCKET": str(path)})
        assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
        told = json.loads(result.stdout)
        jsonschema.validate(told, schema(told["schema"].split("/")[1]))
        return told

    return run


def test_it_begins_on_loopback_with_a_password_and_keeps_what_is_not_given(page, machine):
    first = page("enable", "--listen", settings.DEFAULT_PORT)
    assert (
        machine.on and f"ListenStream=\nListenStream=127.0.0.1:{settings.DEFAULT_PORT}\n" in switch.DROP_IN.read_text()
    )
    assert (
        first["password"] not in settings.SETTINGS_FILE.read_text()
        and settings.SETTINGS_FILE.stat().st_mode & 0o777 == 0o640
    )
    second = page("enable", "--url", "https://Admin.example.org/hamail/")
    assert second["urls"] == ["https://admin.example.org/hamail/", *first["urls"]] and not second["password"]
    assert settings.load(settings.SETTINGS_FILE).password.matches(first["password"].encode())
    assert page("show")["urls"] == second["urls"]
    assert not page("disable")["enabled"] and not page("show")["enabled"]
    assert not (machine.on or settings.SETTINGS_FILE.exists() or switch.DROP_IN.parent.exists())


def test_the_health_check_is_off_until_it_is_asked_for_and_stays_on(page):
    first = page("enable", "--listen", "localhost")
    assert not first["health_url"]
    assert page("enable", "--health")["health_url"] == f"{first['urls'][0]}active/GROUP"
    assert page("enable", "--new-password")["health_url"] and page("show")["protected"]
    assert not page("enable", "--no-health")["health_url"]


@pytest.mark.parametrize("address", ["0.0.0.0", "localhost"])
def test_after_health_only_the_page_returns_only_on_request_and_with_a_password(page, address):
    told = page("enable", "--health-only", "--listen", address)
    assert told["health_url"] and not (told["urls"] or told["password"])
    assert page("enable", "--no-health")["exit_code"] == 2
    assert page("enable") == told and not settings.load(settings.SETTINGS_FILE).page
    both = page("enable", "--health")
    assert both["health_url"] and both["urls"] and both["password"]


def test_it_is_never_on_a_network_without_a_password(page, machine):
    assert page("enable", "--no-password", "--listen", "0.0.0.0")["exit_code"] == 3 and not machine.on
    assert not page("enable", "--no-password", "--listen", "localhost")["protected"]
    assert page("enable", "--listen", "0.0.0.0")["password"]
    assert page("enable", "--no-password")["exit_code"] == 3 and page("show")["protected"]


@pytest.mark.parametrize(
    "data", ["sésame 42\n".encode(), codecs.BOM_UTF8 + "sésame 42\r\n".encode(), "sésame 42".encode("utf-16")]
)
def test_a_password_file_from_any_editor(page, tmp_path, data):
    (tmp_path / "password").write_bytes(data)
    assert not page("enable", "--listen", "localhost", "--password-file", tmp_path / "password")["password"]
    assert settings.load(settings.SETTINGS_FILE).password.matches("sésame 42".encode())


@pytest.mark.parametrize(
    "words",
    [
        "--listen mail.example.org",
        "--listen 127.0.0.1:",
        "--listen 127.0.0.1:25",
        "--listen [::1]:70000",
        "--listen 4190",
        "--listen 10025",
        "--listen fe80::1%eth0",
        "--listen 203.0.113.77",
        "--url admin.example.org",
        "--url https://me:secret@example.org/",
        "--url https://example.org:x/",
        "--password-file /dev/null",
        "--password-file /nowhere",
        "--new-password --no-password",
        "--health-only --no-health",
        "--health-only --new-password",
    ],
)
def test_wrong_input_changes_nothing(page, machine, words, screen):
    told = page("enable", *words.split())
    assert told["exit_code"] == 2
    screen(told["error"])
    assert not machine.on and not settings.SETTINGS_FILE.exists()


def test_it_uses_the_control_socket_of_the_node_or_says_that_it_cannot(page, screen):
    local_node.NODE_CONFIG.write_text('node = "n3"\ncontrol_socket = "/run/hamail/other.sock"\n')
    assert page("enable", "--listen", "localhost")["enabled"]
    assert settings.load(settings.SETTINGS_FILE).control_socket == "/run/hamail/other.sock"
    local_node.NODE_CONFIG.write_text('node = "n3"\ncontrol_socket = "/srv/other.sock"\n')
    error = page("enable")["error"]
    assert settings.load(settings.SETTINGS_FILE).control_socket == "/run/hamail/other.sock"
    screen(error)


def test_show_warns_of_an_address_that_is_gone(page, path, monkeypatch, screen):
    page("enable", "--listen", "localhost")
    monkeypatch.setattr(choices, "is_local_address", lambda _: False)
    shown = CliRunner().invoke(cli, ["page", "show"], env={"HAMAIL_SOCKET": str(path)}).stdout
    screen(shown, replace={rf"\b{settings.DEFAULT_PORT}\b": "PORT"})


def test_a_change_that_fails_leaves_the_page_as_it_was(page, machine, screen):
    page("enable", "--listen", "localhost", "--no-password")
    before = settings.SETTINGS_FILE.read_bytes(), switch.DROP_IN.read_bytes()
    with socket.create_server(("127.0.0.1", 0)) as other:
        screen(page("enable", "--listen", other.getsockname()[1])["error"])
    machine.failing.append("start")
    assert page("enable", "--listen", reserve_port(), "--new-password")["exit_code"] == 1
    assert machine.on and (settings.SETTINGS_FILE.read_bytes(), switch.DROP_IN.read_bytes()) == before


@pytest.mark.parametrize("text", ["", "{}", '{"pasword": null}', "\udcff"])
def test_damaged_settings_do_not_open_the_page(tmp_path, text):
    (tmp_path / "page.json").write_text(text, errors="surrogateescape")
    with pytest.raises(ValueError, match=r"page\.json"):
        settings.load(tmp_path / "page.json")


def test_a_dry_run_shows_no_password_and_changes_nothing(page, machine):
    told = page("enable", "--listen", "localhost", "--dry-run")
    assert (told["result"], told["protected"], told["password"]) == ("planned", True, "")
    assert not machine.on and not settings.SETTINGS_FILE.exists()
