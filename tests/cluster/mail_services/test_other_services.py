"""rspamd, Redis, Roundcube and OpenLDAP keep their data through everything that happens to a pair."""

import json
from pathlib import Path

import pytest

from tests.cluster.backup.restore_all_kit import BareLab, follow_the_manual
from tests.cluster.backup.restored_pair import Site, machines
from tests.cluster.mail_services.whole_server import DISK_BYTES, Belongings, left_behind, reboot, whole_server
from tests.lab import fenced, ordinary
from tests.lab.cluster import MAIL_NODES
from tests.lab.node import PGREP
from tests.lab.waiting import until
from tests.profiles import administrator

PATIENT = ["--detection", "10s"]
RESTARTS = 3  # After that many, a critical resource would move its group.
RENUMBER_REDIS = """
systemctl stop redis-server
usermod -u 777 redis
groupmod -g 778 redis
chown -R redis: /var/lib/redis /etc/redis /var/log/redis
"""
BREAK_APACHE = "echo Nonsense >/etc/apache2/conf-enabled/broken.conf"
# A policy service that hamail knows nothing of. It notes each request in a file.
COUNTER = """
mkdir /var/lib/counts
cat >/usr/local/bin/policyd-counter <<'END'
import socketserver
counts = open("/var/lib/counts/all", "ab", buffering=0)
class Policy(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            if line.startswith(b"instance="):
                counts.write(line)
            if not line.strip():
                self.wfile.write(b"action=dunno\\n\\n")
socketserver.ThreadingTCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer(("127.0.0.1", 10055), Policy).serve_forever()
END
printf '[Service]\\nExecStart=python3 /usr/local/bin/policyd-counter\\n[Install]\\nWantedBy=multi-user.target\\n' \\
    >/etc/systemd/system/policyd-counter.service
systemctl enable --now policyd-counter
postconf 'smtpd_recipient_restrictions=check_policy_service inet:127.0.0.1:10055'
postfix reload
"""
VALKEY_AND_QUICK_GREYLISTING = """
systemctl disable --now redis-server
systemctl reset-failed
echo 'POSTGREY_OPTS="--inet=127.0.0.1:10023 --delay=1"' >/etc/default/postgrey
systemctl restart valkey-server postgrey
"""
ASK_POSTGREY = """
exec 3<>/dev/tcp/127.0.0.1/10023
printf 'request=smtpd_access_policy\\nclient_address=192.0.2.1\\nclient_name=a\\nsender=a@b\\nrecipient=c@d\\n\\n' >&3
head -n 1 <&3
"""
WRITE_UNDER_HAMAIL = """
mkdir -p /run/systemd/system/rspamd.service.d
cat >/run/systemd/system/rspamd.service.d/write.conf <<'END'
[Service]
ExecStartPre=sh -c '! mountpoint /var/lib/redis || redis-cli set written yes'
END
systemctl daemon-reload
"""
WEBMAIL_IN_MARIADB = r"""set -e
systemctl start mariadb
mariadb -e "CREATE DATABASE roundcube; GRANT ALL ON roundcube.* TO roundcube@localhost IDENTIFIED BY 'web'"
mariadb roundcube </usr/share/roundcube/SQL/mysql.initial.sql
echo '<?php' >/etc/roundcube/debian-db.php
printf "\$%s='%s';\n" dbuser roundcube dbpass web basepath '' dbname roundcube dbserver localhost dbport '' \
    dbtype mysql >>/etc/roundcube/debian-db.php
rm -rf /var/lib/dbconfig-common/sqlite3
"""
RSPAMD_PID = "systemctl is-active rspamd && systemctl show -P MainPID rspamd"
SA_LEARN = "cd /; runuser -u debian-spamd -- sa-learn --local"


def make_pair(site: Site, belongings: Belongings) -> None:
    site.lab.nodes["n2"].run(RENUMBER_REDIS)
    belongings.add(site.lab.nodes["n1"])
    administrator.make_pair(site.lab, site.profile, options=[*PATIENT, "--service", "all"])
    administrator.wait_for_status(site.lab, "n1")
    belongings.check(site.active)
    administrator.check_doctor(site.lab, "n1", "")
    assert left_behind(site) == []


def fail_to_make_pair(site: Site, belongings: Belongings) -> None:
    """Under hamail, Redis gets a write, and then the address is found taken. The rollback must keep that write."""
    first = site.lab.nodes["n1"]
    belongings.add(first)
    first.run(WRITE_UNDER_HAMAIL)
    taken = f"{site.lab.addresses.vip}/24 dev eth0"
    site.lab.run("n2", f"ip address add {taken}")
    with pytest.raises(AssertionError):
        administrator.make_pair(site.lab, site.profile, options=[*PATIENT, "--service", "all,rspamd"])
    assert first.run("redis-cli get written").stdout.strip() == "yes"
    assert "service-data" not in first.run("cat /proc/1/mountinfo").stdout
    for unit in site.profile.units:
        first.run(f"systemctl is-active {unit} && systemctl is-enabled {unit}")
    site.lab.run("n2", f"ip address del {taken}")
    first.run("rm /run/systemd/system/*/write.conf; systemctl daemon-reload")
    ordinary.wait_for_filters(first, site.profile)
    belongings.add(first)
    invitation = json.loads(first.run("hamailctl init --yes --json", timeout_s=600).stdout)["join"]["n2"]
    administrator.run(site.lab, "n2", f"{invitation} --yes")
    site.until_whole()
    belongings.check(site.active)


def switch_over(site: Site, belongings: Belongings) -> None:
    belongings.add(site.active)
    site.switch_over()
    site.deliver(f"moved{belongings.rounds}")
    belongings.check(site.active)
    assert "service-data" not in site.spare.run("cat /proc/1/mountinfo").stdout
    assert not site.spare.run(f"{PGREP} -x 'slapd|apache2|(redis|valkey)-server'", check=False).stdout


def cut_the_power(site: Site, belongings: Belongings) -> None:
    lost, spare = site.active, site.spare
    belongings.add(lost)
    lost.cut()
    until(lambda: site.group().get("owner") == spare.name, "the spare is the owner")
    if not lost.powered:
        site.lab.on(lost.name)
    site.until_whole()
    belongings.check(spare)


def reconfigure_packages(site: Site, belongings: Belongings) -> None:
    """The packages' scripts run at each upgrade, and expect real folders on both servers."""
    site.spare.run("umount /var/lib/redis")  # apt lifts the cover for an upgrade, but dpkg-reconfigure has no hook.
    for node in (site.spare, site.active):
        node.run("DPKG_ROOT= dpkg-reconfigure -f noninteractive redis-tools redis-server", timeout_s=180)
    administrator.wait_for_status(site.lab, site.active.name)
    belongings.check(site.active)


def break_the_webmail(site: Site, belongings: Belongings) -> None:
    epoch = site.group()["epoch"]
    fences = fenced.since(site.lab, 0)
    site.active.run(f"{BREAK_APACHE}; pkill -KILL -x apache2")
    attempts = "journalctl -q -u apache2 -g Nonsense -o cat | wc -l"
    until(lambda: int(site.active.run(attempts).stdout) > RESTARTS, "the restarts of Apache are used up")
    site.deliver("without-webmail")
    assert site.group()["epoch"] == epoch
    assert {alert["severity"] for alert in site.lab.status("n3")["alerts"]} == {"warning"}

    site.spare.run(BREAK_APACHE)
    site.ctl("switchover mail --yes --force", code=None)
    until(lambda: site.group()["phase"] == "active", "the move has ended")
    assert site.group()["epoch"] > epoch
    site.deliver("moved-without-webmail")
    for name in MAIL_NODES:
        site.lab.run(name, "rm -f /etc/apache2/conf-enabled/broken.conf")
    site.ctl("restart mail apache2 --yes", code=None)
    administrator.wait_for_status(site.lab, site.active.name)

    site.active.run("pkill -STOP -x apache2")
    site.switch_over()
    belongings.check(site.active)
    assert fenced.since(site.lab, 0) == fences


def back_up(site: Site) -> None:
    site.set_up()
    until(lambda: site.record(kind="job").get("ended_at"), "the first backup has run to its end")
    site.ctl("backup test")


def restore(site: Site, belongings: Belongings) -> None:
    node = site.active
    node.run("systemd-run --unit=writer redis-cli -r -1 -i 0.002 incr busy")
    site.ctl("backup run")
    node.run("systemctl stop writer")
    site.deliver("newer")
    inbox = len(site.folders()["INBOX"].mails)
    node.run("doveadm expunge -u alice@example.test mailbox INBOX 1:3")
    assert site.ctl_json("restore alice@example.test --in-place --yes")["restored"] == 3
    node.run("redis-cli flushall; rm /var/lib/dbconfig-common/sqlite3/roundcube/*")
    root = "dn: olcDatabase={1}mdb,cn=config\nreplace: olcRootPW\nolcRootPW: root\n"
    node.run("ldapmodify -Y EXTERNAL -H ldapi:///", input=root)
    node.run("ldapdelete -x -H ldapi:/// -D cn=admin,dc=lab -w root mail=alice@example.test,dc=lab")
    belongings.change_password(node)
    site.ctl("restore --all --yes")
    site.until_whole()
    belongings.check(node)
    assert len(site.folders()["INBOX"].mails) == inbox

    site.ctl("backup run")
    site.ctl("stop mail --yes")
    node.run("mkfs.ext4 -q -F -i 4096 /dev/lun")
    site.ctl("restore --all --yes", node=node)
    site.until_whole()
    belongings.check(node)


def dissolve(site: Site, belongings: Belongings) -> None:
    kept, spare = site.active, site.spare
    belongings.add(kept)
    for node in (spare, kept, site.lab.nodes["n3"]):
        site.ctl(f"dissolve --keep {kept.name} --yes", node=node)
    belongings.check(kept)
    reboot(kept)
    ordinary.wait_for_filters(kept, site.profile)
    belongings.check(kept)
    site.deliver("alone")


def on_debian(release: int) -> object:
    marks = [pytest.mark.debian(release), pytest.mark.xdist_group(f"other services on Debian {release}")]
    return pytest.param(release, marks=marks)


@pytest.mark.parametrize("release", [on_debian(12), on_debian(13)])
def test_the_whole_server_moves_is_restored_and_is_given_back(release: int, tmp_path: Path) -> None:
    with whole_server(tmp_path) as site:
        assert site.lab.nodes["n1"].run("cat /etc/debian_version").stdout.startswith(str(release))
        belongings = Belongings(site.lab)
        make_pair(site, belongings)
        filters = [site.lab.run(name, RSPAMD_PID).stdout for name in MAIL_NODES]
        switch_over(site, belongings)
        assert [site.lab.run(name, RSPAMD_PID).stdout for name in MAIL_NODES] == filters
        for step in (cut_the_power, reconfigure_packages, break_the_webmail):
            step(site, belongings)
        back_up(site)
        restore(site, belongings)
        dissolve(site, belongings)


@pytest.mark.xdist_group("other services on new machines")
def test_the_whole_server_survives_a_failed_init_and_comes_back_on_new_machines(tmp_path: Path) -> None:
    with whole_server(tmp_path) as site:
        belongings = Belongings(site.lab)
        fail_to_make_pair(site, belongings)
        back_up(site)
        secret = site.server.secret()
        belongings.lab = BareLab(site.lab)
        belongings.lab._claim_number()
    with machines(belongings.lab, site.profile, tmp_path, disk_bytes=DISK_BYTES) as site:
        for name in MAIL_NODES:
            site.lab.nodes[name].run("userdel vmail; cat >/root/secret", input=secret)
        follow_the_manual(site)
        belongings.check(site.active)
        switch_over(site, belongings)


@pytest.mark.xdist_group("other services on a mirror")
def test_the_whole_server_fails_over_on_a_mirror_without_a_fence_device(tmp_path: Path) -> None:
    with whole_server(tmp_path, storage="drbd-empty") as site:
        belongings = Belongings(site.lab)
        belongings.add(site.lab.nodes["n1"])
        command = [*ordinary.init_command(site.lab, site.profile), *PATIENT, "--drbd", "--shrink", "--service", "all"]
        fence = command.index("--fence")
        del command[fence : fence + 2]
        administrator.init_and_join(site.lab, command, join="{} --device /dev/lun --yes")
        site.until_whole()
        for step in (switch_over, cut_the_power, dissolve):
            step(site, belongings)


@pytest.mark.xdist_group("the webmail has a database")
def test_contacts_in_a_replicated_database_move_too(tmp_path: Path) -> None:
    with whole_server(tmp_path, ["mariadb-server", "php-mysql"]) as site:
        for name in MAIL_NODES:
            site.lab.nodes[name].run(WEBMAIL_IN_MARIADB, timeout_s=180)
        belongings = Belongings(site.lab)
        belongings.add(site.lab.nodes["n1"])
        options = [*PATIENT, "--service", "all", "--database", "mariadb"]
        administrator.make_pair(site.lab, site.profile, options=options, join="{} --set-databases-aside --yes")
        administrator.wait_for_status(site.lab, "n1")
        assert left_behind(site) == []
        switch_over(site, belongings)
        administrator.wait_for_status(site.lab, "n2")
        cut_the_power(site, belongings)


def pair_without_services(site: Site, belongings: Belongings) -> None:
    for name in MAIL_NODES:
        site.lab.nodes[name].run(VALKEY_AND_QUICK_GREYLISTING + COUNTER, timeout_s=180)
    administrator.make_pair(site.lab, site.profile, options=PATIENT)
    site.until_whole()
    belongings.add(site.active)
    site.deliver("counted")
    assert "DEFER" in site.active.run(["bash", "-c", ASK_POSTGREY]).stdout
    site.active.run(f"{SA_LEARN} --spam", input="Subject: offer\n\nBuy these watches now.\n", timeout_s=180)


def adopt_what_doctor_names(site: Site, belongings: Belongings) -> None:
    options = [remedy.rpartition(" ")[2] for remedy in left_behind(site)]
    known = ["openldap", "valkey", "spamassassin", "postgrey", "roundcube"]
    assert options == [*known, "policyd-counter=/var/lib/counts"]
    epoch = site.group()["epoch"]
    site.ctl("storage adopt --service all --yes", node=site.spare, code=3)
    site.ctl(f"storage adopt --service {options[-1]} --yes")
    site.ctl("storage adopt --service all --yes")
    site.spare.run("cat >/etc/hamail/sync.conf", input=site.active.run("cat /etc/hamail/sync.conf").stdout)
    site.ctl("storage adopt --yes", node=site.spare)
    administrator.wait_for_status(site.lab, "n1")
    assert site.group()["epoch"] == epoch
    assert left_behind(site) == []
    administrator.check_doctor(site.lab, "n1", "")
    belongings.check(site.active)


@pytest.mark.debian(13)
@pytest.mark.xdist_group("other services are adopted")
def test_an_existing_pair_adopts_the_services_that_doctor_names(tmp_path: Path) -> None:
    with whole_server(tmp_path, ["valkey-server", "postgrey", "spamd"]) as site:
        belongings = Belongings(site.lab)
        pair_without_services(site, belongings)
        requests = site.active.run("cat /var/lib/counts/all").stdout
        adopt_what_doctor_names(site, belongings)
        switch_over(site, belongings)
        assert requests and site.active.run("cat /var/lib/counts/all").stdout.startswith(requests)
        assert "PREPEND" in site.active.run(["bash", "-c", ASK_POSTGREY]).stdout
        assert site.active.run(f"{SA_LEARN} --dump magic | grep nspam", timeout_s=180).stdout.split()[2] == "1"
