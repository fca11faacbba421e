"""Builds the command lines of doveadm and doveconf, and runs doveadm outside the agent's timed checks.

This module lies beside the package `dovecot` and not in it, because Postfix's agent needs it too, and that package
imports the package `postfix`. In all functions, `config` is the path of a configuration file.
"""

import re
from collections.abc import Iterable, Mapping, Sequence

from hamail.services.docker import inside
from hamail.system import processes, programs

SERVER = "dovecot"
DOVEADM = "doveadm"
DOVECONF = "doveconf"  # Dovecot counts as installed if this program is.
CONFIG_NAME = "dovecot.conf"
STOCK_CONFIG = f"/etc/dovecot/{CONFIG_NAME}"
STOCK_LIBEXEC = "/usr/lib/dovecot"
SHOW_STOCK_SETTINGS = (DOVECONF, "-n")
LIST_USERS = ("user", "*")


def installation() -> inside.Installation:
    """Return where Dovecot is. For a stack, this and the functions that build commands raise ProgramError."""
    return inside.installation_of(SERVER)


def config_in_use() -> str:
    """Return the configuration file of a stack's running Dovecot."""
    server = installation().server
    option = re.search(r" -c ?(/\S+)", " ".join(processes.command_line(server))) if server else None
    return option[1] if option else STOCK_CONFIG


def doveadm(config: str, *words: str) -> list[str]:
    return installation().command(DOVEADM, "-c", config, *words)


def doveconf(*words: str) -> list[str]:
    return installation().command(DOVECONF, *words)


def quick_doveadm(config: str) -> list[str]:
    """Return the start of a doveadm command, without -c for the usual configuration file.

    doveadm then takes the settings from the running Dovecot, which is faster than parsing the file.
    """
    return installation().command(DOVEADM) if config == STOCK_CONFIG else doveadm(config)


def is_quick_doveadm(words: Sequence[str]) -> bool:
    return words[0] == DOVEADM and words[1] != "-c"


def reload(config: str) -> list[str]:
    return doveadm(config, "reload")


def as_options(settings: Iterable[str]) -> list[str]:
    """Return the options that override the configuration with these settings, each of which is KEY=VALUE."""
    return [word for setting in settings for word in ("-o", setting)]


def run(
    words: Sequence[str],
    limit_s: float | None,
    *,
    environment: Mapping[str, str] | None = None,
    holds_locks: bool = False,
    pass_fds: Sequence[int] = (),
    stdin: bytes = b"",
) -> programs.Result:
    """Run a command in a clean environment plus `environment`, and in a folder that every user may enter."""
    variables = {**programs.CLEAN_ENVIRONMENT, **(environment or {})}
    return programs.run(words, limit_s, stdin=stdin, env=variables, cwd="/", holds_locks=holds_locks, pass_fds=pass_fds)


def table_rows(table: str) -> list[str]:
    """Return the lines that `doveadm -f tab` has printed below its heading."""
    return table.split("\n")[1:-1]


def first_error(log: str, code: int) -> str:
    """Return the first error message in doveadm's output, or else a sentence with its exit code."""
    match = re.search(r"(?:Error|Fatal|Panic): (.*)", log)
    return match[1][:400] if match else f"doveadm ended with {code}"
