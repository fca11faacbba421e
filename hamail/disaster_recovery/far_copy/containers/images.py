"""Keeps on a far server the description of the main site's containers, and their images.

The description names only images that are here. The caller must hold the lock of the server's state.
"""

import os
import re
from contextlib import suppress
from urllib.parse import urlencode

from msgspec.structs import replace

from hamail.admin.mail_store import room
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.services.docker import api, blueprint, engine, mail_ports
from hamail.services.docker.blueprint import Blueprint, SavedContainer
from hamail.system import programs
from hamail.system.errors import SetupError
from hamail.system.stored_records import EssentialRecord

# An image's ID depends on Docker's image store. So each image is tagged here with the ID that it has on the main site.
REPOSITORY = "hamail-far"
_ID = re.compile(r"sha256:([0-9a-f]{64})")

_BLUEPRINT = EssentialRecord(Blueprint, "Remove it. The main site then sends it again", makes_folder=True)


def _tag_of(main_id: str) -> str:
    digest = _ID.fullmatch(main_id)
    if digest is None:
        raise SetupError(f"{main_id[:100]!r} is not the ID of an image")
    return f"{REPOSITORY}:{digest[1]}"


def _own_id(main_id: str) -> str:
    return str((api.find(f"/images/{_tag_of(main_id)}/json") or {}).get("Id", ""))


def _tag(image: str, name: str) -> None:
    api.ask("POST", f"/images/{image}/tag?{urlencode({'repo': name})}")


def _for_this_server(container: SavedContainer) -> SavedContainer:
    """Return a container with this Docker's image, and with its public ports at all addresses."""
    for bindings in (container.request["HostConfig"].get("PortBindings") or {}).values():
        for binding in bindings or ():
            if mail_ports.is_public(binding["HostIp"]) and binding["HostIp"] not in engine.ANY_ADDRESS:
                binding["HostIp"] = ""
    container.request["HostConfig"]["CgroupParent"] = ""
    return replace(container, image=replace(container.image, id=_own_id(container.image.id), digests=()))


class Images:
    """The methods raise HamailError or OSError, and can be repeated."""

    def __init__(self, state: FarState) -> None:
        self._state = state
        self._file = state.folder / "containers.json"
        self._part_file = state.folder / "image.part"

    @property
    def blueprint(self) -> Blueprint:
        """The containers that a takeover starts. There are none until the first images have arrived."""
        return _BLUEPRINT.read(self._file) or Blueprint()

    def receive(self, described: Blueprint) -> list[str]:
        """Return the IDs of the missing images. If there are none, keep the description, and drop all other images."""
        wanted = {image.id for image in described.images}
        if missing := sorted(image for image in wanted if not _own_id(image)):
            return missing
        own = replace(described, containers=list(map(_for_this_server, described.containers)))
        for image in own.images:
            if "@" not in image.name and not image.name.startswith("sha256:"):
                _tag(image.id, image.name)  # Compose would otherwise go back to an older image of that name.
        earlier = self.blueprint
        if own != earlier:
            for network in earlier.networks:
                with suppress(api.NotFound):
                    api.ask("DELETE", f"/networks/{network['Name']}")
            _BLUEPRINT.write(self._file, own)
        # Docker resets the owner of a new volume's folder, so this must come before a takeover completes the tree.
        blueprint.create_missing(replace(own, containers=[]))
        tags = {tag for image in api.ask("GET", "/images/json") for tag in image["RepoTags"] or ()}
        for tag in tags.difference(map(_tag_of, wanted)):
            if tag.startswith(f"{REPOSITORY}:"):
                with suppress(api.DockerError):  # Another container may use it.
                    api.ask("DELETE", f"/images/{tag}")
        return []

    def write_part(self, offset: int, data: bytes) -> None:
        self._part_file.touch(0o600)
        with self._part_file.open("ab") as file:
            if offset not in (0, file.tell()):
                raise SetupError("two images were sent at the same time")
            file.truncate(offset)
            room.require(self._state.folder, len(data), "for an image")
            file.write(data)

    def load(self, main_id: str) -> None:
        """Load the parts that have arrived. The tag comes last, because Docker unpacks an image without a sync."""
        try:
            command = [blueprint.CLIENT, "load", "--quiet", "--input", str(self._part_file)]
            loaded = _ID.search(programs.run(command, blueprint.PULL_S).check().stdout)
        finally:
            self._part_file.unlink(missing_ok=True)
        if loaded is None:
            raise SetupError("Docker has found no image in what was sent")
        os.sync()
        _tag(loaded[0], _tag_of(main_id))
