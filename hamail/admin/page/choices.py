"""Turns the options of `hamailctl page enable` into settings, and refuses those that would be unsafe."""

import errno
import secrets
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from msgspec.structs import replace

from hamail.admin import local_node
from hamail.admin.page import settings
from hamail.admin.page.settings import PageSettings, PasswordHash
from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.api.client import ControlClient, ControlError
from hamail.api.messages import DEFAULT_SOCKET
from hamail.config.node_settings import load_node
from hamail.config.problem import ConfigError
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.group_parts import GroupParts
from hamail.system.errors import SetupError
from hamail.system.text.files import TextError, read_secret

PASSWORD_CHARS_MIN = 8
# The characters of generated passwords, without those that are easily confused.
PASSWORD_ALPHABET = "abcdefghjkmnpqrstuvwxyz23456789"  # noqa: S105


class PasswordChoice(Enum):
    KEEP = auto()  # Keep the present password. One is generated if the page is new, or would be open to others.
    NEW = auto()
    NONE = auto()


@dataclass(frozen=True, kw_only=True)
class PageChoices:
    """The options of `hamailctl page enable`. A setting whose option is left out keeps its value."""

    listen: str | None = None
    urls: tuple[str, ...] = ()
    password: PasswordChoice | Path = PasswordChoice.KEEP  # A path names the file that has the password.
    health: bool | None = None  # Whether the port also answers the health checks of load balancers.
    health_only: bool = False  # True to serve only those checks, and no page.


@dataclass(frozen=True, kw_only=True)
class PageState:
    """The status page's settings, as the `hamailctl page` commands report them."""

    settings: PageSettings | None  # It is None while the page is off.
    new_password: str = ""  # The password, if it has just been generated.


def choose(choices: PageChoices, before: PageSettings | None, cluster: ControlClient) -> PageState:
    """Return the settings that the options ask for. Raises CommandFailed or SetupError."""
    new_settings = _with_address_and_urls(before or PageSettings(password=None), choices, _cluster_spec(cluster))
    new_settings = replace(new_settings, control_socket=_control_socket())
    # A port that serves only the health check keeps doing so, unless --health asks for the page as well.
    stays_health_only = not new_settings.page and not choices.health
    if choices.health_only or stays_health_only:
        _refuse_options_for_the_page(choices)
        return PageState(settings=replace(new_settings, password=None, urls=(), health=True, page=False))
    if choices.health is not None:
        new_settings = replace(new_settings, health=choices.health, page=True)
    return _with_password(new_settings, choices, had_page=before is not None and before.page)


def warnings_about(now: PageSettings, cluster: ControlClient) -> Iterator[str]:
    if not _is_usable_address(now.address, _cluster_spec(cluster)):
        yield f"{now.address} is not an address of this machine now. Change it: hamailctl page enable --listen ADDRESS"
    if now.port != settings.DEFAULT_PORT:
        yield f"Make sure that no service of a group uses port {now.port}: it could not start on this node."
    if now.health and settings.is_loopback(now.address):
        yield "A load balancer on another machine cannot reach this address. Choose one with --listen."
    if now.page and not settings.is_loopback(now.address):
        yield "The connection is not encrypted. Outside a trusted network, use a reverse proxy with TLS."


def is_local_address(address: str) -> bool:
    return bind_error(address, 0) not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)


def bind_error(address: str, port: int) -> int | None:
    """Try to bind a socket to the address and port. Return the errno, or None if that works."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((address, port))
    except OSError as error:
        return error.errno
    return None


def _wrong_option(reason: str, *reasons: str) -> CommandFailed:
    return CommandFailed(ExitCode.USAGE, reason, reasons=reasons)


def _refuse_options_for_the_page(choices: PageChoices) -> None:
    if choices.health is False or choices.urls or choices.password is not PasswordChoice.KEEP:
        raise _wrong_option(
            "with only the health check, no option but --listen applies",
            "to serve the page too: --health",
            "to close the port: hamailctl page disable",
        )


def _with_password(new_settings: PageSettings, choices: PageChoices, *, had_page: bool) -> PageState:
    is_local = settings.is_loopback(new_settings.address)
    if choices.password is PasswordChoice.NONE:
        if not is_local:
            reason = (
                f"without a password the page would be open to everybody who can reach {new_settings.listen_address}"
            )
            raise SetupError(reason, reasons=("--no-password works only on loopback: --listen 127.0.0.1",))
        return PageState(settings=replace(new_settings, password=None))
    if isinstance(choices.password, Path):
        given = _read_password(choices.password)
        return PageState(settings=replace(new_settings, password=PasswordHash.from_password(given.encode())))
    would_be_open = new_settings.password is None and not is_local
    if choices.password is PasswordChoice.NEW or not had_page or would_be_open:
        generated = _generate_password()
        new_settings = replace(new_settings, password=PasswordHash.from_password(generated.encode()))
        return PageState(settings=new_settings, new_password=generated)
    return PageState(settings=new_settings)


def _generate_password() -> str:
    def block() -> str:
        return "".join(secrets.choice(PASSWORD_ALPHABET) for _ in range(4))

    return "-".join(block() for _ in range(4))


def _read_password(file: Path) -> str:
    try:
        password = read_secret(file)
    except TextError as error:
        raise _wrong_option(str(error)) from None
    if not password.isprintable():
        raise _wrong_option(f"{file}: the password must be one line, without invisible characters")
    if len(password) < PASSWORD_CHARS_MIN:
        raise _wrong_option(f"{file}: the password must have at least {PASSWORD_CHARS_MIN} characters")
    return password


def _with_address_and_urls(before: PageSettings, choices: PageChoices, spec: ClusterSpec | None) -> PageSettings:
    new_settings = before
    if choices.listen is not None:
        try:
            address, port = settings.parse_listen(choices.listen)
        except ValueError as error:
            raise _wrong_option(f"--listen: {error}") from None
        if not _is_usable_address(address, spec):
            raise _wrong_option(f"--listen: {address} is neither an address of this machine nor a floating address")
        new_settings = replace(new_settings, address=address, port=port)
    if spec is not None and any(node.port == new_settings.port for node in spec.nodes.values()):
        raise _wrong_option(f"--listen: port {new_settings.port} belongs to hamaild; choose another one")
    if choices.urls:
        try:
            urls = [settings.parse_url(url) for url in choices.urls if url]
        except ValueError as error:
            raise _wrong_option(f"--url: {error}") from None
        new_settings = replace(new_settings, urls=tuple(dict.fromkeys(urls)))
    names = (socket.getfqdn(), socket.gethostname())
    return replace(new_settings, names=tuple(dict.fromkeys(names)))


def _cluster_spec(cluster: ControlClient) -> ClusterSpec | None:
    """Return the cluster's configuration, or None if hamaild is down. The page can be set up without it."""
    try:
        return cluster.situation().state.spec
    except ControlError:
        return None


def _is_usable_address(address: str, spec: ClusterSpec | None) -> bool:
    if is_local_address(address):
        return True
    return spec is not None and any(address in GroupParts(group).floating_addresses for group in spec.groups.values())


def _control_socket() -> str:
    """Return the path of hamaild's socket. Refuse if the page's service could not reach it from its sandbox."""
    try:
        node = load_node(local_node.NODE_CONFIG)
    except (ConfigError, OSError):
        return DEFAULT_SOCKET  # This node is not set up yet.
    folder = Path(DEFAULT_SOCKET).parent
    if not node.control_socket.is_relative_to(folder) or node.control_group != "hamail":
        needs = f'it needs control_socket below {folder} and control_group = "hamail" in {local_node.NODE_CONFIG}'
        reasons = (needs, "or: hamailctl status --html FILE")
        raise SetupError("the page's sandbox could not reach hamaild", reasons=reasons)
    return str(node.control_socket)
