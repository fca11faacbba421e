"""Asks for the account with which hamail moves the floating address at a hosting provider, and tests it."""

import contextlib
import re
from functools import partial
from ipaddress import ip_interface
from pathlib import Path

import click

from hamail.admin.setup.answers import Answers, ProviderAnswers
from hamail.cli.app import App
from hamail.cli.setup.output_and_prompts import ask_until_valid
from hamail.core.model.hosting_provider import SERVER_NAMES
from hamail.services.vip.provider import account as accounts
from hamail.services.vip.provider.account import Account
from hamail.services.vip.provider.api import ProviderError, read_credentials
from hamail.services.vip.provider.routing import PACES
from hamail.system.errors import SetupError

TOPIC = "Hosting provider"
GUIDE = "/usr/share/doc/hamail/docs/06-addresses-and-sites.md"
SHOWN_WHILE_TYPED = ("user", "endpoint")


def provider_to_ask_for(answers: Answers, named: str) -> str:
    """Return the provider that --provider has named, or else the one that a public floating address needs here."""
    if named and len(answers.vips) != 1:
        raise SetupError("--provider needs exactly one floating address; nothing was changed", f"For more, see {GUIDE}")
    if len(answers.vips) == 1 and ip_interface(answers.vips[0]).ip.is_global:
        return named or accounts.BY_FIRMWARE.get(answers.hoster, "")
    return named


def ask_for_provider(app: App, provider: str, answers: Answers, own: tuple[str, ...]) -> ProviderAnswers | None:
    """Ask until the account works. Return None if the administrator goes on without. `own` are this machine's IPs."""
    title = PACES[provider].title
    ip = ip_interface(answers.vips[0]).ip
    me = next((name for name, address in answers.nodes.items() if address in own), None)
    if me is None:  # The check of all answers explains that.
        return None
    app.print(f"{title} moves {ip} only through its API. hamail needs the rights to read and write there.", "dim")
    secret = _stored_secret(provider)
    while secret := secret or _ask_for_secret(provider):
        account = Account(provider=provider, secret=secret, ip=ip)
        try:
            servers = _ask_for_servers(app, account, answers.nodes)
            account.check(me, servers, own)
        except ProviderError as error:
            app.print(f"  {title}: {error}", "yellow")
            secret = ""
            continue
        app.print(f"  {title} lets {me} move {ip}", "green")
        return ProviderAnswers(parameters=account.parameters(servers), secret=secret)
    app.warn([f"clients cannot follow a failover until hamail may move {ip}: {GUIDE}"])
    return None


def _stored_secret(provider: str) -> str:
    """Return the credentials that this machine already has, as it does after a restore, or ""."""
    file = accounts.credentials_file(provider)
    with contextlib.suppress(ProviderError, OSError):
        return read_credentials(file) if Path(file).exists() else ""
    return ""


def _ask_for_secret(provider: str) -> str:
    """Return the text of a credentials file, or "" if an answer is empty."""
    values: dict[str, str] = {}
    for name, title in accounts.CREDENTIALS[provider].items():
        question = title if values else f"{title} (empty: go on without)"
        is_hidden = name not in SHOWN_WHILE_TYPED
        values[name] = str(click.prompt(question, "", hide_input=is_hidden, show_default=False, err=True)).strip()
        if not values[name]:
            return ""
    return accounts.credentials_text(values)


def _ask_for_servers(app: App, account: Account, nodes: dict[str, str]) -> dict[str, str]:
    """Return the provider's name for each mail server. Ask only for those that its API does not reveal."""
    found = account.find_servers(nodes)
    pattern, what, _ = SERVER_NAMES[account.provider]
    servers: dict[str, str] = {}
    for node, address in nodes.items():
        proposal = address if re.fullmatch(pattern, address) else ""
        read = partial(_parse_server, account.provider, tuple(servers.values()))
        servers[node] = found.get(node) or ask_until_valid(app, f"The provider's {what} of {node}", proposal, read)
    return servers


def _parse_server(provider: str, taken: tuple[str, ...], text: str) -> str:
    pattern, what, example = SERVER_NAMES[provider]
    if not re.fullmatch(pattern, text):
        raise SetupError(f"{text!r} is not a server's {what}, such as {example}")
    if text in taken:
        raise SetupError(f"{text} is the other mail server")
    return text
