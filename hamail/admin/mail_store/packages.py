"""What another server needs to serve the same mail, besides the files that Postfix and Dovecot name."""

import re

from hamail.system import programs

PACKAGES = re.compile(
    r"postfix.*|dovecot-.*|mariadb-server|postgresql-\d+|drbd-utils|fence-agents.*|resource-agents.*|opendkim|opendmarc"
    r"|rspamd|amavisd-new|postgrey|postsrsd|spamassassin|spamd|clamav-(daemon|milter)|sasl2-bin|procmail|maildrop|certbot"
)
MORE_SETTINGS = ("/etc/mailname", "/etc/pam.d/dovecot")


def installed_packages() -> set[str]:
    if not programs.is_installed("dpkg-query"):
        return set()
    listing = programs.run(["dpkg-query", "--show", "--showformat=${db:Status-Status} ${Package}\n"], 60).check()
    return set(re.findall(r"(?m)^installed (.*)", listing.stdout))
