"""Keeps some containers stopped while their Docker keeps running, also over a reboot.

Docker would start them again by their restart policies, so those are set to "no". RECORD has the former policies from
before the first change until after the last. It goes by names, which outlast a recreation. The functions raise
HamailError or OSError, and can be repeated.
"""

from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

from hamail.ocf import unit_inhibit
from hamail.services.docker import api, running
from hamail.services.docker.engine import Container
from hamail.system.disk import RealDisk
from hamail.system.stored_records import EssentialRecord

RECORD = unit_inhibit.STOPPED / "containers.json"
NEVER = "no"  # The restart policy with which Docker never starts a container.


class Former(NamedTuple):
    """How a container was before it was stopped."""

    policy: str
    was_running: bool


_POLICIES = EssentialRecord(
    dict[str, Former], "Remove it, and create the containers again, which restores their restart policies"
)


def recorded() -> dict[str, Former]:
    return _POLICIES.read(RECORD) or {}


def begin(containers: Collection[Container], limit_s: float) -> None:
    """Stop these containers. Each gets its own time for that, but at most `limit_s`."""
    running_ids = running.process_of_each_container().keys()
    lasting = [container for container in containers if container.starts_with_docker]
    to_stop = [container for container in containers if container.id in running_ids or container.is_restarting]
    record = recorded()
    for container in (*lasting, *to_stop):
        # One that Docker has not started yet, as during the boot, counts as running.
        now = Former(container.restart_policy, container in to_stop or not container.is_stopped_by_hand)
        if container.name not in record or container.restart_policy != NEVER:
            record[container.name] = record.get(container.name, now)._replace(policy=now.policy)
    _POLICIES.write(RECORD, record)
    for container in (*lasting, *to_stop):
        _set_policy(container.name, NEVER)

    def stop(container: Container) -> None:
        stop_s = limit_s if container.stop_s < 0 else min(container.stop_s, limit_s)
        with suppress(api.NotFound):
            api.ask("POST", f"/containers/{container.id}/stop?t={int(stop_s)}")

    with ThreadPoolExecutor(len(containers) or 1) as pool:
        list(pool.map(stop, containers if lasting or to_stop else ()))


def end(*, start: bool) -> None:
    """Give the containers their policies back. With `start`, start those that ran, even if one of them fails."""
    record = recorded()
    for name, former in record.items():
        _set_policy(name, former.policy)
    with ThreadPoolExecutor(len(record) or 1) as pool:
        starts = [pool.submit(_start, name) for name, former in record.items() if start and former.was_running]
    for done in starts:
        done.result()
    with suppress(FileNotFoundError):
        RECORD.unlink()
        RealDisk().sync_directory(RECORD.parent)


def _set_policy(name: str, policy: str) -> None:
    with suppress(api.NotFound):
        api.ask("POST", f"/containers/{name}/update", {"RestartPolicy": {"Name": policy}})


def _start(name: str) -> None:
    with suppress(api.NotFound):
        api.ask("POST", f"/containers/{name}/start")
