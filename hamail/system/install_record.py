"""Reads the record of what hamail has installed on this machine, and checks that the installation is complete."""

import os
import re
import sys
from pathlib import Path

from msgspec import Struct

from hamail import __version__
from hamail.system.errors import SetupError
from hamail.system.packages.package_manager import FILE_LISTS
from hamail.system.stored_records import EssentialRecord, UnusableRecord
from hamail.system.text.shell import shell_words

ROOT = Path("/")
HOME = "/usr/lib/hamail"
# The file that records what `hamailctl install` has installed. packaging/deb/preinst also uses this path.
PATH = Path(HOME, "installed.json")
# dpkg's list of hamail's files, which exists from the package's installation until it is purged.
PACKAGE_LIST = f"{FILE_LISTS}/hamail.list"
# The installation is incomplete if one of these is missing.
ESSENTIAL = (f"{HOME}/bin/python", f"{HOME}/bin/hamaild", "/usr/lib/systemd/system/hamaild.service", "/var/lib/hamail")


class InstallError(SetupError):
    """The installation did not succeed. `refused` is True if it was never attempted."""

    def __init__(self, reason: str, hint: str = "", reasons: tuple[str, ...] = (), *, refused: bool = True) -> None:
        super().__init__(reason, hint, reasons)
        self.refused = refused


class InstallRecord(Struct, frozen=True, kw_only=True):
    """The record of what `hamailctl install` has installed. Later versions read it to remove obsolete files."""

    version: str
    program: str  # The path of the hamailctl that pip has installed.
    items: tuple[str, ...]  # The installed files, and the folders that belong entirely to hamail.
    folders: tuple[str, ...] = ()  # Parent folders that had to be created. They are removed only if empty.
    configuration: dict[str, str] = {}  # Maps each configuration file to the SHA-256 of its installed content.
    finished: bool = False


# `read` gives the remedy, because that names the running program.
RECORD = EssentialRecord(InstallRecord, remedy="", mode=0o644)


def under_root(root: Path, path: str | Path) -> Path:
    return root / Path(path).relative_to("/")


def read(root: Path) -> InstallRecord | None:
    """Return what `hamailctl install` has recorded, or None if it has not been used here. Raises InstallError."""
    try:
        return RECORD.read(under_root(root, PATH))
    except (OSError, UnusableRecord) as error:
        raise InstallError(str(error), f"Delete it, then run: {install_command()}") from error


def install_command() -> str:
    """Return the `hamailctl install` command for hints, with a full path, as pip's environment is rarely on PATH."""
    program = Path(sys.argv[0])
    return f"{shell_words(program.absolute()) if program.name == 'hamailctl' else 'hamailctl'} install"


def is_newer(version: str) -> bool:
    """True if `version` is later than the running one. A pre-release such as 1.0.dev0 comes before 1.0."""

    def order(text: str) -> tuple[list[int], bool]:
        public, _, _ = text.partition("+")  # For "1.0rc1+local", this is "1.0rc1".
        release = re.split(r"[^\d.]", public)[0]  # And this is "1.0".
        numbers = [int(part) for part in release.split(".") if part]
        is_final = not re.search(r"a|b|rc|dev", public)
        return numbers, is_final

    return order(version) > order(__version__)


def installation_problem() -> InstallError | None:
    """Return the installation problem that keeps this machine from becoming a node, or None if there is none."""
    hint = f"To complete it, run as root: {install_command()}"
    if under_root(ROOT, PACKAGE_LIST).exists():
        hint = "Install the Debian package again, or purge it before you use pip"
    # List the essential files that are missing. Path.exists is avoided, as it raises for an inaccessible folder.
    if missing := tuple(f"{path} is missing" for path in ESSENTIAL if not os.path.exists(under_root(ROOT, path))):  # noqa: PTH110
        return InstallError("the installation of hamail is incomplete", hint, missing)
    try:
        record = read(ROOT)
    except InstallError as error:
        return error
    if record and not record.finished:
        return InstallError("the installation of hamail was interrupted", hint)
    if record and record.version != __version__:
        if is_newer(record.version):
            hint = "Use the installed one: /usr/bin/hamailctl"
        return InstallError(f"this is hamailctl {__version__}, but the installation has version {record.version}", hint)
    return None
