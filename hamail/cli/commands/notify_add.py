"""`hamailctl notify add` adds a channel for notifications, hands its secret to all nodes, and tests it."""

import re
import sys
from functools import partial
from typing import Any

import click

from hamail.admin.protect.add_channel import AddChannel, NewChannel
from hamail.cli.app import App, ExitCode
from hamail.cli.commands.monitoring import print_test_result
from hamail.cli.procedures import run_procedure, show_plan
from hamail.core.model.base import NAME_PATTERN
from hamail.core.model.channel_choices import SMTP_PORTS, WEBHOOK_FORMATS
from hamail.system.errors import SetupError
from hamail.system.text.files import SECRET_BYTES_MAX

# The setting that selects each kind of channel, followed by the others that it takes.
KEYS = {
    "mail": ("relay", "from", "to", "username", "port", "tls", "ca_file", "severity"),
    "webhook": ("format", "chat_id", "ca_file", "severity"),
    "command": ("program", "severity"),
}
SECRET_NAMES = {
    "url": "the webhook's URL",
    "token": "the webhook's token",
    "password": "the relay's password",
    "secret": "the program's secret",
}


def add(app: App, /, name: str, with_token: bool, replace: bool, dry_run: bool, **given: Any) -> None:
    if name and not re.fullmatch(NAME_PATTERN, name):
        app.abort(ExitCode.USAGE, "NAME: use at most 32 small letters, digits and hyphens, such as chat")
    settings = {key: value for key, value in given.items() if value}
    if sys.stdin.isatty() and not app.json:
        _ask_for_missing(settings)
    kind = _kind_of(settings)
    if kind == "mail":
        _complete_mail_settings(settings, with_token)
    new = NewChannel(
        name=name or settings.get("format", kind),
        kind=kind,
        settings={key: settings[key] for key in KEYS[kind] if key in settings},
        secrets=_secrets_of(kind, settings, with_token),
        replace=replace,
    )
    make = partial(AddChannel, new=new, ask_secret=_ask_secret)
    if dry_run:
        app.print_json(show_plan(app, make).result())
    else:
        print_test_result(app, run_procedure(app, make, yes=True))


def _ask(question: str, **options: Any) -> str:
    return str(click.prompt(question, err=True, **options)).strip()


def _selected_kinds(settings: dict[str, Any]) -> list[str]:
    """Return the kinds of channel whose selecting setting, such as `relay` for mail, is given."""
    return [kind for kind, (selecting_key, *_) in KEYS.items() if selecting_key in settings]


def _ask_for_missing(settings: dict[str, Any]) -> None:
    if not _selected_kinds(settings):
        choices = click.Choice(("mail", *WEBHOOK_FORMATS), case_sensitive=False)
        way = "mail" if "to" in settings else _ask("Notify by", type=choices)
        if way != "mail":
            settings["format"] = way
        else:
            settings["relay"] = _ask("Mail relay outside this cluster, as HOST or HOST:PORT")
            user = settings.get("username") or _ask("User name there, if any", default="", show_default=False)
            if user:
                settings["username"] = user
    if "relay" in settings:
        settings["from"] = settings.get("from") or _ask("Sender's address")
        settings["to"] = settings.get("to") or [_ask("Recipients, with mailboxes outside this cluster")]
    if settings.get("format") == "telegram" and "chat_id" not in settings:
        settings["chat_id"] = _ask("ID of the chat")


def _kind_of(settings: dict[str, Any]) -> str:
    """Return the kind of channel that the settings select. Raises UsageError if they do not fit exactly one."""
    kinds = _selected_kinds(settings)
    if len(kinds) != 1:
        raise click.UsageError("give exactly one of --relay, --webhook and --program")
    for key in settings:
        if key not in KEYS[kinds[0]]:
            raise click.UsageError(f"--{key.replace('_', '-')} does not apply to a {kinds[0]} channel")
    return kinds[0]


def _complete_mail_settings(settings: dict[str, Any], with_token: bool) -> None:
    if with_token:
        raise click.UsageError("--with-token does not apply to a mail channel; for a login, give --username")
    if "from" not in settings or "to" not in settings:
        raise click.UsageError("a mail channel needs --from and --to")
    settings["to"] = re.findall(r"[^\s,;]+", " ".join(settings["to"]))
    # The relay may be given as "HOST:PORT" or "[IPV6]:PORT".
    if with_port := re.fullmatch(r"(\[.+\]|[^:]+):([0-9]{1,5})", settings["relay"]):
        host, port = with_port.groups()
        settings["relay"] = host.strip("[]")
        settings.setdefault("port", int(port))
    if settings.get("port") == SMTP_PORTS["tls"]:
        settings.setdefault("tls", "tls")


def _secrets_of(kind: str, settings: dict[str, Any], with_token: bool) -> tuple[str, ...]:
    if kind == "webhook":
        return ("url", "token") if with_token else ("url",)
    if kind == "mail":
        return ("password",) if "username" in settings else ()
    return ("secret",) if with_token else ()


def _ask_secret(kind: str) -> str:
    what = SECRET_NAMES[kind]
    try:
        if sys.stdin.isatty():
            value = str(click.prompt(f"Enter {what}", hide_input=True, err=True))
        else:
            value = sys.stdin.readline(SECRET_BYTES_MAX).removeprefix("\ufeff").rstrip("\r\n")
    except UnicodeError:
        raise SetupError(f"{what} is not text in UTF-8") from None
    if not value.strip():
        raise SetupError(f"{what} is needed", "Pass it as a line on standard input, or run this on a terminal")
    if not value.strip().isprintable() or len(value.encode()) >= SECRET_BYTES_MAX:
        raise SetupError(f"{what} must be one line of text in UTF-8, with fewer than {SECRET_BYTES_MAX} bytes")
    return value if kind == "password" else value.strip()
