"""What the mail agents say of real configurations on a node that has neither the storage nor the address."""

import json
import os
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from hamail.services.base import mail_agent_helpers, spare_memory
from tests.unit.services.mail.mail_room import inside, mail_room
from tests.unit.services.support import call, load, meta, open_folder, sh

pytestmark = pytest.mark.root

CERTIFICATE = "ssl_cert = <{0}/c.pem\nssl_key = <{0}/k.pem"
CASES = [  # file, what is added to it, words of the fault
    ("main.cf", "", ""),
    ("main.cf", "data_directory = ROOM/mail/data", ""),
    ("main.cf", "data_directory = ROOM/link/data", ""),
    ("main.cf", "data_directory = ROOM/second/data", ""),
    ("main.cf", "data_directory = ROOM/mailbox", "does not exist"),
    ("main.cf", "inet_interfaces = 192.0.2.1, 127.0.0.1", ""),
    ("main.cf", "inet_interfaces = $myhostname, localhost", ""),
    ("main.cf", "inet_interfaces = $myhostname\nmessage_size_limit = big", "big"),
    ("main.cf", "inet_interfaces = al", "inet_interfaces"),
    ("main.cf", "queue_directory = /var/spool/postfix", "would not move"),
    ("main.cf", "queue_directory = ROOM/link/queue", ""),
    ("main.cf", "virtual_alias_maps = hash:$config_directory/main.cf", "main.cf.db"),
    ("main.cf", "virtual_alias_maps = hash:ROOM/mail/virtual", ""),
    ("main.cf", "virtual_alias_maps = proxy:mysql:ROOM/absent.cf", "mysql"),
    ("main.cf", "virtual_alias_maps = socketmap:unix:ROOM/down:users, texthash:ROOM/hosts", ""),
    ("main.cf", "smtp_tls_session_cache_database = btree:ROOM/cache\naddress_verify_map = btree:ROOM/verify", ""),
    ("main.cf", "plain = texthash:ROOM/ho\ntransport_maps = ${plain}sts", ""),
    ("main.cf", "indexed = hash:ROOM/\ntransport_maps = ${indexed}absent", "absent.db"),
    ("main.cf", "smtp_sasl_auth_cache_name = proxy:btree:ROOM/cache", ""),
    ("main.cf", "smtp_sasl_password_maps = hash:ROOM/absent", ""),
    ("main.cf", "smtp_sasl_password_maps = hash:ROOM/absent\nsmtp_sasl_auth_enable = yes", "absent.db"),
    ("main.cf", "smtpd_milters = unix:ROOM/down", ""),
    ("master.cf", "submision inet n - n - - smtpd", "submision"),
    ("master.cf", "submission inet n - n - - smptd", "smptd"),
    ("master.cf", "192.0.2.1:submission inet n - n - - smtpd\n[::1]:10025 inet n - n - - smtpd", ""),
    ("master.cf", "587 inet n - n - - smtpd -o smtpd_sender_login_maps=regexp:ROOM/absent", "absent"),
    ("dovecot.conf", CERTIFICATE.format("ROOM/mail"), ""),
    ("dovecot.conf", CERTIFICATE.format("ROOM/link"), ""),
    ("dovecot.conf", CERTIFICATE.format("ROOM/absent"), "c.pem"),
    ("dovecot.conf", CERTIFICATE.format("ROOM/mail") + "\nservice auth {\nuser = nobody-here\n}", "nobody-here"),
]


def story(room: str) -> None:
    sh("umount", f"{room}/mail")
    Path(room, "link").symlink_to("mail")
    Path(room, "hosts").write_text("127.0.0.1 localhost\n192.0.2.1 mail.example\n")
    sh("mount", "--bind", f"{room}/hosts", "/etc/hosts")
    sh("postconf", "-X", "mynetworks")
    agents = {name: load(name) for name in ("postfix", "dovecot")}
    told = meta(evidence="spare", mounts=f"{room}/second")
    for file, lines, _words in CASES:
        name, path = ("dovecot", Path(room, file)) if file == "dovecot.conf" else ("postfix", Path(room, "etc", file))
        before, added = path.read_text(), lines.replace("ROOM", room)
        if "dovecot_config_version" in before:
            added = added.replace("ssl_", "ssl_server_").replace(" = <", "_file = ")
        path.write_text(f"{before}{added}\n")
        os.utime("/etc/postfix/main.cf", (1, 1))  # Postfix waits for a file that has just been written
        answer = call(agents[name], "validate-all", told, mount=f"{room}/mail", unit="none", config_file=str(path))
        print(json.dumps(answer.reason))
        path.write_text(before)


def test_what_would_start_passes_and_what_would_not_is_named() -> None:
    with open_folder() as folder, mail_room(folder) as environ:
        done = inside(environ, sys.executable, __file__, folder)
    assert done.returncode == 0, done.stderr
    answers = zip(CASES, map(json.loads, done.stdout.splitlines()), strict=True)
    wrong = [f"{case}: {said}" for case, said in answers if case[2] not in said or bool(case[2]) != bool(said)]
    assert not wrong, "\n".join(wrong)


def story_of_repeated_tests(room: str) -> None:
    sh("umount", f"{room}/mail")
    spare_memory.SURROUNDINGS = ()  # Other tests may install packages meanwhile.
    with open_folder() as elsewhere, patch.object(mail_agent_helpers, "run", wraps=mail_agent_helpers.run) as run:
        included = Path(elsewhere, "included.conf")
        table = Path(elsewhere, "table")
        included.touch()
        table.touch()
        config = Path(room, "dovecot.conf")
        config.write_text(f"{config.read_text()}!include {included}\n")
        sh("postconf", f"relocated_maps = texthash:{table}")
        os.utime("/etc/postfix/main.cf", (1, 1))

        def fault_of(name: str) -> str:
            run.reset_mock()
            told = meta(evidence="spare")
            return call(
                load(name), "validate-all", told, mount=f"{room}/mail", unit="none", config_file=str(config)
            ).reason

        for name in ("postfix", "dovecot"):
            assert not fault_of(name)
            with patch.object(spare_memory, "REREAD_S", 0):
                assert not fault_of(name)
            in_full = run.call_count
            assert not fault_of(name)
            assert run.call_count < in_full
        included.write_text("shutdown_clients = no\n")
        assert "shutdown_clients" in fault_of("dovecot")
        table.unlink()
        assert str(table) in fault_of("postfix")
        table.touch()
        assert not fault_of("postfix")
        sh("postconf", "-M", "submission/inet = submission inet n - n - - smptd")
        assert "smptd" in fault_of("postfix")


@pytest.mark.slow
def test_a_repeated_test_runs_fewer_programs_and_still_finds_each_new_fault() -> None:
    with open_folder() as folder, mail_room(folder) as environ:
        done = inside(environ, sys.executable, __file__, folder, "repeated")
    assert done.returncode == 0, done.stderr


if __name__ == "__main__":
    (story_of_repeated_tests if sys.argv[2:] else story)(sys.argv[1])
