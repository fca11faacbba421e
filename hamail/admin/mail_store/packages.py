"""What another server needs to serve the same mail, besides the files that Postfix and Dovecot name."""

import re

from hamail.services.companions import table
from hamail.system import programs

PACKAGES = re.compile(
    r"postfix.*|dovecot-.*|mariadb-server|postgresql-\d+|drbd-utils|fence-agents.*|resource-agents.*|opendkim|opendmarc"
    r"|rspamd|amavisd-new|postgrey|postsrsd|spamassassin|spamd|clamav-(daemon|milter)|sasl2-bin|procmail|maildrop|certbot"
)
# A far server does without these.
_FOR_NODES = re.compile(rf"{table.PACKAGES.pattern}|clamav-freshclam|python3-certbot-.*")
MORE_SETTINGS = ("/etc/mailname", "/etc/pam.d/dovecot")
COMPILED_TABLES = (".db", ".lmdb", ".cdb")
# Without the second variable, needrestart could restart the mail services after the installation.
APT_ENVIRONMENT = {**programs.CLEAN_ENVIRONMENT, "DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1"}
APT_INSTALL = ("apt-get", "install", "-qy", "--no-install-recommends", "-oDPkg::Lock::Timeout=60")


def server_packages() -> list[str]:
    """Return the packages that a node needs in order to take this one's place."""
    return sorted(name for name in installed_packages() if PACKAGES.fullmatch(name) or _FOR_NODES.fullmatch(name))


def installed_packages() -> set[str]:
    if not programs.is_installed("dpkg-query"):
        return set()
    listing = programs.run(["dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package}\n"], 60).check()
    return set(re.findall(r"(?m)^installed (.*)", listing.stdout))
