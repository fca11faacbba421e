"""A real OpenLDAP returns at most 500 entries. Doctor says so in time, and no user loses any protection beyond it."""

import socket
import subprocess
from pathlib import Path

import pytest

from hamail.admin.doctor import user_lists
from hamail.disaster_recovery.backup import run
from hamail.services.base.checks import CheckResult, Verdict
from hamail.services.dovecot.facts import read_config
from hamail.services.mail import user_listing
from hamail.system.host import Host
from hamail.system.programs import run as run_program
from tests.unit.disaster_recovery.backup.room import CONFIG, MOUNT, UID, WORK, Room, inside, is_2_4, mail, quiet
from tests.unit.disaster_recovery.far_copy.two_rooms import TwoRooms
from tests.unit.services.support import sh, until

SLAPD = Path("/etc/ldap/slapd.conf")
SOCKET = WORK / "ldapi"  # The far server has a network of its own, but sees this folder.
URI = f"ldapi://{str(SOCKET).replace('/', '%2F')}"
DIRECTORY = """modulepath /usr/lib/ldap
moduleload back_mdb
attributetype ( 2.5.4.10 NAME 'o' SUP name )
attributetype ( 2.5.4.12 NAME 'title' SUP name )
objectclass ( 1.1.2.1 NAME 'entry' SUP top STRUCTURAL MAY ( o $ cn $ title ) )
pidfile {work}/slapd.pid
sizelimit {limit}
database mdb
suffix o=mail
directory {work}/directory
"""
USERDB_2_3 = "userdb {{\n driver = ldap\n args = /etc/dovecot/ldap.conf\n default_fields = {fields}\n}}"
LDAP_2_3 = """uris = {uri}
base = o=mail
user_filter = (cn=%u)
user_attrs = title=unused
iterate_filter = (title=listed)
iterate_attrs = cn=user
"""
USERDB_2_4 = """ldap_uris = {uri}
ldap_base = o=mail
userdb ldap {{
 filter = (cn=%{{user}})
 iterate_filter = (title=listed)
 iterate_fields {{
  user = %{{ldap:cn}}
 }}
 fields {{
  uid = {uid}
  gid = {uid}
  home = {mount}/home/%{{user}}
  userdb_unused = %{{ldap:title}}
 }}
}}"""


class Directory:
    def __init__(self) -> None:
        self._slapd = None
        self._users = 0
        (WORK / "directory").mkdir()
        SLAPD.parent.mkdir()
        self._configure("500")
        self._add("dn: o=mail\nobjectClass: entry\no: mail\n")

    def _configure(self, limit: str) -> None:
        SLAPD.write_text(DIRECTORY.format(work=WORK, limit=limit))

    def _add(self, ldif: str) -> None:
        subprocess.run(["slapadd", "-q", "-f", SLAPD], input=ldif, text=True, check=True)

    def serve(self, users: int, limit: str = "500") -> None:
        """Every user but u0 is meant to be listed."""
        if self._slapd:
            self._slapd.terminate()
            self._slapd.wait()
        self._configure(limit)
        for_each = "dn: cn=u{0},o=mail\nobjectClass: entry\ncn: u{0}\ntitle: {1}\n\n"
        self._add("".join(for_each.format(new, "listed" if new else "hidden") for new in range(self._users, users)))
        self._users = users
        self._slapd = subprocess.Popen(["slapd", "-d", "0", "-f", SLAPD, "-h", f"{URI}/????x-mod=0777"])

        def listens() -> bool:
            assert self._slapd.poll() is None
            with socket.socket(socket.AF_UNIX) as link:
                return link.connect_ex(str(SOCKET)) == 0

        until(listens)


def userdb() -> str:
    if is_2_4():
        return USERDB_2_4.format(uri=URI, uid=UID, mount=MOUNT)
    Path("/etc/dovecot/ldap.conf").write_text(LDAP_2_3.format(uri=URI))
    return USERDB_2_3.format(fields=f"uid={UID} gid={UID} home={MOUNT}/home/%u")


def doctors_line(room: Room) -> CheckResult:
    room.stop()
    room.start()
    host = Host(ask=lambda *words, codes=(0,): run_program(words, None).check(codes).stdout)
    reported = user_listing.pack([user_listing.survey(host, str(CONFIG), read_config(host))])
    (found,) = user_listing.unpack(reported)
    return user_lists.judge("n1", found)


def save(user: str) -> None:
    subprocess.run(["doveadm", "save", "-u", user], input=mail(user), check=True)


def growing_directory() -> None:
    sh("chmod", "755", WORK)
    directory = Directory()
    directory.serve(100)
    sites = TwoRooms("maildir", (), extra=userdb())
    save("u1")
    assert doctors_line(sites.main).verdict is Verdict.OK
    directory.serve(460)
    near = doctors_line(sites.main)
    assert near.verdict is Verdict.WARN and near.remedy == user_listing.RAISE_SIZE_LIMIT

    directory.serve(620)
    beyond = doctors_line(sites.main)
    assert beyond.verdict is Verdict.WARN and beyond.remedy == user_listing.RAISE_SIZE_LIMIT, beyond
    assert "Size limit exceeded" in beyond.reason
    sites.far.run("systemctl", "restart", "dovecot.service")
    for user in ("u0", "u619"):
        save(user)
    manifest = run.take_snapshot(sites.main.store, [], quiet)
    assert {name: manifest.amounts[name].mails for name in manifest.users} == {"u0": 1, "u1": 1, "u619": 1}
    assert not any(user.is_suspended for user in manifest.users.values())
    assert not (manifest.problems or manifest.all_lacking()) and "Size limit exceeded" in manifest.listing_problem
    sites.settle()
    facts = sites.settle()
    assert facts.good_ms > 0 and not (facts.error or facts.lacking or facts.left_over), facts
    assert [sites.far.tokens(user) for user in ("u0", "u1", "u619")] == [["u0"], ["u1"], ["u619"]]

    directory.serve(620, "unlimited")
    incomplete = doctors_line(sites.main)
    assert incomplete.verdict is Verdict.WARN and "u0" in incomplete.reason, incomplete


@pytest.mark.privileged
@pytest.mark.slow
@pytest.mark.needs("dovecot", "slapadd")
def test_users_beyond_the_size_limit_of_openldap_are_backed_up_and_copied() -> None:
    inside(growing_directory, suite="")  # The programs of another suite have no LDAP driver.


@pytest.mark.parametrize(
    ("general", "database", "users", "limit"),
    [
        ("olcSizeLimit: 500", "", 450, 500),
        ("olcSizeLimit: 500", "olcSizeLimit: unlimited", 450, 0),
        ("olcSizeLimit: unlimited", "olcSizeLimit: 2000", 450, 2000),
        ("olcSizeLimit: 500", 'olcLimits: {0}dn.exact="cn=dovecot" size=unlimited', 450, 0),
        ("olcSizeLimit: 500", "", 800, 0),
        ("", "", 450, 500),
        ("", "", 950, 1000),
    ],
)
def test_the_size_limit_is_read_from_a_local_server_and_else_assumed(tmp_path, general, database, users, limit):
    folder = tmp_path / "etc/ldap/slapd.d/cn=config"
    folder.mkdir(parents=True)
    (folder / "olcDatabase={-1}frontend.ldif").write_text(f"{general}\n")
    (folder / "olcDatabase={1}mdb.ldif").write_text(f"{database}\n")

    def answer(program, *words, codes=(0,)):
        if program == "doveconf":
            return "userdb {\n  driver = ldap\n}\n"
        return "".join(f"u{number}\n" for number in range(users)) if words[-1] == "*" else ""

    host = Host(root=tmp_path, ask=answer)
    assert user_listing.survey(host, "dovecot.conf", read_config(host)).size_limit == limit
