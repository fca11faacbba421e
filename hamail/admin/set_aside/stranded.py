"""Notes the mail that belongs in a mailbox, but is only in a set-aside entry.

Such an entry does not expire, and each backup reports that it lacks this mail.
"""

from pathlib import Path

import msgspec

from hamail.system.disk import RealDisk, write_atomically

FILE = "stranded.json"


def read(folder: Path) -> dict[str, str]:
    """Return a sentence for each user or place. `folder` is that of an entry in the first mount point."""
    try:
        return msgspec.json.decode((folder / FILE).read_bytes(), type=dict[str, str])
    except FileNotFoundError:
        return {}
    except msgspec.DecodeError:
        return {"": f"Some mail may be only in {folder}."}


def note(folder: Path, name: str, sentence: str) -> None:
    write_atomically(RealDisk(), folder / FILE, msgspec.json.encode(read(folder) | {name: sentence}))


def clear(folder: Path, name: str) -> None:
    sentences = read(folder)
    if sentences.pop(name, None):
        write_atomically(RealDisk(), folder / FILE, msgspec.json.encode(sentences))
