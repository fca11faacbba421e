"""The one table of the services that usually accompany Postfix and Dovecot, with their units and folders.

`hamail:systemd` runs them all. The table is plain data, so that agents can load it.
"""

import re
from fnmatch import fnmatchcase
from typing import NamedTuple


class Kind(NamedTuple):
    """A kind of companion service, such as a spam filter or a directory. Its units and paths may contain `*`."""

    name: str
    title: str
    units: tuple[str, ...]
    user: str = ""  # The system user that it runs as, whose group has the same name.
    data: str = "its data"  # What would stay behind, in the administrator's words.
    # The usual folders of its data. Settings that the service rewrites itself count as data.
    folders: tuple[str, ...] = ()
    settings: tuple[str, ...] = ()  # `hamailctl sync` copies these files and folders to the other server.
    # Further files with its settings. The next three fields are regular expressions, which are applied to the lines of
    # these files and of those in `settings`.
    own_settings: tuple[str, ...] = ()
    names_folder: str = ""  # Captures a further folder with data, as in "dir /var/lib/redis".
    replicates: str = ""  # Matches if the service has a replication of its own.
    names_address: str = ""  # Matches a line, also in its clients' settings, that says where the service listens.
    # If the service may have nothing to do with mail, it counts only if the settings of a mail service match this.
    sign_of_use: str = ""
    # The mail servers that start after the service and need it. Only a needed service's failure can move the group.
    needed_by: tuple[str, ...] = ()
    precedes: tuple[str, ...] = ()  # The mail servers that start after the service, but can run without it.
    after: tuple[str, ...] = ()  # The names of the kinds that start before this one.
    # A regular expression for the files in its folders that each machine makes for itself.
    caches: str = ""
    # The folders of its keys, which sync copies. If its folders hold only keys and caches, the service can run on all
    # servers and need not move.
    keys: tuple[str, ...] = ()
    listens_late: bool = False  # systemd reports it as started before it listens.
    # At a stop, it is killed after this time. This is for a service that waits for clients but has nothing to save.
    lingers_s: float | None = None
    is_known: bool = True  # False for a row that `kind_of` has made up for a unit that is not in the table.

    @property
    def starts_before(self) -> tuple[str, ...]:
        """Return the mail servers that start after this service. For an unknown service, that is both of them."""
        return self.needed_by + self.precedes if self.is_known else ("postfix", "dovecot")


def _key_value_store(name: str, title: str) -> Kind:
    """Return the table's row for Redis or Valkey, which differ only in their names."""
    return Kind(
        name=name,
        title=title,
        units=(f"{name}-server", f"{name}-server@*"),
        user=name,
        data="what the spam filter has learnt",
        folders=(f"/var/lib/{name}", f"/etc/{name}"),
        own_settings=(f"/etc/{name}/*.conf",),
        names_folder=r"^dir\s+\"?(/[^\s\"]+)",
        replicates=r"^(replicaof|slaveof|cluster-enabled\s+yes)",
        names_address=r"^\s*(bind\s|(read_|write_)?servers\s*=)",
        sign_of_use=r"(?i)redis|valkey|^\s*(read_|write_)?servers\s*=",
        precedes=("postfix",),
    )


OPENLDAP = Kind(
    name="openldap",
    title="OpenLDAP",
    units=("slapd",),
    user="openldap",
    data="accounts and passwords",
    folders=("/var/lib/ldap", "/etc/ldap/slapd.d"),
    settings=("/etc/default/slapd", "/etc/ldap/*.conf", "/etc/ldap/schema/*.schema", "/etc/ldap/sasl2"),
    own_settings=("/etc/ldap/slapd.d/*.ldif", "/etc/ldap/slapd.d/cn=config/olcDatabase*.ldif"),
    names_folder=r"^(?:olcDbDirectory:|directory)\s+\"?(/[^\s\"]+)",
    replicates=r"(?i)^(olc)?syncrepl\b",
    names_address=r"^\s*(server_host|(ldap_)?(uris|hosts)|ldap_servers|SLAPD_SERVICES)\s*[=:]",
    sign_of_use=r"\bldap",
    needed_by=("postfix", "dovecot"),
)
REDIS = _key_value_store("redis", "Redis")
VALKEY = _key_value_store("valkey", "Valkey")
RSPAMD = Kind(
    name="rspamd",
    title="rspamd",
    units=("rspamd",),
    user="_rspamd",
    data="statistics, maps and keys",
    folders=("/var/lib/rspamd",),
    settings=("/etc/rspamd/*local*", "/etc/rspamd/*override*"),
    names_address=r"^\s*(bind_socket|\w*smtpd_milters)\s*=",
    needed_by=("postfix",),
    after=("redis", "valkey"),
    # Its compiled patterns and downloaded maps are named after a hash. Each release has other endings for drafts.
    caches=r"/var/lib/rspamd/([0-9a-f]{32}|hsm[cp]-|rspamd\.(rrd|history|sock)|stats\.ucl|symbols\.cache)[^/]*",
    keys=("/var/lib/rspamd/dkim", "/var/lib/rspamd/arc"),
    listens_late=True,
    lingers_s=1.0,
)
# Captures the folder in a SpamAssassin setting such as "bayes_path /var/lib/spamassassin/bayes".
_BAYES_PATH = r"^\s*(?:bayes|auto_(?:white|welcome)list)_path\s+(/\S+)/"
SPAMASSASSIN = Kind(
    name="spamassassin",
    title="SpamAssassin",
    units=("spamd", "spamassassin"),
    user="debian-spamd",
    data="what it has learnt",
    folders=("/var/lib/spamassassin", "/var/lib/spamass-milter/.spamassassin", "/home/spamd"),
    settings=("/etc/spamassassin", "/etc/default/spamd", "/etc/default/spamassassin"),
    names_folder=_BAYES_PATH,
    needed_by=("postfix",),
    after=("redis", "valkey"),
    listens_late=True,
)
AMAVIS = Kind(
    name="amavis",
    title="amavis",
    units=("amavis",),
    user="amavis",
    data="its quarantine, and what its SpamAssassin has learnt",
    folders=("/var/lib/amavis/.spamassassin", "/var/lib/amavis/virusmails"),
    settings=("/etc/amavis/conf.d", "/etc/spamassassin"),
    sign_of_use=r"amavis|:1002[46]\b|(content|proxy)_filter\s*=\s*\S",
    names_folder=_BAYES_PATH,
    needed_by=("postfix",),
    after=("redis", "valkey", "openldap"),
    listens_late=True,
)
POSTGREY = Kind(
    name="postgrey",
    title="postgrey",
    units=("postgrey",),
    user="postgrey",
    data="the senders that it knows",
    folders=("/var/lib/postgrey",),
    settings=("/etc/default/postgrey", "/etc/postgrey/*.local"),
    names_folder=r"--dbdir[= ](/[^\s\"']+)",
    names_address=r"--inet",
    needed_by=("postfix",),
    listens_late=True,
)
WEB_SERVER_SETTINGS = (
    *("/etc/apache2/*.conf", "/etc/apache2/envvars", "/etc/apache2/*-enabled"),
    *("/etc/nginx", "/etc/lighttpd", "/etc/letsencrypt/options-ssl-*"),
)
ROUNDCUBE = Kind(
    name="roundcube",
    title="Roundcube",
    units=("php*-fpm", "apache2", "nginx", "lighttpd"),
    user="www-data",
    data="address books and preferences",
    folders=("/var/lib/dbconfig-common/sqlite3/roundcube", "/var/lib/roundcube/temp"),
    settings=(
        "/etc/roundcube",
        *WEB_SERVER_SETTINGS,
        *("/etc/php/*/*/php.ini", "/etc/php/*/fpm/pool.d"),
    ),
    names_folder=r"(?:\$basepath\s*=\s*'|enigma_pgp_homedir'\]\s*=\s*['\"]|^\s*\$config.*sqlite:///)(/[^\s'\"?$]+)",
    names_address=r"(?i)^\s*(listen\s+[\d\[]|<VirtualHost\s|\$config\['(imap|smtp|default)_(host|server))",
    lingers_s=1.0,
)

# Each kind stands after those that it needs.
KINDS = (OPENLDAP, REDIS, VALKEY, RSPAMD, SPAMASSASSIN, AMAVIS, POSTGREY, ROUNDCUBE)
BY_NAME = {kind.name: kind for kind in KINDS}
SETTINGS = frozenset(path for kind in KINDS for path in kind.settings)
# The Debian packages that another mail server needs for these services, and the users that own their files.
PACKAGES = re.compile(
    r"slapd(-contrib)?|ldap-utils|(redis|valkey)-server|rspamd|spamassassin|spam[cd]|spamass-milter|amavisd-new|postgrey"
    r"|roundcube.*|apache2|libapache2-mod-.*|nginx(-\w+)?|libnginx-mod-.*|lighttpd.*|php[\d.]*-.*"
)
ACCOUNTS = ("openldap", "redis", "valkey", "_rspamd", "debian-spamd", "spamass-milter", "amavis", "postgrey")


FOLDER_UNIT = "moved-folder"  # This template mounts folders before mail starts, in place of a service.


def kind_of(unit: str) -> Kind:
    """Return the table's row for a unit. Any other unit gets a row with the usual places of settings."""
    name = unit.removesuffix(".service")
    for kind in KINDS:
        if any(fnmatchcase(name, pattern) for pattern in kind.units):
            return kind
    program = name.partition("@")[0]
    if program == FOLDER_UNIT:
        return Kind(name=name, title=name, units=(name,), needed_by=("postfix", "dovecot"))
    stores = (OPENLDAP.name, REDIS.name, VALKEY.name)
    settings = (f"/etc/{program}", f"/etc/{program}.conf", f"/etc/default/{program}")
    return Kind(name=name, title=name, units=(name,), settings=settings, after=stores, is_known=False)
