"""Tests a daemon.json before sync installs it or hands it out. Docker is neither started nor asked to reload."""

from collections.abc import Callable, Sequence

from hamail.services.docker import engine, rules
from hamail.system import programs
from hamail.system.errors import SetupError
from hamail.system.host import Host, is_below


def data_root_on_storage(host: Host, mounts: Sequence[str]) -> str:
    """Return Docker's data folder, or "" if the settings are unreadable or the folder does not lead to the storage."""
    try:
        folder = engine.data_root(host)
    except OSError:
        return ""
    return folder if _leads_to_storage(host, folder, mounts) else ""


def _leads_to_storage(host: Host, folder: str, mounts: Sequence[str]) -> bool:
    return not mounts or any(is_below(host.real_path(folder), host.real_path(mount)) for mount in mounts)


def require_usable(host: Host, mounts: Sequence[str], former_root: str, run: Callable[..., programs.Result]) -> None:
    """Raise SetupError unless Docker would start with its settings, and would find the stack's data.

    `former_root` is the result of `data_root_on_storage` before the change. If it is "", the change may be a repair.
    """
    driver = engine.driver_of_pair(host)
    try:
        settings = engine.read_settings(host)
        folders = engine.data_folders(host, driver)
    except OSError as error:
        raise SetupError(f"{error.filename} cannot be read: {error.strerror}") from None
    if programs.is_installed(engine.PROGRAM):
        done = run(engine.PROGRAM, "--validate", f"--config-file={host.path(engine.SETTINGS)}")
        lacks_option = "unknown flag: --validate" in done.output  # Docker has it since version 23.
        if done.code and not lacks_option:
            raise SetupError(f"{engine.PROGRAM} would not start: {done.last_line}")
    for problem in rules.problems_of_node(settings, driver):
        raise SetupError(problem)
    data_root = engine.data_root(host)
    if former_root not in ("", data_root):
        raise SetupError(f'"data-root" in {engine.SETTINGS} must stay {former_root}, where the stack has its data')
    for folder in folders:
        if not _leads_to_storage(host, folder, mounts):
            raise SetupError(f"Docker's data folder {folder} does not lead to the storage")
