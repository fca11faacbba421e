"""`hamailctl page` switches the status page on and off."""

from collections.abc import Callable
from pathlib import Path

from msgspec import UNSET, Struct, UnsetType

from hamail.admin.page import settings, switch
from hamail.admin.page.choices import PageChoices, PageState, PasswordChoice, warnings_about
from hamail.admin.page.settings import PageSettings
from hamail.admin.page.switch import DisablePage, EnablePage
from hamail.admin.procedure.context import context_of_this_machine
from hamail.admin.procedure.model import Context
from hamail.cli.app import App, ExitCode
from hamail.cli.procedures import Terminal, run_procedure, show_plan
from hamail.system.text.shell import shell_words


class PageDocument(Struct, frozen=True, kw_only=True):
    enabled: bool
    listen: str
    urls: tuple[str, ...]
    protected: bool  # True if the page requires a password.
    password: str  # The page's password if this command has just generated it, and "" otherwise.
    health_url: str  # The URL of the health check for load balancers, or "" if it is off.
    result: str | UnsetType = UNSET  # With --dry-run it is "planned", and the other fields show what would be.


def enable(
    app: App,
    listen: str | None,
    urls: tuple[str, ...],
    password_file: Path | None,
    new_password: bool,
    no_password: bool,
    health: bool | None,
    health_only: bool,
    dry_run: bool,
) -> None:
    password = _password_choice(app, password_file, new_password=new_password, no_password=no_password)
    choices = PageChoices(listen=listen, urls=urls, password=password, health=health, health_only=health_only)
    _switch(app, lambda context: EnablePage(context, choices), dry_run=dry_run)


def _password_choice(app: App, file: Path | None, *, new_password: bool, no_password: bool) -> PasswordChoice | Path:
    if [file is not None, new_password, no_password].count(True) > 1:
        app.abort(ExitCode.USAGE, "use only one of --password-file, --new-password and --no-password")
    if new_password:
        return PasswordChoice.NEW
    if no_password:
        return PasswordChoice.NONE
    return file or PasswordChoice.KEEP


def disable(app: App, dry_run: bool) -> None:
    _switch(app, DisablePage, dry_run=dry_run)


def show(app: App) -> None:
    context = context_of_this_machine(app.client, Terminal(app), needs_installation=False)
    _print_state(app, switch.current_state(context.machine))


def _switch(app: App, make: Callable[[Context], EnablePage | DisablePage], *, dry_run: bool) -> None:
    if dry_run:
        planned = show_plan(app, make, needs_installation=False).result()
        app.print_json(_as_document(PageState(settings=planned.settings), result="planned"))
    else:
        _print_state(app, run_procedure(app, make, yes=True, needs_installation=False))


def _as_document(state: PageState, result: str | UnsetType = UNSET) -> PageDocument:
    page_settings = state.settings
    if page_settings is None:
        return PageDocument(
            enabled=False, listen="", urls=(), protected=False, password="", health_url="", result=result
        )
    return PageDocument(
        enabled=True,
        listen=page_settings.listen_address,
        urls=(*page_settings.urls, page_settings.own_url) if page_settings.page else (),
        protected=page_settings.password is not None,
        password=state.new_password,
        health_url=f"{page_settings.own_url}active/GROUP" if page_settings.health else "",
        result=result,
    )


def _print_state(app: App, state: PageState) -> None:
    """Print whether the status page is on, and how to reach it."""
    document = _as_document(state)
    page_settings = state.settings
    if app.json:
        app.print_json(document)
        return
    if page_settings is None:
        app.print("The status page is off on this node. To switch it on: hamailctl page enable")
        return
    if document.health_url:
        app.print(f"The health check is on, without a password: {document.health_url}", "bold")
    if page_settings.page:
        app.print(f"The status page is on: {' and '.join(document.urls)}", "bold")
        _print_access(app, page_settings, state.new_password)
    else:
        app.print("The status page is off.", "bold")
    for warning in warnings_about(page_settings, app.client):
        app.print(warning, "yellow")


def _print_access(app: App, page_settings: PageSettings, new_password: str) -> None:
    if new_password:
        app.print(f"Password: {new_password} (with any user name). Save it now: it cannot be shown again.")
    elif page_settings.password is not None:
        app.print("It asks for a password (with any user name). For a new one: hamailctl page enable --new-password")
    else:
        app.print(
            "It has no password: every user of this machine can see it, and so can anyone that a proxy lets through."
        )
    if settings.is_loopback(page_settings.address) and not page_settings.urls:
        app.print(
            f"To reach it from your own computer: "
            f"ssh -L {page_settings.port}:{shell_words(page_settings.listen_address, page_settings.host_name)}"
        )
