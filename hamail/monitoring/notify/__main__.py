"""hamail-notify@.service sends one notification. It makes a single attempt and prints the result.

The request comes from hamaild on standard input. The service reads the channel's secret files as root, and does
everything else as the user hamail-notify. hamaild is not trusted, so the files that the request names are checked again
here.
"""

import os
import pwd
import signal
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec

from hamail.core.model import cluster_spec as c
from hamail.core.model.notifications import CONFIRM_LIMIT_S, SEND_LIMIT_S, SendOrder, SendResult
from hamail.monitoring.notify.send import SendError, plain_auth_string, run_command, send_mail, without_secrets
from hamail.system.memory_footprint import forbid_core_dumps
from hamail.system.trusted_files import Untrusted, read_secret

USER = "hamail-notify"
REQUEST_BYTES_MAX = 1 << 20
SLOW_S = 10  # If the receiver takes longer to confirm a message, hamaild goes on with the next one meanwhile.


def drop_privileges() -> None:
    try:
        user = pwd.getpwnam(USER)
    except KeyError:
        raise SendError(f"there is no user {USER}; run: systemd-sysusers hamail.conf") from None
    os.setgroups([])
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)


def read_secrets(channel: c.Channel) -> dict[str, str]:
    """Return the channel's secrets by setting name, such as "url_file". This needs root. Raises SendError."""
    secrets = {}
    for key, file in c.secret_files(channel).items():
        if why := c.secret_file_problem(file):
            raise SendError(f"{key} {why}")
        try:
            secrets[key] = read_secret(Path(file))
        except Untrusted as error:
            need = "Every node needs this file, the witness too (owner root, mode 0600)"
            raise SendError(f"{error}. {need}") from None
        if not secrets[key].strip():
            raise SendError(f"{file} is empty")
        if key in ("password_file", "token_file") and secrets[key].lstrip().startswith(("http://", "https://")):
            raise SendError(f"{file} contains a URL, which is not sent as a password or token")
    return secrets


def send_or_check(
    order: SendOrder, secrets: dict[str, str], on_handover: Callable[[], None] = lambda: None
) -> SendResult:
    """Send the request's notification. If the request has no notification, only test the channel as far as possible.

    `on_handover` is called once the receiver has the whole message, and only its confirmation is missing.
    """
    channel = order.channel
    notification = order.notification
    secrets_to_hide = list(secrets.values())
    refused = ""
    try:
        if isinstance(channel, c.MailChannel):
            password = secrets.get("password_file", "")
            secrets_to_hide.append(plain_auth_string(channel, password))
            refused = send_mail(channel, notification, password, on_handover)
        elif isinstance(channel, c.WebhookChannel):
            # Import the webhook code only here, so that sending by mail or command starts faster.
            from hamail.monitoring.notify import webhook

            webhook.send(channel, notification, secrets["url_file"], secrets.get("token_file", ""), on_handover)
        else:
            run_command(channel, notification, secrets.get("secret_file", ""))
    except SendError as failure:
        return SendResult(
            error=without_secrets(str(failure), secrets_to_hide), obstacle=failure.obstacle, **failure.details
        )
    except Exception as error:  # noqa: BLE001 - The exception's message, and so a traceback, may contain a secret.
        return SendResult(error=f"unexpected {type(error).__name__} in hamail-notify")
    return SendResult(sent=True, error=without_secrets(refused, secrets_to_hide))


def _raise_timeout(*_: object) -> None:
    raise SendError(f"it did not finish within {SEND_LIMIT_S} s")


def _print(result: SendResult) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(result) + b"\n")
    sys.stdout.buffer.flush()


def _report_pending(*_: object) -> None:
    """Print that the confirmation is still pending, and allow CONFIRM_LIMIT_S more for it."""
    signal.signal(signal.SIGALRM, _raise_timeout)
    signal.alarm(CONFIRM_LIMIT_S)
    _print(SendResult(error="the receiver has the message, but has not confirmed it yet", pending=True))


def _start_waiting_for_confirmation() -> None:
    """Once the message is handed over, set the alarm to report it as pending after at most SLOW_S."""
    signal.signal(signal.SIGALRM, _report_pending)
    left_s = signal.alarm(0) or 1  # This cancels the running alarm, and returns the seconds that it had left.
    signal.alarm(min(SLOW_S, left_s))


def main() -> None:
    forbid_core_dumps()
    signal.signal(signal.SIGALRM, _raise_timeout)
    signal.alarm(SEND_LIMIT_S)
    try:
        order = msgspec.json.decode(sys.stdin.buffer.readline(REQUEST_BYTES_MAX), type=SendOrder)
        secrets = read_secrets(order.channel)
        drop_privileges()
        result = send_or_check(
            order, secrets, _start_waiting_for_confirmation if order.accepts_pending else lambda: None
        )
    except (SendError, msgspec.DecodeError) as error:
        result = SendResult(error=str(error))
    signal.alarm(0)
    _print(result)


if __name__ == "__main__":
    main()
