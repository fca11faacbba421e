"""Replaces containers with new ones from the same image, with the same settings and volumes.

A power cut can damage a file in a container's own layer, and suites write their settings only into a new container. So
no restart and no move repairs that. The plan is first noted on the storage, and `finish` completes it on any node.
"""

import time
from collections.abc import Collection, Iterable
from urllib.parse import urlencode

from hamail.ocf.agent import Call
from hamail.services.containers import memory
from hamail.services.docker import api, blueprint, running, stray_mail
from hamail.services.docker.engine import Container
from hamail.system.errors import HamailError

ONCE_IN_S = 3600  # A fault that comes back within this time gets the other remedies.
OLD_LAYERS = "hamail-old-layer"  # The images with this name keep what the last replaced containers had written.
API_S = 15.0
_DELETED = 2  # The kind of change in Docker's list for a container's layer.


def begin(call: Call, suspects: Iterable[Container]) -> bool:
    """Begin to recreate those of the containers for which that is safe. Return False if there are none."""
    known = memory.load(call)
    if known.unfinished or abs(time.time() - known.recreated_at_s) < ONCE_IN_S:
        return False
    # The users of Compose expect that a container is replaced. A container that was made by hand may hold anything.
    chosen = [one for one in suspects if one.project and one.is_in_use and not one.is_stopped_by_hand]
    if not chosen or not memory.change(call, recreated_at_s=time.time()):
        return False
    try:
        chosen = [one for one in chosen if is_replaceable(one)]
        for one in chosen:
            query = urlencode({"container": one.id, "repo": OLD_LAYERS, "tag": one.name, "pause": "false"})
            api.ask("POST", f"/commit?{query}", None, min(API_S, call.remaining_s()))
        plan = blueprint.describe({one.id: True for one in chosen})
    except HamailError as error:
        call.warn(f"the containers cannot be recreated: {error}")
        return False
    if not chosen or not memory.change(call, unfinished=plan, old_ids=[one.id for one in chosen]):
        return False
    names = " and ".join(one.name for one in chosen)
    call.warn(f"hamail is recreating {names}, because mail does not work. The image {OLD_LAYERS} keeps the old files")
    return True


def is_replaceable(container: Container) -> bool:
    """False if the container has mail without a volume, or if another one lives in its network."""
    others = api.ask("GET", "/containers/json?all=true", limit_s=API_S)
    if any(other["HostConfig"]["NetworkMode"] == f"container:{container.id}" for other in others):
        return False
    process = running.process_of_each_container().get(container.id)
    is_in_memory = process is not None and any(stray_mail.mail_without_volume(container, process))
    return not is_in_memory and not _has_mail_in_layer(container.id)


def _has_mail_in_layer(identity: str) -> bool:
    changes = api.ask("GET", f"/containers/{identity}/changes", limit_s=API_S) or ()
    return any(one["Kind"] != _DELETED and stray_mail.is_sign_of_mail(one["Path"]) for one in changes)


def finish(call: Call) -> str:
    """Complete a recreation, if one has begun. Return why it is still unfinished, or ""."""
    known = memory.load(call)
    plan = known.unfinished
    if plan is None:
        return ""
    try:
        if known.old_ids:
            _remove(call, known.old_ids)
            blueprint.create_missing(plan)
            memory.change(call, old_ids=[])
        for container in plan.containers:  # Docker starts no container on its own that has never run.
            if api.find(f"/containers/{container.name}/json"):  # An administrator may have removed it since.
                api.ask("POST", f"/containers/{container.name}/start", limit_s=call.remaining_s(API_S))
    except HamailError as error:
        return f"{' and '.join(one.name for one in plan.containers)} is not recreated yet: {error}"
    memory.change(call, unfinished=None)
    return ""


def _remove(call: Call, identities: Collection[str]) -> None:
    """Docker goes on with a stop that takes longer than this action, and the next action finds it done."""
    for identity in identities:
        if api.find(f"/containers/{identity}/json"):
            api.ask("POST", f"/containers/{identity}/stop", limit_s=call.remaining_s() / 2)
            if not _has_mail_in_layer(identity):  # Otherwise it stays, and is started again.
                api.ask("DELETE", f"/containers/{identity}")
