"""The data of real Redis, SQLite and OpenLDAP servers reaches the far server whole, and is used after a takeover."""

import os
import shlex
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from hamail.disaster_recovery.far_copy.history.format import escape
from hamail.disaster_recovery.far_copy.history.reading import HistoryReader
from hamail.disaster_recovery.far_copy.history.replay import Replay
from hamail.disaster_recovery.far_copy.sending import large_files, sender, survey
from hamail.disaster_recovery.far_copy.sending.sender import Sender
from hamail.disaster_recovery.far_copy.sending.units import Layout, Unit, UnitKind
from hamail.services.companions.stored import StoredFolder
from hamail.system.processes import boottime_s
from tests.unit.disaster_recovery.backup.room import MOUNT, WORK, inside
from tests.unit.disaster_recovery.far_copy import two_rooms
from tests.unit.disaster_recovery.far_copy.plain_copy import PlainCopy
from tests.unit.disaster_recovery.far_copy.two_rooms import FAR_DISK, TwoRooms
from tests.unit.services.support import sh, until

SERVICE = "service/cache"


class WithService(PlainCopy):
    """Its service rewrites two files whenever the sender reads one, unless it is halted."""

    def __init__(self, folder):
        self.is_busy = False
        self.can_halt = True
        self.is_halted = False
        self.halts = 0
        self.writes = 0
        super().__init__(folder)
        self.write_both()
        self.write("ann/cur/1700000000.a:2,", b"mail")

    def write_both(self):
        self.writes += 1
        for name in ("cache/one", "cache/two"):
            self.write(name, b"%d" % self.writes)

    def restart(self):
        super().restart()
        self.sender.close()
        put = self.line.put

        def put_unless_halted(parts):
            assert not self.is_halted
            put(parts)

        self.line.put = put_unless_halted
        self.sender = Sender([self.main], self.list_file, self.line, wrap_reader=self._disturbed, halt=self._halt)
        self.sender.read_heads()

    def _disturbed(self, read):
        def read_and_write(*arguments):
            content = read(*arguments)
            if self.is_busy and not self.is_halted:
                self.write_both()
            return content

        return read_and_write

    @contextmanager
    def _halt(self, _unit):
        self.halts += 1
        self.is_halted = self.can_halt
        yield
        self.is_halted = False

    def layout(self):
        top = escape(str(self.main / "cache"))
        service = Unit(name=SERVICE, kind=UnitKind.SERVICE, owner="the cache", tops=(top,))
        return Layout([service, *super().layout().units.values()])


@pytest.fixture
def unhurried(monkeypatch):
    """No turn ends for lack of time, however slow the machine is."""
    for module, name in ((sender, "TURN_S"), (survey, "READING_S"), (large_files, "READING_S")):
        monkeypatch.setattr(module, name, 3600)


@pytest.mark.usefixtures("unhurried")
def test_a_changed_service_waits_for_its_turn_and_does_not_hold_up_the_mail(tmp_path, monkeypatch):
    copy = WithService(tmp_path)
    copy.copy()
    copy.write_both()
    began_s = boottime_s()
    copy.turn()
    assert copy.state(SERVICE)["cache/one"] == b"1" and copy.sender.good_s >= began_s
    monkeypatch.setattr(sender, "boottime_s", lambda: boottime_s() + sender.SERVICE_S)
    copy.turn(copy.main / "ann")
    assert copy.state(SERVICE)["cache/one"] == b"2" and not copy.halts


@pytest.mark.usefixtures("unhurried")
def test_a_busy_service_is_halted_and_all_its_files_are_of_one_instant(tmp_path):
    copy = WithService(tmp_path)
    copy.write("cache/large", os.urandom(2 * large_files.LARGE_BYTES))
    copy.is_busy = True
    copy.turn()
    files = copy.state(SERVICE)
    assert copy.halts == 1 and files["cache/one"] == files["cache/two"] != b"1"


@pytest.mark.usefixtures("unhurried")
def test_a_service_that_never_rests_is_reported_and_never_sent(tmp_path):
    copy = WithService(tmp_path)
    copy.is_busy = True
    copy.can_halt = False
    began_s = boottime_s()
    copy.turn()
    copy.turn()
    assert copy.history.newest(SERVICE) is None and list(copy.sender.problems()) == ["the cache"]
    assert copy.halts == 1 and copy.sender.good_s >= began_s


@pytest.mark.usefixtures("unhurried")
def test_a_large_file_is_sent_over_several_turns_with_mail_in_between(tmp_path, monkeypatch):
    monkeypatch.setattr(large_files, "READING_S", 0)
    copy = WithService(tmp_path)
    content = os.urandom(10 << 20)
    copy.write("cache/large", content)
    copy.turn()
    assert copy.history.newest(SERVICE) is None and copy.state("user/ann")
    copy.copy()
    assert copy.state(SERVICE)["cache/large"] == content and copy.line.sent_bytes < len(content) * 1.1


FOLDERS = {
    "redis-server": ("/var/lib/redis",),
    "slapd": ("/var/lib/ldap",),
    "contacts": ("/var/lib/contacts",),
}
RESOURCE = """
[groups.mail.resources.{unit}]
agent = "hamail:systemd"
after = ["storage"]
parameters = {{ unit = "{unit}", folders = "{folders}" }}
"""
MAIN_ID = 3001
FAR_ID = 3002
AS_OWNER = "setpriv --reuid=service --regid=service --clear-groups"
# The package redis-tools has the server's program under another name.
PROGRAMS = {
    "redis-server": f"{AS_OWNER} /run/redis-server --port 0 --unixsocket /run/units/redis --dir /var/lib/redis"
    " --appendonly yes --appendfsync always",
    "slapd": f"{AS_OWNER} slapd -d 0 -f /etc/ldap/slapd.conf -h ldapi://%2Frun%2Funits%2Fldap",
    "contacts": "sleep infinity",
}
SYSTEMCTL = """#!/bin/sh
case "$*" in *dovecot.service*) exec {other} "$@" ;; is-*) exit 3 ;; esac
for word; do
    unit=${{word%.service}}
    [ -e /etc/units/$unit ] || continue
    pid=$(cat /run/units/$unit.pid 2>/dev/null)
    case $1 in
    start)
        ! grep -qs broken /var/lib/$unit/state || exit 1
        sh /etc/units/$unit </dev/null >/dev/null 2>&1 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&- &
        echo $! >/run/units/$unit.pid ;;
    stop)
        rm -f /run/units/$unit.pid
        [ -z "$pid" ] || {{ kill $pid; while grep -qs "^State:.[^Z]" /proc/$pid/status; do sleep 0.01; done; }} ;;
    kill) kill -s ${{2#*=}} $pid ;;
    esac
done
"""
SET_UP = """
echo service:x:{id}:{id}::/:/bin/false >>/etc/passwd
echo service:x:{id}: >>/etc/group
install -d -o service -g service /run/units /var/lib/redis /var/lib/ldap /var/lib/contacts
ln -s /usr/bin/redis-check-aof /run/redis-server
mkdir -p /etc/units /etc/ldap
"""
SUFFIX = "cn=accounts"
LDAP_SETTINGS = f"""objectclass ( 1.1.1 NAME 'account' SUP top STRUCTURAL MUST cn )
modulepath /usr/lib/ldap
moduleload back_mdb
database mdb
suffix {SUFFIX}
rootdn cn=admin,{SUFFIX}
rootpw secret
directory /var/lib/ldap
"""
LDAP = f"-x -H ldapi://%2Frun%2Funits%2Fldap -D cn=admin,{SUFFIX} -w secret"
REDIS = "redis-cli -s /run/units/redis"
SQLITE = f"{AS_OWNER} sqlite3 /var/lib/contacts/db"
# Each transaction moves a coin, so a database that is not of one instant has the wrong sum, or is damaged.
BUSY_WRITER = """
import sqlite3
database = sqlite3.connect("/var/lib/contacts/coins", isolation_level=None)
database.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; CREATE TABLE purses (coins, filler)")
database.executemany("INSERT INTO purses VALUES (1, zeroblob(3000))", [()] * 500)
open("/run/units/busy", "w").close()
while True:
    database.executescript(
        "BEGIN; UPDATE purses SET coins = coins - 1 WHERE rowid = 1;"
        "UPDATE purses SET coins = coins + 1 WHERE rowid = 500; COMMIT"
    )
"""


class Machine:
    """One site's services. `run` takes the words of a command, and `path` a path there."""

    def __init__(self, run, path, owner_id):
        self._run = run
        self.path = path
        self.shell(SET_UP.format(id=owner_id))
        path("/etc/ldap/slapd.conf").write_text(LDAP_SETTINGS)
        for unit, program in PROGRAMS.items():
            path(f"/etc/units/{unit}").write_text(f"exec {program}\n")

    def shell(self, script):
        return self._run("sh", "-ec", script)

    def start(self):
        self.shell(f"systemctl start {' '.join(PROGRAMS)}")
        self._wait()
        self.shell(f"printf 'dn: {SUFFIX}\\nobjectClass: account\\ncn: accounts\\n' | ldapadd {LDAP}")
        self.shell(f"{SQLITE} 'CREATE TABLE names (name)'")

    def _wait(self):
        until(lambda: "up" in self.shell(f"{REDIS} -e ping && ldapwhoami {LDAP} && echo up; true"))

    def add(self, name):
        self.shell(f"{REDIS} -e sadd names {name}")
        self.shell(f"printf 'dn: cn={name},{SUFFIX}\\nobjectClass: account\\ncn: {name}\\n' | ldapadd {LDAP}")
        self.shell(f"{SQLITE} \"INSERT INTO names VALUES ('{name}')\"")

    def names(self):
        """Return the names in Redis, in OpenLDAP and in SQLite."""
        self._wait()
        in_ldap = f"ldapsearch -LLL {LDAP} -b {SUFFIX} -s one cn | sed -n 's/^cn: //p'"
        commands = (f"{REDIS} smembers names", in_ldap, f"{SQLITE} 'SELECT name FROM names'")
        return [sorted(self.shell(command).split()) for command in commands]


def output_of(*words):
    return subprocess.check_output(words, text=True)


def two_sites():
    """Each site's services have one name, and the main site's keep their data on the storage."""
    two_rooms.FAR_RESOURCE += "".join(
        RESOURCE.format(unit=unit, folders=" ".join(folders)) for unit, folders in FOLDERS.items()
    )
    sites = TwoRooms("maildir", ["ann"])
    sites.main.fill(1)
    other = WORK / "systemctl"
    other.write_text((FAR_DISK / "systemctl").read_text())
    other.chmod(0o755)
    (FAR_DISK / "systemctl").write_text(SYSTEMCTL.format(other=other))
    sh("mount", "--bind", FAR_DISK / "systemctl", "/usr/bin/systemctl")
    sh("mount", "--bind", "/bin/true", "/usr/bin/systemd-run")
    main = Machine(output_of, Path, MAIN_ID)
    far = Machine(sites.far.run, sites.far.path, FAR_ID)
    for folder in (folder for folders in FOLDERS.values() for folder in folders):
        stored = StoredFolder(MOUNT, folder)
        stored.begin_copy()
        sh("cp", "-a", folder, stored.data)
        stored.finish_copy()
        stored.mount_in_place()
    for machine, name in ((main, "main"), (far, "own")):
        machine.start()
        machine.add(name)
    return sites, main, far


def copy_all(sites):
    sites.kill_copier()  # A new one does not wait for the services' turn.
    facts = sites.settle()
    assert facts.good_ms > 0 and not facts.error, facts


def has_in_history(unit, text):
    """True if the far server has recorded a state of its own with this text."""
    history = HistoryReader([FAR_DISK / "mail"])
    for stored in history.states(unit):
        with Replay(history) as replay:
            replay.add(unit, stored.state.number)
            objects = [name for file in replay.files(unit) for name in file.entry.objects]
        if stored.state.label.is_far and any(text in b"".join(history.read(name)) for name in objects):
            return True
    return False


def there_and_back():
    sites, main, far = two_sites()
    for expected in (["main"], ["later", "main"]):
        copy_all(sites)
        assert far.names() == [["own"]] * 3
        sites.far_hamailctl("far", "takeover", "--yes").check()
        assert far.names() == [expected] * 3
        assert far.path("/var/lib/redis").stat().st_uid == FAR_ID
        assert far.path("/etc/systemd/system/var-lib-redis.mount").exists()
        far.add("meanwhile")
        sites.keep()
        assert all(has_in_history(f"service/var+lib+{name}", b"meanwhile") for name in ("redis", "ldap", "contacts"))
        sites.hamailctl("far", "merge", "--yes").check()
        assert main.names() == [expected] * 3
        assert not list(far.path("/etc/systemd/system").glob("*.mount"))
        if "later" not in expected:
            main.add("later")


def with_troubles():
    sites, main, far = two_sites()
    main.shell("systemctl stop contacts; echo broken >/var/lib/contacts/state")
    with far.path("/etc/ldap/slapd.conf").open("a") as settings:
        settings.write(f"syncrepl rid=1 provider=ldapi://%2Frun%2Funits%2Fgone searchbase={SUFFIX}\n")
    copy_all(sites)
    done = sites.far_hamailctl("far", "takeover", "--yes").check()
    assert far.names() == [["main"], ["own"], ["own"]]
    assert "contacts" in done.text and far.path("/run/units/contacts.pid").exists()
    assert sites.far.tokens("ann") == sites.main.tokens("ann")


def with_a_busy_database():
    sites, main, far = two_sites()
    main.path("/etc/units/contacts").write_text(f"exec {shlex.join([sys.executable, '-c', BUSY_WRITER])}\n")
    main.shell("systemctl stop contacts; systemctl start contacts")
    until(Path("/run/units/busy").exists)
    copy_all(sites)
    main.shell("systemctl stop contacts")
    sites.far_hamailctl("far", "takeover", "--yes").check()
    sh("cp", "-a", f"{far.path('/var/lib/contacts')}/.", WORK / "contacts")
    with closing(sqlite3.connect(WORK / "contacts/coins")) as database:
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        total, most = database.execute("SELECT sum(coins), max(coins) FROM purses").fetchone()
    assert total == 500 and most > 1


@pytest.mark.privileged
@pytest.mark.slow
@pytest.mark.needs("dovecot", "redis-check-aof", "slapd", "ldapadd", "sqlite3")
@pytest.mark.parametrize("story", [there_and_back, with_troubles, with_a_busy_database])
def test_real_services_go_on_after_a_takeover(story):
    inside(story)


def test_a_hurried_service_is_sent_at_once_and_the_copy_waits_for_it(tmp_path):
    copy = WithService(tmp_path)
    copy.copy()
    copy.write_both()
    copy.turn()
    copy.is_busy = True
    copy.can_halt = False
    copy.sender.hurry_services()
    hurried_s = boottime_s()
    copy.turn()
    assert copy.sender.good_s <= hurried_s and copy.state(SERVICE)["cache/one"] == b"1"
    copy.is_busy = False
    copy.turn()
    assert copy.sender.good_s > hurried_s and copy.state(SERVICE)["cache/one"] == b"%d" % copy.writes
