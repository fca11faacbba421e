"""Keeps `python -m MODULE` working for hamail 0.5.0, the last release that named modules instead of entry points.

Its executor, its copier and its installer may outlive the upgrade, and its peers call these names over SSH. The upgrade
rewrites the files that contain them. This module can go once 0.5.0 is no longer the newest release.
"""

import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

# Maps the names that 0.5.0 starts, and that are no longer modules, to their members of EntryPoint.
MOVED = {
    "hamail.admin.backup.tidy": "TIDY",
    "hamail.admin.far.copier": "FAR_COPIER",
    "hamail.admin.far.recovery": "FAR_RECOVERY",
    "hamail.admin.far.server": "FAR_SERVER",
    "hamail.admin.far.suspended_doveadm": "FAR_SUSPENDED_DOVEADM",
    "hamail.admin.sync.__main__": "PEER",
    "hamail.cli.setup_guard": "SETUP_GUARD",
    "hamail.daemon.upkeep": "PACKAGE_HOOK",
    "hamail.machine": "INSPECT",
    "hamail.ocf.mariadb_peer": "MARIADB_PEER",
    "hamail.ocf.mariadb_stop": "MARIADB_STOP",
}
# Python imports the parents of a module first, so these exist as empty packages.
FORMER_PACKAGES = ("hamail.admin.backup", "hamail.admin.far")


class Forwarder:
    """A finder and loader for `sys.meta_path` that leads from such a name to its entry point."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if name in MOVED or name in FORMER_PACKAGES:
            return ModuleSpec(name, self, is_package=name in FORMER_PACKAGES)  # type: ignore[arg-type]
        return None

    def get_code(self, name: str) -> CodeType:
        """Return what `python -m` runs."""
        return compile(f"from hamail.entry_points import EntryPoint; EntryPoint.{MOVED[name]}.run()", name, "exec")

    def create_module(self, _spec: ModuleSpec) -> None: ...

    def exec_module(self, _module: ModuleType) -> None: ...


def install() -> None:
    # The forwarder must be asked before Python's own finders, because an upgrade may leave a former package's folder
    # behind, with only compiled files in it.
    sys.meta_path.insert(0, Forwarder())
