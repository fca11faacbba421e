"""Finds outages from the logins of real users. Wrong passwords never count, because strangers guess all the time."""

import json
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from hamail.ocf.codes import Outage
from hamail.ocf.saved_state import read_note, write_note
from hamail.ocf.trouble import Trouble
from hamail.services.base.mail_agent_helpers import ProgramRunner, is_local_host
from hamail.services.dovecot.diagnose import PROBE_TIMEOUT_S, RunningDovecot
from hamail.services.dovecot.error_log import LoggedError
from hamail.services.dovecot.settings import ConfigBlock, tcp_listeners

KEYS = ("disable_plaintext_auth", "auth_allow_cleartext", "auth_mechanisms", "login_trusted_networks")
CLEARTEXT = {"plain", "login", "oauthbearer", "xoauth2"}
USERS_MIN = 3
WINDOW_S = 300
# The share of logins that may be under way, so that they have a process but no log line yet.
UNDER_WAY = 0.1


class Refusal(NamedTuple):
    at_s: float
    user: str
    message: str


def check_sessions_start(base: str, note: str, errors: Sequence[LoggedError]) -> None:
    """Raise Trouble if the post-login script has refused several users, and has let nobody in since then.

    Each login with the right password starts an imap process. So nobody got in if there are as many refusals as new
    processes. Users who were refused while others got in do not count, because a script may block them on purpose.
    It is only a warning while there are as many sessions as refused users, because such a server may just be quiet.
    """
    saved = json.loads(read_note(note) or "{}")
    log = _refusals(errors)
    refused = set(saved.get("refused", ()))
    blocked = set(saved.get("blocked", ()))
    now_s = int(time.time())
    if not log or log[-1].at_s < now_s - WINDOW_S:
        write_note(note, json.dumps({"blocked": list(blocked)}))
        return
    status = ProgramRunner(PROBE_TIMEOUT_S)("doveadm", "-c", f"{base}/config", "service", "status", "imap")
    total = _number_in(status, "process_total")
    sessions = _number_in(status, "process_count")
    last_check_s = saved.get("at_s", now_s + 1)
    since_last_check = [refusal.user for refusal in log if refusal.at_s >= last_check_s]
    # The log has only whole seconds, so the lines that were already counted are skipped.
    already_counted = saved.get("counted", 0)
    newly_refused = since_last_check[already_counted:]
    new_processes = total - saved.get("total", total)
    if abs(new_processes - len(newly_refused)) <= UNDER_WAY * len(newly_refused):
        refused |= set(newly_refused) - blocked
    else:  # Somebody has got in.
        if len(refused) < USERS_MIN:
            blocked |= refused | set(newly_refused)
        refused = set()
    counted = sum(1 for refusal in log if refusal.at_s >= now_s)
    saved = {"at_s": now_s, "counted": counted, "total": total, "refused": list(refused), "blocked": list(blocked)}
    write_note(note, json.dumps(saved))
    if len(refused) >= USERS_MIN:
        text = f"has refused {len(refused)} users with the right password, and has let nobody in: {log[-1].message}"
        outage = Outage.LOGIN if len(refused) > sessions else None
        raise Trouble.in_server("Dovecot", "temporary-failure", text, outage)


def _number_in(status: str, key: str) -> int:
    found = re.search(rf"{key}: (\d+)", status)
    return int(found[1]) if found else 0


def _refusals(errors: Sequence[LoggedError]) -> list[Refusal]:
    pattern = re.compile(r"(?:.*?: )?(?P<message>Post-login script denied access to user (?P<user>\S+))")
    refusals = []
    for error in errors:
        found = pattern.match(error.message)
        if found and error.program == "imap":
            refusals.append(Refusal(error.at_s, found["user"], found["message"]))
    return refusals


def why_closed_to_remote_clients(config: ConfigBlock) -> str:
    """Return the settings that leave clients on other machines no way to log in, or ""."""
    rules = {"disable_plaintext_auth": "yes", "auth_allow_cleartext": "no"}
    rule = next((f"{key} = {value}" for key, value in rules.items() if config.get(key) == value), "")
    has_proxy_port = any(listener.proxy for listener in tcp_listeners(config, "imap"))
    proxied = config.list_value("login_trusted_networks") or has_proxy_port
    cleartext = {name.lower() for name in config.list_value("auth_mechanisms")} <= CLEARTEXT
    return f"ssl = no and {rule}" if rule and config.get("ssl") == "no" and cleartext and not proxied else ""


def check_remote_clients(running: RunningDovecot, config: str, note: str, closed: str) -> None:
    """Raise Trouble if the settings `closed` shut out clients on other machines, and such clients have logged in.

    Without such clients the settings are fine, for example on a server that only serves its own webmail.
    """
    had_remote_clients = bool(read_note(note))
    if had_remote_clients:
        worth_asking = bool(closed)
    else:
        worth_asking = any(Path(process.exe()).name in {"imap", "pop3"} for process in running.processes)
    if not worth_asking:
        return
    addresses = _client_addresses(config)
    if not all(map(is_local_host, addresses)):
        write_note(note)
    elif had_remote_clients:
        text = f"clients on other machines cannot log in any more, because of {closed}"
        # Local sessions may come from a new proxy on this node, through which all users get in.
        raise Trouble.in_server("Dovecot", "configuration", text, None if addresses else Outage.LOGIN)


def _client_addresses(config: str) -> set[str]:
    """Return the addresses of the present sessions. They are in the fourth column of `doveadm who`."""
    table = ProgramRunner(PROBE_TIMEOUT_S)("doveadm", "-c", config, "who", "-1")
    rows = [line.split() for line in table.splitlines()[1:]]
    return {row[3] for row in rows if len(row) > 3 and re.fullmatch(r"[\da-f.:]{3,}", row[3])}
