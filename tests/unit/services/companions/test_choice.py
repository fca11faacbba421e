"""Which services are found, which are refused, and what configuration they get."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from hamail.admin.setup import companion_choice
from hamail.admin.setup.config_template import cluster_toml
from hamail.cli.app import App
from hamail.cli.setup.init_questions import InitQuestions
from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.resource_order import all_dependencies, all_dependents
from hamail.services.base import companion_table
from hamail.services.companions import checks, sync_rules
from hamail.services.companions.checks import LeftBehind
from hamail.services.companions.discovery import Survey
from hamail.services.companions.model import companions_in
from hamail.services.postfix import causes
from hamail.services.postfix.dependency_probes import Dependency
from hamail.system.errors import SetupError
from hamail.system.programs import Result
from tests.unit.admin.setup.kit import DEVICE, answers
from tests.unit.cli.questions_kit import NOTHING
from tests.unit.services.companions.kit import UNITS, WholeServer
from tests.unit.services.mail.keys_kit import CURVE, make_pair

MOUNT = "/srv/mail"


@pytest.fixture
def server(tmp_path):
    return WholeServer(tmp_path.resolve())


def choose(server, *options):
    chosen = companion_choice.select(server, MOUNT, options)
    companion_choice.require_movable(server, chosen, [MOUNT, "/var/vmail"], ["10.0.0.100"])
    return chosen


def folders(server, *options):
    return {companion.unit: companion.folders for companion in choose(server, *options)}


def configuration(server, *options):
    return cluster_toml(answers(server.root, drbd=True, companions=choose(server, *options)))


def group_with(server, *options):
    return parse_cluster(configuration(server, *options), "cluster.toml").groups["mail"]


def test_the_services_are_found_with_the_folders_that_their_settings_name(server):
    server.write("etc/ldap/slapd.d/cn=config/olcDatabase={2}mdb.ldif", "olcDbDirectory: /opt/sec\n ond\n")
    server.write("opt/second/data.mdb", "")
    server.write("etc/roundcube/config.inc.php", "$config['db_dsnw'] = 'sqlite:////var/www/db/mail.db?mode=0646';\n")
    server.write("var/www/db/mail.db", "")
    found = folders(server, "all")
    assert tuple(found) == UNITS
    assert found["slapd"] == ("/var/lib/ldap", "/etc/ldap/slapd.d", "/opt/second")
    assert "/var/www/db" in found["apache2"]


@pytest.mark.parametrize(
    ("file", "text"),
    [("etc/rspamd/local.d/redis.conf", "# servers = 1"), ("etc/redis/redis.conf", "replicaof 10.0.0.12 6379")],
)
def test_a_redis_that_is_unused_or_replicated_is_not_offered(server, file, text):
    server.write(file, text)
    assert "redis-server" not in folders(server, "all")


def test_a_map_of_the_administrator_moves_however_long_its_name_is(server):
    server.path("/var/lib/rspamd/bayes.spam.sqlite").unlink()
    server.write("var/lib/rspamd/allowed_sender_domains_of_our_customers.map", "example.org")
    assert "rspamd" in folders(server, "all")


def test_an_rspamd_that_has_only_caches_and_keys_stays_on_both_servers_unless_it_is_named(server):
    server.path("/var/lib/rspamd/bayes.spam.sqlite").unlink()
    server.write(f"var/lib/rspamd/{'a1' * 32}.hs", "patterns")
    hashed = "b2" * 32
    for draft in (f"{hashed}4711-kF3x9aQz0P", f"{hashed}.4711.hs.new", "hsmp-kF3x9aQz0PkF3", "symbols.cache.new"):
        server.write(f"var/lib/rspamd/{draft}", "")
    server.write("var/lib/rspamd/dkim/example.org.key", "key")
    assert "rspamd" not in folders(server, "all") and "rspamd" in folders(server, "all", "rspamd")
    assert "redis-server" in all_dependencies(group_with(server, "all").resources, "postfix")
    server.write("etc/rspamd/local.d/redis.conf", "")
    assert "rspamd" in folders(server, "all")


def test_names_are_understood_as_people_type_them(server):
    assert list(folders(server, "Roundcube, slapd.service", "redis redis")) == ["slapd", "redis-server", "apache2"]
    assert folders(server, "rspamd.service = /var/lib/rspamd/") == {"rspamd": ("/var/lib/rspamd",)}


@pytest.mark.parametrize(
    "option",
    [
        *("rpsamd", "postgrey", "missing=/var/lib/redis", "dovecot=/var/lib/redis", "rspamd=", "rspamd=var/lib"),
        *("rspamd=/etc", "rspamd=/var/lib", "rspamd=/etc/hamail", "rspamd=/srv/mail", "rspamd=/var/vmail/a"),
        *("rspamd=/var/lib/none", "rspamd=/var/lib/a b", "rspamd=/etc/ldap,/etc/ldap/slapd.d"),
    ],
)
def test_what_cannot_move_is_refused(server, option):
    server.add_unit("dovecot")
    server.write("var/vmail/a/file", "")
    server.write("var/lib/a b/file", "")
    with pytest.raises(SetupError):
        choose(server, option)


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("etc/postfix/users.cf", "server_host = ldap://10.0.0.11:389"),
        ("etc/redis/redis.conf", "bind 127.0.0.1 fd00::11"),
        ("etc/redis/redis.conf", 'save ""'),
        ("etc/default/slapd", 'SLAPD_SERVICES="ldapi:/// ldaps://10.0.0.100/"'),
        ("etc/apache2/ports.conf", "Listen 10.0.0.100:443"),
        ("etc/nslcd.conf", "uri ldapi:///"),
    ],
)
def test_a_service_that_a_move_would_break_is_refused(server, file, text):
    server.write(file, text)
    with pytest.raises(SetupError):
        choose(server, "all")


@pytest.mark.parametrize("option", ["redis", "redis-server=/var/lib/redis"])
def test_instances_of_redis_that_share_a_folder_are_refused(server, option):
    server.add_unit("redis-server@fuzzy")
    server.write("etc/redis/redis-fuzzy.conf", "dir /var/lib/redis\ndbfilename fuzzy.rdb")
    with pytest.raises(SetupError):
        choose(server, option)


def test_the_group_needs_no_fence_and_nothing_waits_for_the_webmail(server):
    group = group_with(server, "all")
    assert group.requires is RequiredProof.COPIES
    assert companions_in([group]) == choose(server, "all")
    assert {"slapd", "rspamd", "redis-server"} <= set(all_dependencies(group.resources, "postfix"))
    assert "slapd" in all_dependencies(group.resources, "dovecot")
    assert all_dependents(group.resources, "apache2") == ()
    assert not next(resource for resource in group.resources if resource.name == "apache2").critical


def test_a_shutdown_stops_mail_before_the_services_that_it_needs():
    lines = (Path(__file__).parents[4] / "systemd/hamail-leave.service").read_text().splitlines()
    later = {unit for line in lines if line.startswith("After=") for unit in line.removeprefix("After=").split()}
    assert {f"{unit}.service" for kind in companion_table.KINDS if kind.needed_by for unit in kind.units} <= later


def test_folders_need_the_storage(server):
    text = configuration(server, "roundcube").replace('after = ["storage"]\ncritical', "critical")
    with pytest.raises(ConfigError):
        parse_cluster(text, "cluster.toml")


def test_the_rules_for_sync_leave_the_administrators_lines_alone(server):
    file = server.root / "etc/hamail/sync.conf"
    file.write_bytes(b"# caf\xe9\r\nkeep relayhost")
    server.write("etc/ldap/slapd.d/cn=config.ldif", "olcTLSCertificateKeyFile: /etc/ssl/ldap.key\n")
    sync_rules.write(server, choose(server, "all"))
    wanted = {b"keep relayhost", b"add /etc/roundcube", b"add /etc/ssl/ldap.key", b"skip /var/lib/rspamd"}
    assert wanted <= {line.partition(b" #")[0] for line in file.read_bytes().splitlines()}
    sync_rules.write(server, ())
    assert file.read_bytes() == b"# caf\xe9\r\nkeep relayhost\n"


def left_behind(server, *options):
    sync_rules.write(server, choose(server, *options))
    problems = LeftBehind(server, [group_with(server, *options)], [MOUNT]).problems()
    return [remedy.rpartition(" ")[2] for _, remedy in problems]


def listen(server, unit, port, file):
    server.write("proc/net/tcp", f"0: 0100007F:{port:04X} 00000000:0000 0A 0:0 0:0 0 0 0 4711 1\n")
    server.write("proc/7/cgroup", f"0::/system.slice/{unit}.service\n")
    (server.root / "proc/7/fd").mkdir()
    (server.root / "proc/7/fd/3").symlink_to("socket:[4711]")
    (server.root / "proc/7/fd/4").symlink_to(file)


def test_doctor_names_what_stays_behind(server):
    assert left_behind(server, "rspamd", "openldap") == ["redis", "roundcube"]
    listen(server, "policyd", 10040, "/var/lib/limits/counts")
    assert left_behind(server, "all") == []
    server.write("etc/postfix/master.cf", " -o smtpd_data_restrictions=check_policy_service,inet:localhost:10040")
    assert left_behind(server, "all") == ["policyd=/var/lib/limits"]


@pytest.mark.parametrize(("place", "problems"), [("[::]:80", 0), ("127.0.0.1:80", 0), ("[fd00::11]:80", 1)])
def test_doctor_notices_that_a_moving_service_was_bound_to_one_address(server, place, problems):
    group = group_with(server, "all")
    sync_rules.write(server, companions_in([group]))
    server.write("etc/apache2/ports.conf", f"Listen {place}")
    assert len(list(LeftBehind(server, [group], [MOUNT]).problems())) == problems


def test_doctor_names_the_groups_that_a_service_lacks_on_the_spare(server, monkeypatch):
    monkeypatch.setattr(checks, "Host", lambda: server)
    group = group_with(server, "all")
    active, spare = group.nodes
    facts = {}
    for node, members in ((active, "postgres,openldap"), (spare, "")):
        server.write("etc/group", f"redis:x:7:_rspamd\nssl-cert:x:8:{members}\n")
        facts[node] = checks.collect_members((group,))
    findings = SimpleNamespace(spec=SimpleNamespace(groups={"mail": group}), program_facts=lambda node, _: facts[node])
    (result,) = checks._compare_members(findings, active)
    assert (result.subject, result.remedy.split()[-2:]) == (spare, ["ssl-cert", "openldap"])


def test_only_what_mail_asks_counts_as_its_accounts(server):
    def remedies():
        return [remedy.split()[-1] for _, remedy in LeftBehind(server, [], ["/srv/mail"]).account_problems()]

    listen(server, "mariadb", 3306, "/var/lib/mysql/ibdata1")
    server.write("etc/roundcube/debian-db.php", "$dbserver='localhost';\n$dbtype='mysql';\n")
    assert remedies() == ["openldap"]
    server.write("etc/dovecot/dovecot-sql.conf.ext", "driver = mysql\n")
    assert remedies() == ["openldap", "mariadb"]


def test_doctor_names_the_database_of_the_webmail_only_if_it_is_local(server):
    listen(server, "mariadb", 3306, "/var/lib/mysql/ibdata1")
    server.write("etc/roundcube/debian-db.php", "$dbserver='localhost';\n$dbtype='mysql';\n")
    assert left_behind(server, "all") == ["mariadb"]
    server.write("etc/roundcube/debian-db.php", "$dbserver='db.example.test';\n$dbtype='mysql';\n")
    assert Survey(server).webmail_database() == ""


@pytest.mark.parametrize(
    ("unit", "port", "is_excused"),
    [
        ("rspamd", 11332, True),
        ("rspamd", 8891, False),
        ("apache2", 11332, False),
        ("unknown", 8891, True),
        ("rspamd", 10040, False),
        ("rspamd", 12000, True),
    ],
)
def test_a_spare_still_tests_the_filters_that_do_not_move(server, monkeypatch, unit, port, is_excused):
    server.write("etc/rspamd/rspamd.conf.local", 'worker "rspamd_proxy" { bind_socket = "localhost:12000"; }')
    monkeypatch.setattr(causes, "Host", lambda: server)
    assert causes._may_provide(unit, Dependency("milter", "", str, f"inet:127.0.0.1:{port}")) == is_excused


@pytest.mark.parametrize(("option", "units"), [((), UNITS), (("none",), ())])
def test_a_script_moves_the_services_that_the_dialogue_proposes(server, monkeypatch, option, units):
    given = NOTHING | {
        "cluster": "mail",
        "nodes": ("n1=10.0.0.11", "n2=10.0.0.12"),
        "witness": "n3=10.0.0.13",
        "vips": ("10.0.0.100/24",),
        "device": DEVICE,
        "mount": MOUNT,
        "fstype": "ext4",
        "no_fencing": "a test",
        "services": option,
    }
    monkeypatch.setattr(server, "is_virtual", lambda: False)
    chosen = InitQuestions(App("/nowhere"), server, yes=True).ask(given).companions
    assert tuple(companion.unit for companion in chosen) == units


@pytest.fixture
def named_server(server, monkeypatch):
    """Every name leads to this server, and the mail certificate is for mail.example.org."""
    certificate, _ = make_pair(server.root, "mail", (*CURVE, "-addext", "subjectAltName=DNS:mail.example.org"))
    settings = {"doveconf": f"ssl_cert = <{certificate}\n", "postconf": "smtpd_tls_cert_file =\n"}
    others = server.run

    def run(words):
        program = Path(words[0]).name
        return Result(program, 0, settings[program].encode()) if program in settings else others(words)

    monkeypatch.setattr(server, "run", run)
    monkeypatch.setattr("socket.getaddrinfo", lambda *_: [(0, 0, 0, "", ("10.0.0.11", 0))])
    return server


def test_the_webmail_may_reach_mail_by_a_name_in_the_certificate(named_server):
    named_server.write("etc/roundcube/config.inc.php", "$config['imap_host'] = 'tls://mail.example.org:143';\n")
    chosen = companion_choice.select(named_server, MOUNT, ["roundcube"])
    (warning,) = companion_choice.require_movable(named_server, chosen, [MOUNT], ["10.0.0.100"])
    assert "mail.example.org" in warning


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("etc/roundcube/config.inc.php", "$config['imap_host'] = 'tls://n1.example.org:143';"),
        ("etc/apache2/sites-enabled/mail.conf", "<VirtualHost mail.example.org:443>"),
    ],
)
def test_the_machine_s_name_and_a_bound_name_are_still_refused(named_server, file, text):
    named_server.write(file, text)
    with pytest.raises(SetupError, match=r"example\.org"):
        choose(named_server, "roundcube")
