"""Builds the command lines of ssh. Each has "--" before the address, so that it cannot be read as an option."""

import sys
from collections.abc import Sequence
from pathlib import Path

from hamail.entry_points import LAUNCHER
from hamail.system.text.shell import shell_words

# The options for a login with hamail's key. The rest of root's own SSH configuration still applies, so it can set a
# port or a jump host.
KEY_OPTIONS = (
    "BatchMode=yes",
    "IdentitiesOnly=yes",
    "IdentityAgent=none",
    "ControlPath=none",
    "ClearAllForwardings=yes",
    "ForwardX11=no",
    "StrictHostKeyChecking=yes",
    "GlobalKnownHostsFile=none",
    "UpdateHostKeys=no",
    "ConnectTimeout=10",
    "ServerAliveInterval=5",
    "LogLevel=ERROR",
)


def lacks_hamail(error_line: str) -> bool:
    """True if this error of a server's shell shows that hamail is missing there, or is too old to have the launcher."""
    return f"{LAUNCHER}: " in error_line


def with_key(address: str, *, key: Path, known_hosts: Path, host_alias: str, options: Sequence[str] = ()) -> list[str]:
    """Return the ssh command that logs in as root with hamail's key.

    It accepts only the host key that `known_hosts` has for `host_alias`.

    The caller appends the words for the forced command. `options` override the usual ones.
    """
    all_options = [*options, f'UserKnownHostsFile="{known_hosts}"', f"HostKeyAlias={host_alias}", *KEY_OPTIONS]
    flags = [f"-o{option}" for option in all_options]
    return ["/usr/bin/ssh", "-Ta", "-i", str(key), "-l", "root", *flags, "--", address]


def with_own_login(address: str, remote_command: Sequence[str], options: Sequence[str] = ()) -> list[str]:
    """Return the ssh command that runs `remote_command` as root, with the administrator's own keys or password.

    The SSH agent is not forwarded.
    """
    options = [*options, "-oConnectTimeout=10", "-oServerAliveInterval=15"]
    if not sys.stdin.isatty():
        options.append("-oBatchMode=yes")
    return ["ssh", "-Ta", "-l", "root", *options, "--", address, shell_words(*remote_command)]


def for_sftp(login: str, *, port: str = "", key: str = "", known_hosts: str = "", log: str) -> list[str]:
    """Return the ssh command that connects to the SFTP server of `login`, which is USER@HOST.

    If the files `key` and `known_hosts` are not given, root's are used.

    The errors of ssh are written to the file `log`.
    """
    words = ["ssh", "-oBatchMode=yes", "-oConnectTimeout=30", "-oServerAliveInterval=30", "-E", log]
    if port:
        words += ["-p", port]
    if key:
        words += ["-F/dev/null", "-oIdentitiesOnly=yes", "-i", key]
    if known_hosts:
        words += ["-oStrictHostKeyChecking=yes", "-oUpdateHostKeys=no", f"-oUserKnownHostsFile={known_hosts}"]
    return [*words, "-s", "--", login, "sftp"]
