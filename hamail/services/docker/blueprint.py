"""Describes containers so that another Docker can create them again, with their images, networks and volumes.

The description comes from Docker, and not from the Compose files, which may have been edited since. It keeps Compose's
labels, so Compose takes the new containers for its own. The functions raise HamailError or OSError,
and can be repeated.
"""

import os
import stat
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from msgspec import Struct
from msgspec.structs import replace

from hamail.services.docker import api, engine
from hamail.system import programs
from hamail.system.errors import SetupError
from hamail.system.host import Host

CLIENT = "docker"  # Only this program knows the administrator's logins at registries.
PULL_S = 3600.0
OWN_NETWORKS = ("bridge", "host", "none")  # Every Docker has these.
_NETWORK_KEYS = ("Name", "Driver", "IPAM", "Options", "Labels", "EnableIPv6", "Internal", "Attachable")
_ENDPOINT_KEYS = ("IPAMConfig", "Aliases", "Links", "DriverOpts")


class Image(Struct, frozen=True, kw_only=True):
    name: str  # As the container names it, usually with a tag.
    id: str
    digests: tuple[str, ...] = ()  # Such as "mariadb@sha256:…". An image that was built locally may have none.


class SavedContainer(Struct, frozen=True, kw_only=True):
    name: str
    image: Image
    request: dict[str, Any]  # The body of Docker's request to create it. Its variables may hold secrets.
    endpoints: dict[str, Any] = {}  # Its settings in each network.
    runs: bool = True
    compose_files: list[str] = []  # The real paths of those that exist.


class Blueprint(Struct, frozen=True, kw_only=True):
    """This is a stored format."""

    containers: list[SavedContainer] = []  # In the order of their creation, because one may use another's network.
    networks: list[dict[str, Any]] = []
    volumes: list[dict[str, Any]] = []

    @property
    def images(self) -> list[Image]:
        return list(dict.fromkeys(container.image for container in self.containers))


def describe(running: Mapping[str, bool]) -> Blueprint:
    """Describe the containers with these IDs. The values say whether each is meant to run."""
    details = sorted((api.ask("GET", f"/containers/{one}/json") for one in running), key=lambda one: one["Created"])
    names = {one["Id"]: one["Name"].removeprefix("/") for one in details}
    containers = [_describe_container(one, names, runs=running[one["Id"]]) for one in details]
    network_names = {name for container in containers for name in container.endpoints}.difference(OWN_NETWORKS)
    networks = (api.ask("GET", f"/networks/{name}") for name in sorted(network_names))
    volume_names = {mount["Name"] for one in details for mount in one["Mounts"] if mount["Type"] == "volume"}
    volumes = (api.ask("GET", f"/volumes/{name}") for name in sorted(volume_names))
    return Blueprint(
        containers=containers,
        networks=[{key: network[key] for key in _NETWORK_KEYS} for network in networks],
        volumes=[{"Name": one["Name"], "Labels": one["Labels"], "DriverOpts": one["Options"]} for one in volumes],
    )


def _describe_container(details: dict[str, Any], names: Mapping[str, str], *, runs: bool) -> SavedContainer:
    config = details["Config"]
    host_config = details["HostConfig"]
    if details["Id"].startswith(config["Hostname"]):
        config["Hostname"] = ""
    kind, _, other = host_config["NetworkMode"].partition(":")
    if other in names:
        host_config["NetworkMode"] = f"{kind}:{names[other]}"
    _name_all_volumes(host_config, details["Mounts"])
    networks = details["NetworkSettings"]["Networks"] or {}
    compose_files = (config["Labels"] or {}).get("com.docker.compose.project.config_files", "").split(",")
    image = api.find(f"/images/{details['Image']}/json") or {}
    return SavedContainer(
        name=names[details["Id"]],
        image=Image(name=config["Image"], id=details["Image"], digests=tuple(image.get("RepoDigests") or ())),
        request=config | {"HostConfig": host_config},
        endpoints={name: {key: settings.get(key) for key in _ENDPOINT_KEYS} for name, settings in networks.items()},
        runs=runs,
        compose_files=[os.path.realpath(file) for file in compose_files if Path(file).is_file()],
    )


def _name_all_volumes(host_config: dict[str, Any], mounts: Iterable[Mapping[str, Any]]) -> None:
    """Write out the anonymous volumes, and the mounts of other containers. Docker would otherwise make empty ones."""
    listed = {mount["Target"].rstrip("/"): mount for mount in host_config.get("Mounts") or ()}
    bound = {bind.split(":")[1].rstrip("/") for bind in host_config.get("Binds") or () if ":" in bind}
    for mount in mounts:
        source = mount.get("Name") or mount["Source"]
        target = mount["Destination"]
        if target in listed and mount["Type"] == "volume":
            listed[target]["Source"] = source
        elif target not in listed and target not in bound and mount["Type"] != "tmpfs":
            bind = f"{source}:{target}:{'rw' if mount['RW'] else 'ro'}"
            host_config["Binds"] = [*(host_config.get("Binds") or ()), bind]
    host_config["VolumesFrom"] = None


def lacking(blueprint: Blueprint) -> Blueprint:
    """Return the blueprint with only those containers that Docker does not have."""
    missing = [container for container in blueprint.containers if not api.find(f"/containers/{container.name}/json")]
    return replace(blueprint, containers=missing)


def local_id(image: Image) -> str:
    """Return this Docker's ID of exactly that image, or "". It depends on the image store."""
    found = (api.find(f"/images/{name}/json") for name in (image.id, *image.digests))
    return next((str(details["Id"]) for details in found if details), "")


def fetch_images(images: Iterable[Image], progress: Callable[[str], None]) -> list[str]:
    """Pull the missing images by their digests. Return a warning for each that another of its name stands in for."""
    warnings = []
    missing = []
    for image in images:
        cause = "it comes from no registry"
        for digest in image.digests:
            if not local_id(image):
                progress(f"Pulling {image.name}")
                cause = programs.run([CLIENT, "pull", "--quiet", digest], PULL_S).last_line
        if local_id(image):
            continue
        if api.find(f"/images/{image.name}/json"):
            warnings.append(f"This server's image {image.name} is used, although it is not exactly the saved one.")
        else:
            missing.append(f"{image.name}: {cause}")
    if missing:
        hint = "Pull, build or load them under these names, and repeat the command"
        raise SetupError("some images of the containers cannot be fetched", hint, tuple(missing))
    return warnings


def _name_for_creation(image: Image) -> str:
    """Return the image's own name, unless that has passed to a newer image, which would upgrade the container."""
    wanted = local_id(image)
    named = api.find(f"/images/{image.name}/json")
    if not wanted or (named and named["Id"] == wanted):
        return image.name
    if named or "@" in image.name or image.name == image.id:
        return wanted
    api.ask("POST", f"/images/{wanted}/tag?{urlencode({'repo': image.name})}")
    return image.name


def create_missing(blueprint: Blueprint) -> None:
    """Create the volumes, networks and containers that Docker lacks. The images must be there."""
    for volume in blueprint.volumes:
        if not api.find(f"/volumes/{volume['Name']}"):
            _create_volume(volume)
    for network in blueprint.networks:
        if not api.find(f"/networks/{network['Name']}"):
            api.ask("POST", "/networks/create", network)
    for container in blueprint.containers:
        _create(container)


def _create_volume(volume: dict[str, Any]) -> None:
    """Docker keeps the files that are in the volume's folder already, but gives the folder itself to root."""
    folder = Path(engine.volume_folder(Host(), volume["Name"]))
    status = folder.stat() if folder.exists() else None
    api.ask("POST", "/volumes/create", volume)
    if status:
        os.chown(folder, status.st_uid, status.st_gid)
        folder.chmod(stat.S_IMODE(status.st_mode))


def _create(container: SavedContainer) -> None:
    path = f"/containers/{container.name}/json"
    if not api.find(path):
        mode = container.request["HostConfig"]["NetworkMode"]
        first = {name: settings for name, settings in container.endpoints.items() if name == mode}
        request = container.request | {"Image": _name_for_creation(container.image)}
        request["NetworkingConfig"] = {"EndpointsConfig": first}  # Before version 25, Docker takes only one here.
        api.ask("POST", f"/containers/create?name={container.name}", request)
    details = api.ask("GET", path)
    if details["State"]["Status"] == "created":
        for name in container.endpoints.keys() - details["NetworkSettings"]["Networks"].keys():
            request = {"Container": container.name, "EndpointConfig": container.endpoints[name]}
            api.ask("POST", f"/networks/{name}/connect", request)


def start(blueprint: Blueprint) -> None:
    """Start the containers that are meant to run. From then on, their restart policies apply."""
    for container in blueprint.containers:
        if container.runs:
            api.ask("POST", f"/containers/{container.name}/start")
