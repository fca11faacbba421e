"""Lists the packages and extra settings that another server needs in order to serve the same mail.

They come on top of the files that the configurations of Postfix and Dovecot name.
"""

import re

from hamail.services.base import companion_table
from hamail.services.docker import engine
from hamail.system.packages.dpkg import installed_packages

# Matches the names of the Debian packages that matter for mail, such as "dovecot-imapd" or "postgresql-15".
PACKAGES = re.compile(
    r"postfix.*|dovecot-.*|mariadb-server|postgresql-\d+|drbd-utils|fence-agents.*|resource-agents.*|opendkim|opendmarc"
    r"|rspamd|amavisd-new|postgrey|postsrsd|spamassassin|spamd|clamav-(daemon|milter)|sasl2-bin|procmail|maildrop|certbot"
)
# Matches further packages that a node needs, but a far server does not.
_FOR_NODES = re.compile(rf"{companion_table.PACKAGES.pattern}|clamav-freshclam|python3-certbot-.*")
MORE_SETTINGS = ("/etc/mailname", "/etc/pam.d/dovecot")
COMPILED_TABLES = (".db", ".lmdb", ".cdb")  # The file endings of Postfix's compiled lookup tables.


def server_packages(*, with_docker: bool = False) -> list[str]:
    """Return the packages that a node needs in order to take this one's place."""
    patterns = (PACKAGES, _FOR_NODES, engine.PACKAGES) if with_docker else (PACKAGES, _FOR_NODES)
    return sorted(name for name in installed_packages() if any(pattern.fullmatch(name) for pattern in patterns))
