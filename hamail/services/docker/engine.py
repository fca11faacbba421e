"""Reads Docker's settings, and what Docker has stored about each container. Functions raise OSError."""

import errno
import json
import re
import tomllib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from hamail.system.host import Host

PROGRAM = "dockerd"
SERVICE = "docker.service"
SOCKET = "docker.socket"
UNITS = (SOCKET, SERVICE)
# Matches the packages of Debian's Docker and of Docker's own, and those that hamail's agent needs.
PACKAGES = re.compile(r"docker(\.io|-c(e|li|ompose)(-.*)?|-buildx.*)|containerd(\.io)?|nftables|iproute2")
API_SOCKET = "/run/docker.sock"
SETTINGS_FOLDER = "/etc/docker"
SETTINGS = f"{SETTINGS_FOLDER}/daemon.json"
USUAL_DATA_ROOT = "/var/lib/docker"
USUAL_STOP_S = 10
SLICE = "mailstack.slice"  # The control group of all containers, which proves that none of them runs.
DOCKER_DRIVER = "overlay2"  # The storage driver of Docker's own image store.
CONTAINERD_DRIVER = "overlayfs"  # That of containerd's image store, which new installations of Docker 29 use.
STORAGE_DRIVERS = (DOCKER_DRIVER, CONTAINERD_DRIVER)  # Other drivers keep the images outside the folders that move.
CONTAINERD = "containerd.service"
CONTAINERD_SETTINGS = "/etc/containerd/config.toml"
USUAL_CONTAINERD_ROOT = "/var/lib/containerd"
CONTAINERD_DROP_IN = f"/etc/systemd/system/{CONTAINERD}.d/hamail.conf"  # It exists if containerd moves with Docker.
# With this option, ext4 writes a file's data before any later change of names. Docker unpacks images without a sync, so
# a power cut would otherwise leave an image whose files are empty.
MOUNT_OPTION = "nodelalloc"
ANY_ADDRESS = ("", "0.0.0.0", "::")  # noqa: S104 - These are read from a container's settings.
_OWN_MOUNT = re.compile(rf".*/({DOCKER_DRIVER}/\w+/merged|rootfs/{CONTAINERD_DRIVER}/\w+|containers/\w+/mounts/\w+)")
BRIDGE = r"docker0|br-[0-9a-f]{12}"  # Matches the name of a bridge, unless its network has chosen another.
# Matches a bridge that Docker itself has created, in its database of networks.
_CREATED_BRIDGE = re.compile(rb'"BridgeIfaceCreator":1,"BridgeName":"([\w.-]+)"')


class PublishedPort(NamedTuple):
    """A TCP port of the machine that Docker forwards to a container."""

    address: str  # One of ANY_ADDRESS, unless the port is bound to a single address.
    number: int


class Bind(NamedTuple):
    """A file or folder of the machine that is mounted into a container."""

    source: str
    target: str
    is_writable: bool


class Container(NamedTuple):
    """What Docker has stored about a container. After a power cut, `is_running` may be outdated."""

    id: str
    name: str
    is_running: bool
    pid: int  # Its first process, or 0.
    is_restarting: bool  # It has ended, and Docker is waiting to start it again.
    is_stopped_by_hand: bool
    is_unhealthy: bool
    restart_policy: str  # Such as "always" or "no".
    storage_driver: str
    cgroup_parent: str
    has_ipv6: bool
    is_in_swarm: bool
    project_folder: str  # The folder of its Compose file, or "".
    ports: tuple[PublishedPort, ...]
    binds: tuple[Bind, ...]
    volumes: tuple[str, ...]  # The names of its volumes.
    mounts: tuple[Bind, ...] = ()  # Its binds, and its volumes with their folders.
    error: str = ""  # Why Docker could not start it.
    stop_s: int = USUAL_STOP_S  # How long Docker waits for it to stop.
    project: str = ""  # The name of its Compose project.
    is_one_off: bool = False  # True for a short job, as from `docker compose run` or `docker run --rm`.

    @property
    def starts_with_docker(self) -> bool:
        is_wanted = self.restart_policy == "unless-stopped" and not self.is_stopped_by_hand
        return self.restart_policy == "always" or is_wanted

    @property
    def is_in_use(self) -> bool:
        return self.is_running or self.starts_with_docker

    def publishes(self, number: int) -> bool:
        return any(port.number == number for port in self.ports)


def _read_json(file: Path) -> dict[str, Any]:
    """Return the object in a JSON file. Docker accepts a file that is empty or has a byte order mark."""
    try:
        content = json.loads(file.read_bytes().strip() or b"{}")
    except ValueError as error:
        raise OSError(errno.EBADMSG, f"it is not valid JSON: {error}", str(file)) from None
    if not isinstance(content, dict):
        raise OSError(errno.EBADMSG, "it is not a JSON object", str(file))
    return content


def read_settings(host: Host) -> dict[str, Any]:
    try:
        return _read_json(host.path(SETTINGS))
    except FileNotFoundError:
        return {}


def data_root(host: Host) -> str:
    """Return the folder with Docker's images, containers and volumes. On a node, it is a link to the storage."""
    return str(read_settings(host).get("data-root") or USUAL_DATA_ROOT).rstrip("/")


def containerd_root(host: Host) -> str:
    """Return the folder in which containerd's image store has the images and the containers' own layers."""
    try:
        root = tomllib.loads(host.path(CONTAINERD_SETTINGS).read_text()).get("root")
    except FileNotFoundError:
        root = ""
    except ValueError as error:
        raise OSError(errno.EBADMSG, f"it is not valid TOML: {error}", CONTAINERD_SETTINGS) from None
    return str(root or USUAL_CONTAINERD_ROOT).rstrip("/")


def driver_of_pair(host: Host) -> str:
    """Return the storage driver for which this node was set up. A later change of the settings does not alter it."""
    return CONTAINERD_DRIVER if host.path(CONTAINERD_DROP_IN).exists() else DOCKER_DRIVER


def units_with(driver: str) -> tuple[str, ...]:
    """Return the units that run only where the stack does, in the order in which they stop."""
    return (*UNITS, CONTAINERD) if driver == CONTAINERD_DRIVER else UNITS


def data_folders(host: Host, driver: str) -> list[str]:
    return [data_root(host), *([containerd_root(host)] if driver == CONTAINERD_DRIVER else [])]


def bridges_among(host: Host, interfaces: Iterable[str]) -> set[str]:
    """Return the bridges that Docker has created. One with a chosen name is known only where Docker's data is."""
    named = set[str]()
    with suppress(OSError):
        networks = host.path(f"{data_root(host)}/network/files/local-kv.db").read_bytes()
        named.update(name.decode() for name in _CREATED_BRIDGE.findall(networks))
    return {name for name in interfaces if name in named or re.fullmatch(BRIDGE, name)}


def read_containers(host: Host) -> list[Container]:
    """Return all containers, sorted by name. There are none where Docker's data is not mounted."""
    containers = []
    for file in host.path(data_root(host)).glob("containers/*/config.v2.json"):
        try:
            containers.append(_container_from(host, _read_json(file), _read_json(file.with_name("hostconfig.json"))))
        except FileNotFoundError:
            continue  # Docker is just creating or removing it.
    return sorted(containers, key=lambda container: container.name)


def _container_from(host: Host, config: dict[str, Any], host_config: dict[str, Any]) -> Container:
    state = config.get("State") or {}
    labels = (config.get("Config") or {}).get("Labels") or {}
    stop_s = (config.get("Config") or {}).get("StopTimeout")
    mounts = (config.get("MountPoints") or {}).values()
    networks = ((config.get("NetworkSettings") or {}).get("Networks") or {}).values()
    return Container(
        id=config.get("ID", ""),
        name=config.get("Name", "").removeprefix("/"),
        is_running=bool(state.get("Running")),
        pid=int(state.get("Pid") or 0),
        is_restarting=bool(state.get("Restarting")),
        is_stopped_by_hand=bool(config.get("HasBeenManuallyStopped")),
        is_unhealthy=(state.get("Health") or {}).get("Status") == "unhealthy",
        restart_policy=(host_config.get("RestartPolicy") or {}).get("Name") or "no",
        storage_driver=config.get("Driver", ""),
        cgroup_parent=host_config.get("CgroupParent", ""),
        has_ipv6=any(network.get("GlobalIPv6Address") for network in networks),
        is_in_swarm="com.docker.swarm.task.id" in labels,
        project_folder=labels.get("com.docker.compose.project.working_dir", ""),
        ports=tuple(_published_ports(host_config.get("PortBindings") or {})),
        binds=tuple(_mount_from(host, mount) for mount in mounts if mount.get("Type") == "bind"),
        volumes=tuple(mount["Name"] for mount in mounts if mount.get("Type") == "volume"),
        mounts=tuple(_mount_from(host, mount) for mount in mounts if mount.get("Type") in ("bind", "volume")),
        error=state.get("Error") or "",
        stop_s=USUAL_STOP_S if stop_s is None else stop_s,
        project=labels.get("com.docker.compose.project", ""),
        is_one_off=labels.get("com.docker.compose.oneoff") == "True" or bool(host_config.get("AutoRemove")),
    )


def _mount_from(host: Host, mount: dict[str, Any]) -> Bind:
    source = mount["Source"] if mount["Type"] == "bind" else volume_folder(host, mount["Name"])
    return Bind(source, mount["Destination"], is_writable=bool(mount.get("RW")))


def _published_ports(bindings: dict[str, Any]) -> Iterator[PublishedPort]:
    """Yield the ports in bindings such as {"25/tcp": [{"HostIp": "", "HostPort": "25"}]}."""
    for inner_port, places in bindings.items():
        for place in places or ():
            if inner_port.endswith("/tcp") and place.get("HostPort", "").isdecimal():
                yield PublishedPort(place.get("HostIp", ""), int(place["HostPort"]))


def is_own_mount(mount_point: str) -> bool:
    """True for a mount that Docker makes for a running container, and removes at its stop."""
    return bool(_OWN_MOUNT.fullmatch(mount_point))


def volume_folder(host: Host, name: str) -> str:
    return f"{data_root(host)}/volumes/{name}/_data"


def foreign_place_of_volume(host: Host, name: str) -> str:
    """Return where a volume keeps its data if that is not in Docker's data folder, or else ""."""
    folder = host.path(volume_folder(host, name))
    if not folder.is_dir():
        return "a volume driver's own place"
    try:
        options = _read_json(folder.with_name("opts.json"))
    except FileNotFoundError:
        return ""
    return "" if options.get("MountType") == "tmpfs" else str(options.get("MountDevice", ""))
