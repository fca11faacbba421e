"""Would Dovecot start with its configuration on this node? Its own check, and what its master would find missing."""

import grp
import pwd
import re
from collections.abc import Sequence
from pathlib import Path

from hamail.ocf import away
from hamail.ocf.commands import need, run
from hamail.ocf.doveconf import parse

PROGRAMS = {"sieve": "managesieve"}  # protocol -> program, where their names differ
FILES = frozenset({"ssl_server_cert_file", "ssl_server_key_file"})
UNREAD = re.compile(r"(?:open file |open\()(/.*?)(?:\) failed)?: No such file")
ACCOUNT = re.compile(r"[A-Za-z_][\w.-]*")  # not a number, which needs no account, and no variable


def refused(doveconf: str, config: str, libexec: str, seconds: float, unmounted: Sequence[str] = ()) -> str:
    """Dovecot's own complaint, or what is missing here; "" when it would start."""
    done = run([doveconf, "-c", config, "-n", "-x"], seconds)  # -x: also reads certificates and keys
    if done.code and (unread := UNREAD.search(done.complaint)) and away.below(unread[1], unmounted):
        done = run([doveconf, "-c", config, "-n"], seconds)
        if done.code and unread[1] in done.complaint:
            return ""  # it cannot be read at all without the storage
    if done.code:
        return done.complaint.splitlines()[-1] if done.complaint else "doveconf failed without a message"
    protocols = run([doveconf, "-c", config, "protocols"], seconds).answer
    return (
        _missing_program(protocols, libexec)
        or _missing_account(done.answer)
        or _missing_file(done.answer, unmounted)
        or _missing_driver(done.answer, libexec, seconds)
    )


def _missing_program(said: str, libexec: str) -> str:
    """The list of protocols is one line up to Dovecot 2.3, and a block with "name = yes" from 2.4 on."""
    for name in re.findall(r"\b(imap|pop3|lmtp|sieve|submission)\b(?! = no)", said):
        program = Path(libexec, PROGRAMS.get(name, name))
        if not program.exists():
            return f"protocols has {name}, but {program} is missing: install Dovecot's package for it"
    return ""


def _missing_file(said: str, unmounted: Sequence[str] = ()) -> str:
    """From Dovecot 2.4 on certificates are files that the service opens itself."""
    for blocks, name, path in parse(said).settings():
        in_full = {name, "_".join((*blocks[-1:], name))}
        if in_full & FILES and path.startswith("/") and away.missing(path, unmounted):
            return f"there is no {path} on this node, but it is configured as a certificate or key"
    return ""


def _missing_driver(said: str, libexec: str, seconds: float) -> str:
    """LDAP comes in a package of its own, where Dovecot was built with it as a plugin."""
    used = any(
        blocks and blocks[0].startswith(("passdb", "userdb")) and (name, value) == ("driver", "ldap")
        for blocks, name, value in parse(said).settings()
    )
    module = Path(libexec, "modules/auth/libauthdb_ldap.so")
    if not used or module.exists() or not module.parent.is_dir():
        return ""
    plugin = "ldap(plugin)" in run([need("dovecot"), "--build-options"], seconds).answer
    return f"users are looked up by LDAP, but {module} is missing: install dovecot-ldap" if plugin else ""


def _missing_account(said: str) -> str:
    """Of services and their sockets; what else has a user means one of a database, or of mailboxes."""
    for blocks, name, account in parse(said).settings():
        if "service" not in blocks or not ACCOUNT.fullmatch(account):
            continue
        try:
            if name == "user":
                pwd.getpwnam(account)
            elif name == "group":
                grp.getgrnam(account)
        except KeyError:
            who = f"as user {account}, who" if name == "user" else f"with group {account}, which"
            return f"a service is set to run {who} does not exist on this node"
    return ""
