"""The dovecot agent needs no parameters on ordinary servers."""

import json
import sys

import pytest

from hamail.services.dovecot.settings import Listener, checkable_listeners, parse
from tests import ROOT
from tests.harness.needs import require_programs
from tests.unit.services.mail.mail_room import inside, mail_room
from tests.unit.services.support import load, open_folder

# Shortened from what doveconf 2.4.1 prints.
SERVICES = """base_dir = /run/dovecot
listen = * ::
ssl = no
service lmtp {
  executable = lmtp -L
  unix_listener off {
    mode = 00
  }
  unix_listener lmtp {
    mode = 0666
  }
}
service pop3-login {
  executable = pop3-login
  inet_listener pop3 {
    port = 110
    listen = 192.0.2.25 ::1
  }
  inet_listener pop3s {
    port = 995
    ssl = yes
  }
}
"""


@pytest.fixture(scope="module")
def seen() -> dict:
    require_programs("dovecot")
    with open_folder() as folder, mail_room(folder) as environ:
        done = inside(environ, sys.executable, ROOT / "tests/unit/services/dovecot/dovecot_room.py", folder)
    assert done.returncode == 0, done.stderr + done.stdout
    return json.loads(done.stdout)


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.parametrize(
    ("server", "greeted"),
    [
        ("imaps", [["imap", "127.0.0.1:993", True, False]]),
        ("ipv6", [["imap", "[::1]:1143", False, False]]),
        ("address", [["imap", "192.0.2.7:143", False, False]]),
        ("haproxy", [["imap", "127.0.0.1:993", True, True]]),
        ("haproxy elsewhere", []),
    ],
)
def test_it_is_checked_where_it_listens(seen: dict, server: str, greeted: list) -> None:
    assert seen[server] == {"errors": [], "greeted": greeted, "left": []}


@pytest.mark.slow
@pytest.mark.root
@pytest.mark.parametrize("evidence", ["released", "fenced"])
def test_a_locked_mailbox_behind_a_link_opens_after_a_move(seen: dict, evidence: str) -> None:
    assert seen[evidence] == {"mails": 1, "stop": 0}


@pytest.mark.root
def test_a_stop_leaves_nothing_of_a_dovecot_that_others_started(seen: dict) -> None:
    assert seen["by hand"] == {"stop": 0, "left": []}


@pytest.mark.root
def test_links_to_the_storage_may_dangle_on_the_spare(seen: dict) -> None:
    assert seen["spare"] == ""


@pytest.mark.parametrize(
    ("protocols", "endpoints"),
    [
        ("protocols =  lmtp pop3", ["[::1]:110", "192.0.2.25:110", "/run/dovecot/lmtp"]),
        ("protocols {\n  pop3 = no\n  lmtp = yes\n}", ["/run/dovecot/lmtp"]),
        ("protocols = none", []),
    ],
)
def test_only_enabled_listeners_count(protocols: str, endpoints: list[str]) -> None:
    assert [one.endpoint for one in checkable_listeners(parse(SERVICES + protocols))] == endpoints


def test_an_address_that_is_not_on_this_node_is_not_asked() -> None:
    assert not Listener("imap", "[2001:db8::25]:143").is_reachable()


def test_the_note_of_an_older_version_is_understood() -> None:
    settings = load("dovecot").SAVED_SETTINGS.from_text(
        '{"base": "/run/x", "libexec": "/x", "group": 7, "ports": ["143", "993"]}'
    )
    assert (settings.base, settings.group) == ("/run/x", 7)
