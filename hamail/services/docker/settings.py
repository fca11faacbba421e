"""What hamail writes into Docker's daemon.json on the servers of a pair. Functions raise OSError."""

import re
from collections.abc import Mapping
from typing import Any

from hamail.services.base.file_transaction import replace_contents
from hamail.services.docker import engine
from hamail.system.host import Host
from hamail.system.programs import read_head

# Docker's proxy takes the senders that its rules for NAT miss. They reach the mail server from the address of Docker's
# bridge, which most suites trust.
PROXY = "userland-proxy"
PROXY_OPTION = re.compile(rf"--{PROXY}(?!-)")
CONTAINERD_FEATURE = "containerd-snapshotter"
LOG_LIMIT = {"max-size": "20m", "max-file": "5"}
OPTIONS_FILE = "/etc/default/docker"
# Each node of an older pair adds this line on its own, so sync ignores it. The space before the colon tells it from a
# line of the administrator's.
ADDED_LINE = f'\n  "{PROXY}" : false,'.encode()


def with_needed(settings: Mapping[str, Any], driver: str) -> dict[str, Any]:
    """Return the settings with those that a move needs. They leave no version of Docker a choice of the image store."""
    needed: dict[str, Any] = {"cgroup-parent": engine.SLICE, "storage-driver": driver, PROXY: False}
    if driver == engine.CONTAINERD_DRIVER:
        needed["features"] = {**(settings.get("features") or {}), CONTAINERD_FEATURE: True}
    return {**settings, **needed}


def with_log_limit(settings: Mapping[str, Any], options: str) -> dict[str, Any]:
    """Return the settings with a limit for the logs of new containers, which share the disk with the mail."""
    is_unlimited = settings.get("log-driver", "json-file") == "json-file" and "--log-" not in options
    return {**settings, "log-opts": LOG_LIMIT | (settings.get("log-opts") or {})} if is_unlimited else dict(settings)


def options_of(host: Host, command: str) -> str:
    """Return the `command` of Docker's unit with the options that Debian adds. Docker refuses a setting given twice."""
    lines = read_head(host.path(OPTIONS_FILE)).splitlines()
    return " ".join([command, *(line for line in lines if not line.lstrip().startswith("#"))])


def switch_proxy_off(host: Host) -> None:
    """Add the setting to a file that an older hamail has written. It takes effect at Docker's next start."""
    file = host.path(engine.SETTINGS)
    content, count = re.subn(rf'("{PROXY}"\s*:\s*)\w+'.encode(), rb"\1false", file.read_bytes())
    replace_contents(file, content if count else content.replace(b"{", b"{" + ADDED_LINE, 1))
