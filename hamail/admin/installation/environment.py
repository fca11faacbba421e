"""Find the files of the Python environment into which pip has installed hamail, and check that they are safe to use.

Root runs this code, so anyone who could change it could become root. An environment is therefore refused if a user
other than root can change any file that Python loads from it. It is also refused if the user hamail cannot read it.
"""

import csv
import json
import os
import re
import site
import stat
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from importlib import metadata
from pathlib import Path
from urllib.parse import unquote

from msgspec import Struct

from hamail import __version__
from hamail.admin.installation.files import OWN_FOLDERS, InstalledFile
from hamail.system.install_record import HOME, InstallError
from hamail.system.text.shell import shell_words
from hamail.system.trusted_files import Untrusted, trusted_path

# The folders from which hamail's services may run programs. Keep them equal to ExecPaths in the systemd units.
EXECUTABLE_FOLDERS = ("/usr/bin", "/usr/lib", "/usr/local", "/lib", "/lib64")
# Metadata files that `hamailctl install` does not copy, because they are valid only where pip created them.
NOT_COPIED = ("RECORD", "direct_url.json")
REASONS_MAX = 5


class PythonEnvironment(Struct, frozen=True, kw_only=True):
    """The Python environment from which hamail is installed."""

    interpreter: Path  # The base interpreter, outside the virtual environment.
    version: str  # Python's version, such as "3.11".
    program: Path  # The path of hamailctl.
    data: Path  # The folder share/hamail, into which pip has put hamail's data files.
    # The files of hamail and its dependencies. Each key is a path relative to site-packages.
    libraries: dict[str, Path]

    def library_files(self) -> dict[str, InstalledFile]:
        folder = f"{HOME}/lib/python{self.version}/site-packages"
        return {f"{folder}/{place}": InstalledFile(file.read_bytes()) for place, file in self.libraries.items()}


def current_environment() -> PythonEnvironment:
    """Return the Python environment that this process runs in.

    Raises InstallError if hamail must not be installed from that environment. The error lists commands that create a
    suitable environment.
    """
    interpreter = _interpreter()
    try:
        pip_files = dict(_pip_installed_files("hamail", set()))
    except metadata.PackageNotFoundError as error:
        raise _unusable_error([f"pip has not installed {error.name} here"]) from None
    program = _file_ending_with(pip_files, "/bin/hamailctl")
    agent = _file_ending_with(pip_files, "/share/hamail/agents/vip")
    is_pips_copy = pip_files.get("hamail/admin/installation/environment.py") == Path(__file__).resolve()
    if not program or not agent or not is_pips_copy:
        raise _unusable_error(["hamail runs from a source tree or from an editable installation"])
    data_folder = agent.parents[1]  # This is share/hamail.
    reasons = list(interpreter_problems(interpreter))
    if Path(__file__).is_relative_to(site.getusersitepackages()):
        reasons.append("hamail was installed with pip's option --user")
    if any(data_folder.is_relative_to(folder) or Path(folder).is_relative_to(data_folder) for folder in OWN_FOLDERS):
        reasons.append(f"pip's files in {data_folder} are in the way of the installation")
    # Collect the paths that Python reads at start-up, such as .pth files. Root runs their code too, so their
    # permissions must also be checked.
    search_path = [Path(entry).absolute() for entry in sys.path]
    startup_paths = [
        Path(sys.prefix, "pyvenv.cfg"),
        *search_path,
        *(file for path in search_path for file in path.glob("*.pth")),
    ]
    used_files = [
        Path(sys.executable),
        *(file for file in pip_files.values() if file.suffix != ".pyc" or file.exists()),
    ]
    write_problems = non_root_write_problems([*used_files, *filter(Path.exists, startup_paths)])
    reasons += write_problems or unreadable_path_problems(used_files)
    if reasons:
        raise _unusable_error(reasons)
    return PythonEnvironment(
        interpreter=interpreter,
        version=sysconfig.get_python_version(),
        program=program,
        data=data_folder,
        libraries={
            relative_path: file
            for relative_path, file in pip_files.items()
            if not relative_path.startswith(("../", "/")) and file.suffix != ".pyc" and file.name not in NOT_COPIED
        },
    )


def _file_ending_with(pip_files: dict[str, Path], ending: str) -> Path | None:
    return next((file for relative_path, file in pip_files.items() if relative_path.endswith(ending)), None)


def _interpreter() -> Path:
    return Path(getattr(sys, "_base_executable", sys.executable)).resolve()


def _pip_installed_files(name: str, seen: set[str]) -> Iterator[tuple[str, Path]]:
    """Yield the files that pip has installed for a distribution and for all its dependencies."""
    distribution = metadata.distribution(name)
    if distribution.name in seen:
        return
    seen.add(distribution.name)
    folder = Path(str(distribution.locate_file("")))
    if (listing := distribution.read_text("RECORD")) is not None:
        # Parse RECORD directly. Since Python 3.12, `distribution.files` omits missing files, which would hide damage.
        relative_paths = [row[0] for row in csv.reader(listing.splitlines()) if row]
    elif legacy := distribution.read_text("installed-files.txt"):
        # There is no RECORD file if pip before 23.1 installed the library by running setup.py. In that case
        # installed-files.txt lists the files, relative to the egg-info folder.
        info = next(folder.glob(f"{distribution.name.replace('-', '_')}-*.egg-info")).name
        relative_paths = [os.path.normpath(f"{info}/{line}") for line in legacy.splitlines()]
    else:
        raise metadata.PackageNotFoundError(name)
    yield from ((relative_path, (folder / relative_path).resolve()) for relative_path in relative_paths)
    for requirement in distribution.requires or ():
        # A requirement looks like "colorama>=0.4; sys_platform == 'win32'".
        dependency = re.split(r"[^\w.-]", requirement)[0]
        condition = requirement.partition(";")[2]
        # Include a conditional dependency only if it is installed, because pip has already evaluated its condition.
        if not condition or ("extra" not in condition and any(metadata.distributions(name=dependency))):
            yield from _pip_installed_files(dependency, seen)


def interpreter_problems(interpreter: Path) -> Iterator[str]:
    if not any(interpreter.is_relative_to(Path(folder).resolve()) for folder in EXECUTABLE_FOLDERS):
        yield f"the services may run programs only from {', '.join(EXECUTABLE_FOLDERS)}, but Python is {interpreter}"
    yield from non_root_write_problems([interpreter]) or unreadable_path_problems([interpreter])


def non_root_write_problems(paths: Iterable[Path]) -> list[str]:
    """Return a message for each path that a user other than root can change, directly or through a parent folder."""
    problems = []
    for path in paths:
        try:
            trusted_path(path)
        except Untrusted as error:
            problems.append(str(error))
    return problems


def unreadable_path_problems(paths: Iterable[Path]) -> list[str]:
    """Return a message for each path or parent folder that the user hamail, who runs hamaild, cannot read."""
    problems = []
    for path in sorted({part for whole in paths for part in (whole, *whole.parents)}):
        mode = path.stat().st_mode & 0o777
        needed = stat.S_IXOTH if path.is_dir() else stat.S_IROTH
        if not mode & needed:
            problems.append(f"{path} cannot be read by the user hamail (mode {mode:03o})")
    return problems


def _unusable_error(reasons: list[str]) -> InstallError:
    reason = "a server must not run hamail from this Python environment; nothing was changed"
    return InstallError(reason, reinstall_commands(), tuple(dict.fromkeys(reasons))[:REASONS_MAX])


def reinstall_commands() -> str:
    """Return the commands that install the same version of hamail in a usable environment."""
    pythons = (_interpreter(), *sorted(Path("/usr/bin").glob("python3.1[1-9]")))
    python = next((path for path in pythons if not any(interpreter_problems(path))), Path("/usr/bin/python3"))
    origin = _install_source()
    venv = _unused_folder("hamail-venv")
    pipx = _unused_folder("hamail-pipx")
    source = shell_words(origin)
    absent = origin.startswith(("/", "./")) and not os.path.lexists(origin)
    preface = f"There is no {source}, so put the path of hamail's wheel in its place.\n" if absent else ""
    return preface + (
        "Run these commands as root. With pip:\n"
        f"  umask 022\n  {python} -m venv {venv}\n  {venv}/bin/pip install {source}\n  {venv}/bin/hamailctl install\n"
        "Or with pipx:\n"
        f"  umask 022\n  PIPX_HOME={pipx} PIPX_BIN_DIR={pipx}/bin pipx install --python {python} {source}\n"
        f"  {pipx}/bin/hamailctl install"
    )


def _unused_folder(name: str) -> Path:
    """Return an unused path for a new Python environment. An existing folder might have an unsafe owner or mode."""
    parents = map(Path, ("/opt", "/usr/local/lib"))
    parent = next(
        (path for path in parents if not (non_root_write_problems([path]) or unreadable_path_problems([path]))),
        Path("/usr/lib"),
    )
    path = parent / name
    number = 1
    while path.exists():
        number += 1
        path = parent / f"{name}-{number}"
    return path


def _install_source() -> str:
    """Return the path or URL that pip installed hamail from, for use in a new `pip install` command.

    `pip install hamail` would not work, because hamail is not on PyPI.
    """
    texts = (distribution.read_text("direct_url.json") for distribution in metadata.distributions(name="hamail"))
    origin = json.loads(next(filter(None, texts), "{}"))
    if vcs := origin.get("vcs_info"):
        revision = vcs.get("requested_revision")
        return f"{vcs['vcs']}+{origin['url']}" + (f"@{revision}" if revision else "")
    url: str = origin.get("url", f"./hamail-{__version__}-py3-none-any.whl")
    return unquote(url.removeprefix("file://")) if url.startswith("file://") else url
