"""What Docker and its containers must fulfil in order to move. `init` refuses a breach, and the agent reports one."""

import json
from collections.abc import Collection, Iterator, Mapping
from ipaddress import ip_address
from typing import Any

from hamail.services.docker import engine, mail_ports
from hamail.services.docker.engine import Container
from hamail.services.docker.settings import CONTAINERD_FEATURE, PROXY, with_needed
from hamail.system.text.shell import shell_words


def problems_of_settings(settings: Mapping[str, Any], driver: str) -> Iterator[str]:
    """Yield each setting in daemon.json that rules out a move of images with this storage driver, with its remedy."""
    file = engine.SETTINGS
    if settings.get("live-restore"):
        yield f'with "live-restore", containers outlive Docker. Remove it from {file}'
    if settings.get("iptables") is False:
        yield f'with "iptables": false, every sender seems to come from the local network. Remove it from {file}'
    if settings.get("userns-remap"):
        yield f'with "userns-remap", the files have other owners on each server. Remove it from {file}'
    if "native.cgroupdriver=cgroupfs" in (settings.get("exec-opts") or ()):
        yield f"hamail proves a stop through systemd's control groups. Remove native.cgroupdriver from {file}"
    if settings.get("firewall-backend", "iptables") != "iptables":
        yield f'hamail would not notice that Docker has lost its rules. Remove "firewall-backend" from {file}'
    if settings.get("cgroup-parent", engine.SLICE) != engine.SLICE:
        yield f'"cgroup-parent" must be "{engine.SLICE}". Remove it from {file}'
    features = settings.get("features") or {}
    for name in filter(features.get, ("containerd-migration", "embedded-containerd")):
        yield f'with "{name}", Docker may look for its images elsewhere after a move. Remove it from {file}'
    uses_containerd = driver == engine.CONTAINERD_DRIVER
    another_store = "would give Docker an image store without the stack"
    if settings.get("storage-driver", driver) != driver:
        yield f'this "storage-driver" {another_store}. Set it to "{driver}" in {file}'
    if features.get(CONTAINERD_FEATURE, uses_containerd) != uses_containerd:
        yield f'this "{CONTAINERD_FEATURE}" {another_store}. Set it to {json.dumps(uses_containerd)} in {file}'


def problems_of_node(settings: Mapping[str, Any], driver: str) -> Iterator[str]:
    """Like `problems_of_settings`, for a node that is set up. The agent adds the setting for the proxy itself."""
    yield from problems_of_settings(settings, driver)
    for name, needed in with_needed(settings, driver).items():
        is_missing = name not in settings or (name == "features" and CONTAINERD_FEATURE not in (settings[name] or {}))
        if is_missing and name != PROXY:
            yield f'{engine.SETTINGS} needs "{name}": {json.dumps(needed)}'


def problems_of_container(container: Container, floating: Collection[str]) -> Iterator[str]:
    """Yield what would keep a container from working after a move. `floating` are the floating addresses."""
    name = container.name
    if container.is_in_swarm:
        yield f"{name} belongs to a swarm, which is tied to this machine. Run it with Compose"
    if container.storage_driver not in engine.STORAGE_DRIVERS:
        yield (
            "the images are not in Docker's data folder, because their storage driver is "
            f"{container.storage_driver}. Create the stack again with the driver {engine.DOCKER_DRIVER}"
        )
    if container.cgroup_parent not in ("", engine.SLICE):
        yield f"hamail could not prove that {name} has stopped. Remove its cgroup_parent"
    for port in container.ports:
        if _is_address_of_node(port.address, floating):
            yield f"{name} has ports at {port.address}, which the other server lacks. Publish them at all addresses"


def _is_address_of_node(address: str, floating: Collection[str]) -> bool:
    if address in engine.ANY_ADDRESS or not mail_ports.is_public(address):
        return False
    return ip_address(address) not in map(ip_address, floating)


def problem_of_restart_policy(container: Container) -> str:
    """Return why a running container would stay down after a move, or ""."""
    if not container.is_running or container.starts_with_docker:
        return ""
    if container.restart_policy == "unless-stopped":
        return (
            f"{container.name} has had a signal from `docker kill`, so Docker would not start it after a move. "
            f"Run: docker update --restart always {shell_words(container.name)}"
        )
    return f"{container.name} would not start after a move. Give it `restart: always`, or stop it"


def problem_of_ipv6(container: Container, floating: Collection[str]) -> str:
    """Return why senders could not use a floating IPv6 address, or "". The container must be running."""
    takes_mail = any(map(container.publishes, mail_ports.SENDING))
    has_floating_ipv6 = any(":" in address for address in floating)
    if not (takes_mail and has_floating_ipv6 and container.is_running) or container.has_ipv6:
        return ""
    return (
        f"{container.name} has no IPv6 address, so no sender would reach it at the floating IPv6 address. "
        "Enable IPv6 in its network and ip6tables in Docker, or use only a floating IPv4 address"
    )
