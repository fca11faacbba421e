"""Postfix's command lines and unit names, for code outside this package.

In each function, `folder` is the configuration folder of a Postfix instance.
"""

import re
from collections.abc import Sequence

from hamail.services.docker import inside
from hamail.system import processes

SERVER = "master"  # The name of the process that runs all others.
STOCK_CONFIG = "/etc/postfix"
POSTCONF = "postconf"  # Postfix counts as installed if this program is.
UNIT = "postfix.service"
MAIN_INSTANCE_UNIT = "postfix@-.service"  # This is Debian 12's. On Debian 13 it cannot be started.
INSTANCE_UNIT_PREFIX = "postfix@"
INSTANCE_UNITS = f"{INSTANCE_UNIT_PREFIX}*.service"
TEMPLATE_UNIT = f"{INSTANCE_UNIT_PREFIX}.service"
CHROOT_SCRIPT = "/usr/lib/postfix/configure-instance.sh"  # The unit of Debian 12 runs this before a start.
SNI_SETTING = "tls_server_sni_maps"
SHOW_DOMAIN = (POSTCONF, "-xh", "mydomain")
DELIVERED_FROM = ("incoming", "active", "deferred")  # The folders of a queue whose mail Postfix tries to deliver.


def installation() -> inside.Installation:
    """Return where Postfix is. For a stack, this and the functions that build commands raise ProgramError."""
    return inside.installation_of(SERVER)


def config_in_use() -> str:
    """Return the configuration folder of a stack's running Postfix."""
    server = installation().server
    option = re.search(r" -c ?(/\S+)", " ".join(processes.command_line(server))) if server else None
    inherited = processes.environment_variable(server, "MAIL_CONFIG") if server else ""
    return option[1] if option else inherited or STOCK_CONFIG


def command(program: str, *words: str) -> list[str]:
    return installation().command(program, *words)


def check(folder: str) -> list[str]:
    """Return the command that creates the queue's folders, and renames queue files to match their inodes."""
    return command("postfix", "-c", folder, "check")


def reload(folder: str) -> list[str]:
    return command("postfix", "-c", folder, "reload")


def flush_queue(folder: str) -> list[str]:
    return command("postqueue", "-c", folder, "-f")


def delete_all_queued_mail(folder: str) -> list[str]:
    return command("postsuper", "-c", folder, "-d", "ALL")


def _for_each_mail(folder: str, option: str, ids: Sequence[str], queues: Sequence[str]) -> list[str]:
    return command("postsuper", "-c", folder, *(word for queue_id in ids for word in (option, queue_id)), *queues)


def hold_mails(folder: str, ids: Sequence[str]) -> list[str]:
    return _for_each_mail(folder, "-h", ids, DELIVERED_FROM)


def release_mails(folder: str, ids: Sequence[str]) -> list[str]:
    return _for_each_mail(folder, "-H", ids, ["hold"])


def delete_held_mails(folder: str, ids: Sequence[str]) -> list[str]:
    return _for_each_mail(folder, "-d", ids, ["hold"])


def repair_hold_queue(folder: str) -> list[str]:
    return command("postsuper", "-c", folder, "-s", "hold")


def compile_table(folder: str, setting: str, table: str) -> list[str]:
    """Return the command that compiles a lookup table of `setting`, such as hash:/etc/aliases."""
    if setting.startswith("alias_"):
        return command("postalias", "-c", folder, table)
    if setting == SNI_SETTING:
        return command("postmap", "-F", "-c", folder, table)
    return command("postmap", "-c", folder, table)
