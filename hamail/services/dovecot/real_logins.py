"""Finds outages from the logins of real users. Wrong passwords never count, because strangers guess all the time."""

import json
import re
import time
from collections.abc import Sequence
from pathlib import Path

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
    if not log or log[-1][0] < now_s - WINDOW_S:
        write_note(note, json.dumps({"blocked": [*blocked]}))
        return
    status = ProgramRunner(PROBE_TIMEOUT_S)("doveadm", "-c", f"{base}/config", "service", "status", "imap")
    total, sessions = (int("".join(re.findall(rf"process_{key}: (\d+)", status)) or 0) for key in ("total", "count"))
    # The log has only whole seconds, so the lines that were already counted are skipped.
    new = [user for at_s, user, _ in log if at_s >= saved.get("at_s", now_s + 1)][saved.get("counted", 0) :]
    if abs(total - saved.get("total", total) - len(new)) <= UNDER_WAY * len(new):
        refused |= set(new) - blocked
    else:
        refused, blocked = set(), blocked | (refused | set(new) if len(refused) < USERS_MIN else set())
    saved = {"at_s": now_s, "counted": sum(at_s >= now_s for at_s, _, _ in log), "total": total}
    write_note(note, json.dumps(saved | {"refused": [*refused], "blocked": [*blocked]}))
    if len(refused) >= USERS_MIN:
        text = f"has refused {len(refused)} users with the right password, and has let nobody in"
        raise Trouble.in_server(
            "Dovecot", "temporary-failure", f"{text}: {log[-1][2]}", Outage.LOGIN if len(refused) > sessions else None
        )


def _refusals(errors: Sequence[LoggedError]) -> list[tuple[float, str, str]]:
    """Return the time, user and text of each refusal."""
    refusal = re.compile(r"(?:.*?: )?(Post-login script denied access to user (\S+))")
    found = ((one.at_s, refusal.match(one.message)) for one in errors if one.program == "imap")
    return [(at_s, match[2], match[1]) for at_s, match in found if match]


def why_closed_to_remote_clients(config: ConfigBlock) -> str:
    """Return the settings that leave clients on other machines no way to log in, or ""."""
    rules = {"disable_plaintext_auth": "yes", "auth_allow_cleartext": "no"}
    rule = next((f"{key} = {value}" for key, value in rules.items() if config.get(key) == value), "")
    proxied = config.list_value("login_trusted_networks") or any(one.proxy for one in tcp_listeners(config, "imap"))
    cleartext = {name.lower() for name in config.list_value("auth_mechanisms")} <= CLEARTEXT
    return f"ssl = no and {rule}" if rule and config.get("ssl") == "no" and cleartext and not proxied else ""


def check_remote_clients(running: RunningDovecot, config: str, note: str, closed: str) -> None:
    """Raise Trouble if the settings `closed` shut out clients on other machines, and such clients have logged in.

    Without such clients the settings are fine, for example on a server that only serves its own webmail.
    """
    seen = read_note(note)
    if (closed and seen) or (not seen and any(Path(one.exe()).name in {"imap", "pop3"} for one in running.processes)):
        sessions = ProgramRunner(PROBE_TIMEOUT_S)("doveadm", "-c", config, "who", "-1").splitlines()[1:]
        addresses = {word for line in sessions for word in line.split()[3:4] if re.fullmatch(r"[\da-f.:]{3,}", word)}
        if not all(map(is_local_host, addresses)):
            write_note(note)
        elif closed and seen:
            text = f"clients on other machines cannot log in any more, because of {closed}"
            # Local sessions may come from a new proxy on this node, through which all users get in.
            raise Trouble.in_server("Dovecot", "configuration", text, None if addresses else Outage.LOGIN)
