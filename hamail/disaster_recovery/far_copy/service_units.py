"""The units for the data of a group's other services, such as Redis, OpenLDAP and a webmail's SQLite file.

Such a unit has its files as they were at one instant. That is what the service would find after a power cut.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from hamail.admin.mail_store.store import Store
from hamail.core.model.cluster_spec import GroupSpec
from hamail.disaster_recovery.backup import service_data
from hamail.disaster_recovery.far_copy.containers import folders as stack_folders
from hamail.disaster_recovery.far_copy.history.format import escape
from hamail.disaster_recovery.far_copy.sending.units import Unit, UnitKind
from hamail.services.companions import bind_mounts, stored
from hamail.services.companions.model import Companion, companions_in, without_stand_ins_of_services


def services_of(group: GroupSpec) -> list[list[Companion]]:
    """Return the systemd units of each service. Those with the same folders belong together."""
    services: dict[tuple[str, ...], list[Companion]] = {}
    for companion in without_stand_ins_of_services(companions_in([group])):
        services.setdefault(companion.folders, []).append(companion)
    return list(services.values())


def places_in(store: Store) -> list[Path]:
    """Return the places on the storage that each hold one folder of a service, with its record."""
    records = (record for mount in store.mounts for record in mount.glob(f"{bind_mounts.TOP}/*/{stored.RECORD}"))
    return sorted(record.parent for record in records)


def _places_of(companion: Companion, mounts: Sequence[Path]) -> set[Path]:
    return {bind_mounts.source_of(mount, folder).parent for mount in mounts for folder in companion.folders}


def _unit(owner: str, places: Sequence[Path]) -> Unit:
    name = UnitKind.SERVICE.name_for(places[0].name)
    return Unit(name=name, kind=UnitKind.SERVICE, owner=owner, tops=tuple(escape(str(place)) for place in places))


def units_of(store: Store) -> Iterator[Unit]:
    """Yield a unit for each service, and for each other place, whose service may be newer than `store`."""
    left = places_in(store)
    for companion, *_ in services_of(store.group):
        own = [place for place in left if place in _places_of(companion, store.mounts)]
        left = [place for place in left if place not in own]
        if own:
            yield _unit(f"the data of {companion.kind.title}", own)
    for place in left:
        yield _unit(f"the data in {escape(str(place))}", [place])


def halted(group: GroupSpec, mounts: Sequence[Path], unit: Unit) -> AbstractContextManager[None]:
    """Halt the programs that write to a unit's files during the block, but for a few seconds at most."""
    writers = stack_folders.writers_of(group, unit)
    for companion in companions_in([group]):
        tops = {escape(str(place)) for place in _places_of(companion, mounts)}
        if not companion.is_stand_in and not tops.isdisjoint(unit.tops):
            writers.append(companion.unit)
    return service_data.halted(writers) if writers else nullcontext()
