"""A scratch folder on the mail storage itself, for what is renamed into an entry or linked from one."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hamail.admin.mailbox.scratch import ON_STORAGE, PREFIX, private_folder, scratch_places
from hamail.system.errors import SetupError


@contextmanager
def work_folder(mount: Path) -> Iterator[Path]:
    place = mount / ON_STORAGE
    if place not in scratch_places([mount]):
        raise SetupError(f"{place} is not a folder that belongs to root", "Move it away")
    place.mkdir(exist_ok=True)
    place.chmod(0o711)
    with private_folder(place, PREFIX) as folder:
        yield folder
