"""The postfix agent follows Postfix's own configuration: listeners, units and chroot."""

import json
import shutil
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import tests.unit.services.postfix.postfix_room as agents_postfix_room
from hamail.ocf import systemd_units
from hamail.services.postfix import units_and_chroot
from hamail.services.postfix.dependency_probes import dovecot_problem
from hamail.services.postfix.settings import Listener, PostfixInstance, choose_listener, parse_services
from tests.harness.needs import require_programs
from tests.unit.services.mail.mail_room import inside, mail_room
from tests.unit.services.support import open_folder


def listeners(master: str, main: dict[str, str]) -> tuple[Listener, ...]:
    return PostfixInstance("", main, parse_services(master)).listeners()


@pytest.mark.root
def test_ordinary_servers_need_no_parameters(expect_message) -> None:
    require_programs("postfix")
    with open_folder() as folder, mail_room(folder) as environ:
        done = inside(environ, sys.executable, agents_postfix_room.__file__)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout)
    expect_message(seen.pop("named port")[0], "127.0.0.1:25")  # a parameter wins
    before, trouble, *after = seen.pop("logins")
    assert (before, after) == (0, [0, 0])
    expect_message(trouble, "private/auth")
    assert [line.split()[-1] for line in seen.pop("asked")] == ["127.0.0.1:8891", "mysql:/etc/postfix/sql/moved.cf"]
    assert seen.pop("table fails") == [False, True], "a warning about main.cf says nothing about a table"
    assert seen.pop("changed") == [0, 0, 0, 0]
    assert seen.pop("second") == [0, 0, 0, 0, "0 left"], "a stop finds its own instance, whatever main.cf says now"
    assert seen == {case: [0, 0, 0, "0 left"] for case in agents_postfix_room.CASES}


@pytest.mark.parametrize(
    ("services", "main", "endpoint"),
    [
        ("127.0.0.1:10025 465 587", {}, "127.0.0.1:587"),
        ("127.0.0.1:10025 2525", {}, "127.0.0.1:2525"),
        ("25 587", {"master_service_disable": "25/inet"}, "127.0.0.1:587"),
        ("25 587", {"master_service_disable": "!587.inet, inet"}, "127.0.0.1:587"),
        ("25", {"inet_interfaces": "192.0.2.1, [::1]"}, "[::1]:25"),
        ("25", {"inet_interfaces": "192.0.2.1, [::1]", "inet_protocols": "ipv4"}, "192.0.2.1:25"),
        ("25", {"inet_interfaces": "loopback-only", "inet_protocols": "ipv6"}, "[::1]:25"),
        ("[::]:25", {}, "[::1]:25"),
        ("mail.example:25", {}, "mail.example:25"),
    ],
)
def test_which_listener_is_asked(services: str, main: dict[str, str], endpoint: str) -> None:
    lines = "\n".join(f"{name} inet n - y - - smtpd" for name in services.split())
    assert choose_listener(listeners(lines, main), "").endpoint == endpoint


def test_a_named_endpoint_is_asked_the_way_its_listener_wants() -> None:
    lines = "25 inet n - y - 1 postscreen\n587 inet n - y - - smtpd -o smtpd_upstream_proxy_protocol="
    found = listeners(lines + "\n127.0.0.1:26 inet n - y - - smtpd", {"smtpd_upstream_proxy_protocol": "haproxy"})
    assert choose_listener(found, "192.0.2.1:25") == Listener("192.0.2.1:25", delay_s=6, everywhere=True)
    assert [choose_listener(found, at).proxy for at in ("127.0.0.1:587", "127.0.0.1:26", "192.0.2.1:26")] == [
        False,
        True,
        False,
    ]


@pytest.mark.parametrize(
    ("kind", "folder", "enabled", "unit"),
    [
        ("oneshot", "/etc/postfix-out/", "yes", "postfix@postfix-outgoing.service"),
        ("oneshot", "/etc/postfix-out", "no", r"hamail-postfix-etc-postfix\x2dout.service"),
        ("oneshot", "/srv/unlisted", "yes", "hamail-postfix-srv-unlisted.service"),
        ("forking", "/etc/postfix-out", "no", "postfix@out.service"),
        ("forking", "/etc/postfix-a-b", "yes", r"postfix@a\x2db.service"),
        ("forking", "/srv/out", "yes", "hamail-postfix-srv-out.service"),
    ],
)
def test_unit_of_an_instance(kind: str, folder: str, enabled: str, unit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    said = {
        "multi_instance_name": "postfix-outgoing",
        "multi_instance_enable": enabled,
        "multi_instance_directories": "/etc/postfix-in, /etc/postfix-out",
    }
    monkeypatch.setattr(systemd_units, "query_state", lambda _unit: SimpleNamespace(load="loaded", kind=kind))
    monkeypatch.setattr(units_and_chroot, "read_main", lambda *_given: said)
    assert units_and_chroot.unit_for(folder) == unit


def write(path: Path, text: str = "") -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.mark.parametrize(
    ("release", "changed"),
    [
        (12, "root/etc/ssl/certs/a.pem"),
        (12, "queue/etc/ssl/certs/distrusted.pem"),
        (12, "root/lib/x/libnss_dns.so.2"),
        (12, "root/etc/default/postfix"),
        (13, "root/etc/ssl/certs/0123abcd.0"),
        (13, "root/usr/lib/x-linux-gnu/libnss_systemd.so.2"),
        (13, "queue/lib/libnss_files.so.2"),
        (13, "queue/etc/host.conf"),
    ],
)
def test_a_chroot_from_the_other_node(
    release: int, changed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, queue = tmp_path / "root", tmp_path / "queue"
    monkeypatch.setattr(units_and_chroot, "ROOT", root)
    own = units_and_chroot.DEBIAN_13_MARKER if release == 13 else "lib/x/libnss_dns.so.2"
    for name in ("etc/hosts", "etc/ssl/certs/a.pem", "etc/ssl/certs/0123abcd.0", own):
        write(root / name, "n1")
    assert not units_and_chroot.refresh_chroot(queue, []), "there is no chroot yet"
    shutil.copytree(root, queue)
    write(root / "etc/hosts", "n2")
    assert units_and_chroot.refresh_chroot(queue, ["/etc/ssl/certs"])
    assert ((queue / "etc/hosts").read_text(), (queue / "etc/hosts").stat().st_mode & 0o777) == ("n2", 0o644)
    write(tmp_path / changed, "n2")
    assert not units_and_chroot.refresh_chroot(queue, ["/etc/ssl/certs"])


def test_a_port_that_needs_dovecot_is_not_greeted_without_it(tmp_path):
    main = {"smtpd_sasl_type": "dovecot", "smtpd_sasl_path": "auth"}
    services = "25 inet n - y - - smtpd\n465 inet n - y - - smtpd -o smtpd_sasl_auth_enable=yes"
    plain, with_login = listeners(services, main)
    assert not dovecot_problem(plain.sasl, str(tmp_path))
    with socket.socket(socket.AF_UNIX) as auth:
        auth.bind(str(tmp_path / "auth"))
        assert dovecot_problem(with_login.sasl, str(tmp_path))
        auth.listen()
        assert not dovecot_problem(with_login.sasl, str(tmp_path))
