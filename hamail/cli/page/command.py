"""`hamailctl page` switches the status page on and off. `hamailctl status --html` saves the page as a file."""

import contextlib
import errno
import grp
import ipaddress
import os
import secrets
import socket
import stat
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamail.api.messages import DEFAULT_SOCKET
from hamail.cli.app import App, ExitCode, format_examples, json_option, pass_app
from hamail.cli.page import settings
from hamail.cli.page.settings import PageSettings
from hamail.system import programs
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.errors import HamailError, SetupError
from hamail.system.text.files import TextError, read_secret

if TYPE_CHECKING:
    from hamail.core.model.cluster_spec import ClusterSpec
    from hamail.core.model.status import Status


NODE_FILE = Path("/etc/hamail/node.toml")
PASSWORD_CHARS_MIN = 8
# The characters of generated passwords, without those that are easily confused.
PASSWORD_ALPHABET = "abcdefghjkmnpqrstuvwxyz23456789"  # noqa: S105


class PageDocument(Struct, frozen=True, kw_only=True):
    enabled: bool
    listen: str
    urls: tuple[str, ...]
    protected: bool  # True if the page requires a password.
    password: str  # The page's password if this command has just generated it, and "" otherwise.
    health_url: str  # The URL of the health check for load balancers, or "" if it is off.


@click.group(epilog=format_examples("hamailctl page enable"))
def page() -> None:
    """A read-only status page for the browser, which updates itself. It is off until you enable it.

    These commands change only the node they run on. The witness is a good place for the page, because it stays up
    when a mail server fails.
    """


@page.command(
    short_help="Switch the page on, or change its settings.",
    epilog=format_examples(
        "hamailctl page enable",
        "hamailctl page enable --listen 192.0.2.13",
        "hamailctl page enable --no-password --url https://admin.example.org/hamail/",
        "hamailctl page enable --health-only --listen 192.0.2.11",
    ),
)
@click.option("--listen", metavar="ADDRESS[:PORT]", help="Where to listen.  [default: 127.0.0.1:7463]")
@click.option(
    "--url", "urls", metavar="URL", multiple=True, help="Its URL at a reverse proxy or in DNS; may be repeated."
)
@click.option("--password-file", type=click.Path(path_type=Path), help="Use the password in this file.")
@click.option("--new-password", is_flag=True, help="Generate another password.")
@click.option("--no-password", is_flag=True, help="On loopback only, for a reverse proxy with its own login.")
@click.option("--health/--no-health", default=None, help="Also serve /active/GROUP to load balancers.")
@click.option("--health-only", is_flag=True, help="Serve that health check, but not the page.")
@json_option
@pass_app
def enable(
    app: App,
    listen: str | None,
    urls: tuple[str, ...],
    password_file: Path | None,
    new_password: bool,
    no_password: bool,
    health: bool | None,
    health_only: bool,
) -> None:
    """Switch the page on, now and at every boot. The first time, it generates a password and prints it.

    Settings that you leave out stay as they are. The page speaks plain HTTP: outside a trusted network, use an SSH
    tunnel or a reverse proxy with TLS.

    The health check needs no password, and returns only a status code: 200 on the node that serves the group, and 503
    elsewhere. After --health-only, --health switches the page on as well.
    """

    if sum((password_file is not None, new_password, no_password)) > 1:
        app.abort(ExitCode.USAGE, "use only one of --password-file, --new-password and --no-password")
    _require_root(app)
    before = _load_settings(app)
    wanted = _with_address_and_urls(app, before or PageSettings(password=None), listen, urls)
    wanted = replace(wanted, control_socket=_control_socket(app))
    local = settings.is_loopback(wanted.address)
    generated = ""
    had_page = before is not None and before.page
    if health_only or not (wanted.page or health):
        if health is False or urls or password_file or new_password or no_password:
            hints = ["to serve the page too: --health", "to close the port: hamailctl page disable"]
            app.abort(ExitCode.USAGE, "with only the health check, no option but --listen applies", hints)
        wanted = replace(wanted, password=None, urls=())
    elif no_password:
        if not local:
            text = f"without a password the page would be open to everybody who can reach {wanted.listen_address}"
            app.abort(ExitCode.REFUSED, text, ["--no-password works only on loopback: --listen 127.0.0.1"])
        wanted = replace(wanted, password=None)
    elif password_file is not None:
        wanted = replace(
            wanted, password=settings.PasswordHash.from_password(_read_password(app, password_file).encode())
        )
    elif new_password or not had_page or (wanted.password is None and not local):
        generated = "-".join("".join(secrets.choice(PASSWORD_ALPHABET) for _ in range(4)) for _ in range(4))
        wanted = replace(wanted, password=settings.PasswordHash.from_password(generated.encode()))
    if health_only or health is not None:
        wanted = replace(wanted, health=health_only or bool(health), page=not health_only)
    try:
        enable_page(wanted)
    except (HamailError, OSError) as error:
        app.abort(ExitCode.FAILED, str(error), ["nothing was changed"])
    _print_page_state(app, wanted, generated)


@page.command(short_help="Switch the page off.", epilog=format_examples("hamailctl page disable"))
@json_option
@pass_app
def disable(app: App) -> None:
    """Switch the page off, and remove its settings and its password."""
    _require_root(app)
    try:
        disable_page()
    except (HamailError, OSError) as error:
        app.abort(ExitCode.FAILED, str(error))
    _print_page_state(app, None)


@page.command(short_help="Show whether the page is on, and where.", epilog=format_examples("hamailctl page show"))
@json_option
@pass_app
def show(app: App) -> None:
    """Show whether the page is on, and under which URLs. The password cannot be shown again."""
    _require_root(app)
    _print_page_state(app, _load_settings(app) if is_page_enabled() else None)


def _require_root(app: App) -> None:
    if os.geteuid():
        app.abort(ExitCode.REFUSED, "only root can manage the status page; use sudo")


def _load_settings(app: App) -> PageSettings | None:

    try:
        return settings.load(settings.SETTINGS_FILE)
    except ValueError as error:
        app.abort(ExitCode.FAILED, str(error), ["to start again: hamailctl page disable, then hamailctl page enable"])


def _with_address_and_urls(app: App, before: PageSettings, listen: str | None, urls: tuple[str, ...]) -> PageSettings:
    """Return the settings with the listening address, URLs and host names filled in from the options."""

    try:
        address, port = (before.address, before.port) if listen is None else settings.parse_listen(listen)
    except ValueError as error:
        app.abort(ExitCode.USAGE, f"--listen: {error}")
    if listen is not None and not is_local_address(address) and address not in _floating_addresses(app):
        app.abort(ExitCode.USAGE, f"--listen: {address} is neither an address of this machine nor a floating address")
    if (spec := _cluster_spec(app)) is not None and port in (node.port for node in spec.nodes.values()):
        app.abort(ExitCode.USAGE, f"--listen: port {port} belongs to hamaild; choose another one")
    try:
        given = tuple(dict.fromkeys(settings.parse_url(url) for url in urls if url)) if urls else before.urls
    except ValueError as error:
        app.abort(ExitCode.USAGE, f"--url: {error}")
    names = tuple(dict.fromkeys((socket.getfqdn(), socket.gethostname())))
    return replace(before, address=address, port=port, urls=given, names=names)


def _cluster_spec(app: App) -> "ClusterSpec | None":
    """Return the cluster's configuration, or None if hamaild is down. The page can be set up without hamaild."""
    from hamail.api.client import ControlError

    try:
        return app.client.situation().state.spec
    except ControlError:
        return None


def _floating_addresses(app: App) -> set[str]:

    from hamail.core.explain.group_status import floating_addresses

    spec = _cluster_spec(app)
    found = set()
    for group in spec.groups.values() if spec is not None else ():
        with contextlib.suppress(ValueError):
            found |= {str(ipaddress.ip_address(address)) for address in floating_addresses(group)}
    return found


def _control_socket(app: App) -> str:
    """Return the path of hamaild's control socket, as set in node.toml.

    Exit if the service that serves the status page could not reach that socket from its sandbox.
    """
    from hamail.config.node_settings import load_node
    from hamail.config.problem import ConfigError

    try:
        node = load_node(NODE_FILE)
    except (ConfigError, OSError):
        return DEFAULT_SOCKET  # This node is not set up yet, so assume the default socket.
    folder = Path(DEFAULT_SOCKET).parent
    if not node.control_socket.is_relative_to(folder) or node.control_group != "hamail":
        needs = f'it needs control_socket below {folder} and control_group = "hamail" in {NODE_FILE}'
        app.abort(
            ExitCode.REFUSED, "the page's sandbox could not reach hamaild", [needs, "or: hamailctl status --html FILE"]
        )
    return str(node.control_socket)


def _settings_warnings(app: App, now: PageSettings) -> Iterator[str]:

    if not is_local_address(now.address) and now.address not in _floating_addresses(app):
        yield f"{now.address} is not an address of this machine now. Change it: hamailctl page enable --listen ADDRESS"
    if now.port != settings.DEFAULT_PORT:
        yield f"Make sure that no service of a group uses port {now.port}: it could not start on this node."
    if now.health and settings.is_loopback(now.address):
        yield "A load balancer on another machine cannot reach this address. Choose one with --listen."
    if now.page and not settings.is_loopback(now.address):
        yield "The connection is not encrypted. Outside a trusted network, use a reverse proxy with TLS."


def _read_password(app: App, file: Path) -> str:

    try:
        password = read_secret(file)
    except TextError as error:
        app.abort(ExitCode.USAGE, str(error))
    if not password.isprintable():
        app.abort(ExitCode.USAGE, f"{file}: the password must be one line, without invisible characters")
    if len(password) < PASSWORD_CHARS_MIN:
        app.abort(ExitCode.USAGE, f"{file}: the password must have at least {PASSWORD_CHARS_MIN} characters")
    return password


def _print_page_state(app: App, now: PageSettings | None, generated: str = "") -> None:
    """Print whether the status page is on, and how to reach it. `now` is its settings, or None if it is off."""

    host = now.names[0] if now is not None and now.names else "NODE"
    urls = []
    health_url = ""
    if now is not None:
        on_all_addresses = now.address in ("0.0.0.0", "::")  # noqa: S104
        own = f"http://{f'{host}:{now.port}' if on_all_addresses else now.listen_address}/"
        urls = [*now.urls, own] if now.page else []
        health_url = f"{own}active/GROUP" if now.health else ""
    if app.json:
        listen = now.listen_address if now else ""
        protected = bool(now and now.password)
        app.print_json(
            PageDocument(
                enabled=bool(now),
                listen=listen,
                urls=tuple(urls),
                protected=protected,
                password=generated,
                health_url=health_url,
            )
        )
        return
    if now is None:
        app.print("The status page is off on this node. To switch it on: hamailctl page enable")
        return
    if health_url:
        app.print(f"The health check is on, without a password: {health_url}", "bold")
    app.print(f"The status page is on: {' and '.join(urls)}" if now.page else "The status page is off.", "bold")
    if generated:
        app.print(f"Password: {generated} (with any user name). Save it now: it cannot be shown again.")
    elif now.password is not None:
        app.print("It asks for a password (with any user name). For a new one: hamailctl page enable --new-password")
    elif now.page:
        app.print(
            "It has no password: every user of this machine can see it, and so can anyone that a proxy lets through."
        )
    if now.page and settings.is_loopback(now.address) and not now.urls:
        app.print(f"To reach it from your own computer: ssh -L {now.port}:{now.listen_address} {host}")
    for doubt in _settings_warnings(app, now):
        app.print(doubt, "yellow")


SOCKET = "hamail-page.socket"
SERVICE = "hamail-page.service"
GROUP = "hamail-page"
DROP_IN = Path("/etc/systemd/system/hamail-page.socket.d/listen.conf")
TIMEOUT_S = 60


def enable_page(wanted: PageSettings) -> None:
    """Write the settings and start the socket unit. After a failure, restore the previous state of the page."""
    try:
        gid = grp.getgrnam(GROUP).gr_gid
    except KeyError:
        raise SetupError(f"the user {GROUP} is missing; create it with: systemd-sysusers hamail.conf") from None
    before = {file: file.read_bytes() if file.exists() else None for file in (settings.SETTINGS_FILE, DROP_IN)}
    was_on = is_page_enabled()
    unit = f"# Written by `hamailctl page enable`.\n[Socket]\nListenStream=\nListenStream={wanted.listen_address}\n"
    try:
        _systemctl("stop", SOCKET, SERVICE)
        _require_free_port(wanted)
        _write_files({settings.SETTINGS_FILE: msgspec.json.encode(wanted) + b"\n", DROP_IN: unit.encode()}, gid)
        _systemctl("start", SOCKET)
        _systemctl("enable", "--no-reload", SOCKET)
    except BaseException:
        with contextlib.suppress(HamailError, OSError):
            _systemctl("stop", SOCKET, SERVICE)
            _write_files(before, gid)
            if was_on:
                _systemctl("start", SOCKET)
        raise


def disable_page() -> None:
    _systemctl("stop", SOCKET, SERVICE)
    _systemctl("disable", "--no-reload", SOCKET)
    _write_files({settings.SETTINGS_FILE: None, DROP_IN: None}, 0)


def is_page_enabled() -> bool:
    try:
        _systemctl("is-active", SOCKET)
    except HamailError:
        return False
    return True


def is_local_address(address: str) -> bool:
    return _bind_error(address, 0) not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)


def _require_free_port(wanted: PageSettings) -> None:
    if _bind_error(wanted.address, wanted.port) == errno.EADDRINUSE:
        raise SetupError(f"another program listens on {wanted.listen_address}; choose another port with --listen")


def _bind_error(address: str, port: int) -> int | None:
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((address, port))
    except OSError as error:
        return error.errno
    return None


def _write_files(files: dict[Path, bytes | None], gid: int) -> None:
    """Write each file, or remove it if its content is None, and then reload systemd."""
    for file, data in files.items():
        if data is None:
            file.unlink(missing_ok=True)
            continue
        file.parent.mkdir(mode=0o755, exist_ok=True)
        write_atomically(RealDisk(), file, data, mode=0o640 if file == settings.SETTINGS_FILE else 0o644)
        if file == settings.SETTINGS_FILE:
            os.chown(file, -1, gid)
    with contextlib.suppress(OSError):
        DROP_IN.parent.rmdir()  # This succeeds only if the folder is empty.
    _systemctl("daemon-reload")


def _systemctl(*argv: str) -> None:
    done = programs.run(["systemctl", "--quiet", *argv], TIMEOUT_S)
    if done.code:
        raise SetupError(f"systemctl {' '.join(argv)} failed: {' '.join(done.stderr.split())}")


def save_page_html(app: App, file: Path) -> "Status":
    """Save the status page as one HTML file. If hamaild does not answer, save an error page and then raise."""
    from hamail.cli.page import (
        frame_feed,
        status_html,  # Imported late, so that the other commands start faster.
    )

    reader = frame_feed.FrameReader(app.socket)
    data = status_html.render_full_page(reader.read_frame()).encode()
    if str(file) == "-":
        try:
            sys.stdout.buffer.write(data)
            sys.stdout.buffer.flush()
        except BrokenPipeError:
            app.handle_broken_pipe()
    else:
        try:
            _replace_file(file, data)
        except OSError as error:
            app.abort(ExitCode.USAGE, f"{file}: {error.strerror or error}")
    if reader.error is not None:
        raise reader.error
    assert reader.status is not None
    return reader.status


def _replace_file(file: Path, data: bytes) -> None:
    """Replace the file atomically.

    Refuse a symbolic link, because the folder may belong to a web server, which could have planted the link.
    """
    try:
        old = file.lstat()
    except FileNotFoundError:
        old = None
    if old is not None and not stat.S_ISREG(old.st_mode):
        kind = "a folder" if stat.S_ISDIR(old.st_mode) else "a symbolic link" if file.is_symlink() else "a special file"
        raise OSError(f"is {kind}; name a regular file, or - for standard output")
    descriptor, new = tempfile.mkstemp(prefix=".hamail-", dir=file.parent)
    try:
        with open(descriptor, "wb") as stream:
            stream.write(data)
            if old is not None and os.geteuid() == 0:
                os.fchown(descriptor, old.st_uid, old.st_gid)
            os.fchmod(descriptor, 0o666 & (old.st_mode if old is not None else ~_current_umask()))
        Path(new).replace(file)
    except BaseException:
        Path(new).unlink(missing_ok=True)
        raise


def _current_umask() -> int:
    mask = os.umask(0o077)
    os.umask(mask)
    return mask
