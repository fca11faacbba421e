"""Finds and starts the systemd unit of a single Postfix instance, and refreshes the instance's chroot.

Other instances are not affected. The units depend on the Debian release:
- Debian 12: postfix@-.service runs /etc/postfix, and postfix@NAME.service runs the instance that postmulti knows as
  NAME. postfix.service runs nothing itself, but passes commands on to those units.
- Debian 13: postfix.service runs /etc/postfix, and postfix@X.service runs /etc/postfix-X.

Any other instance gets a transient unit.
"""

import os
import re
from collections.abc import Sequence
from pathlib import Path

from hamail.ocf import systemd_units, unit_inhibit
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import require_program, run
from hamail.services.base.mail_agent_helpers import ProgramRunner
from hamail.services.postfix import commands
from hamail.services.postfix.settings import CONFIG, read_main, split_list_value
from hamail.system.systemd import transient

UNIT = commands.UNIT
INSTANCE_UNIT = commands.MAIN_INSTANCE_UNIT
TRANSIENT_UNIT_PREFIX = "hamail-postfix-"
ANY_UNIT = "postfix*.service"
POSTCONF_S = 5.0


def unit_for(folder: str) -> str:
    """Return the instance's unit, or "" if the distribution has no unit for Postfix. systemd must be running."""
    folder = os.path.normpath(folder)
    main_unit = systemd_units.query_state(UNIT)
    # This is True on Debian 13. On Debian 12, postfix.service is a oneshot unit that runs nothing.
    runs_postfix = main_unit.load == "loaded" and main_unit.kind != "oneshot"
    if folder == CONFIG:
        if not runs_postfix and systemd_units.query_state(INSTANCE_UNIT).load == "loaded":
            return INSTANCE_UNIT
        return UNIT if main_unit.load == "loaded" else ""
    if runs_postfix:
        suffix = folder.removeprefix(f"{CONFIG}-")
        name = _systemd_escape(suffix) if suffix != folder else ""
    else:
        name = _postmulti_name(folder)
    unit = f"postfix@{name}.service"
    if name and systemd_units.query_state(unit).load == "loaded":
        return unit
    return f"{TRANSIENT_UNIT_PREFIX}{_systemd_escape(folder.lstrip('/'))}.service"


def _systemd_escape(text: str) -> str:
    """Escape a path for a unit's name, as systemd-escape does. For example, "a/b-c" becomes "a-b\\x2dc"."""
    coded = re.sub(rb"[^A-Za-z0-9:_./]", lambda match: b"\\x%02x" % match[0][0], os.fsencode(text))
    return coded.decode().replace("/", "-")


def _postmulti_name(folder: str) -> str:
    """Return the instance's name in postmulti, or "" if postmulti would not start the instance."""
    names = ("multi_instance_name", "multi_instance_enable", "multi_instance_directories")
    own, primary = (read_main(ProgramRunner(POSTCONF_S), where, *names) for where in (folder, CONFIG))
    listed = folder in map(os.path.normpath, split_list_value(primary.get("multi_instance_directories", "")))
    enabled = own.get("multi_instance_enable", "").lower() == "yes"
    return own.get("multi_instance_name", "") if listed and enabled else ""


def drop_in_name(unit: str) -> str:
    """Return the service name that hamail's systemd drop-in for `unit` uses, or "" if the unit has no drop-in."""
    return unit_inhibit.service_of(unit) if unit == UNIT or unit.startswith("postfix@") else ""


def start(unit: str, folder: str, seconds: float) -> None:
    """Start the instance's systemd unit."""
    if unit.startswith(TRANSIENT_UNIT_PREFIX):
        _start_transient(unit, folder, seconds)
        return
    systemd_units.start(unit, seconds)


def start_wrapper_unit(unit: str) -> None:
    """On Debian 12, start postfix.service, because administrators and certificate hooks reload that unit.

    Nothing waits for it, and it must not start other instances.
    """
    if unit == INSTANCE_UNIT:
        systemd_units.queue_job("start", UNIT, alone=True)


def _start_transient(unit: str, folder: str, seconds: float) -> None:
    """Start Postfix in a transient systemd unit instead of as a child of the agent.

    A child would inherit the agent's NoNewPrivileges. Mail that is piped to a program which calls sendmail would then
    bounce.
    """
    if systemd_units.query_state(unit).active in ("activating", "active"):  # A slow start is waited for again.
        systemd_units.start(unit, seconds)
        return
    systemd_units.reset_failed(unit)
    settings = ("Type=forking", "IgnoreOnIsolate=yes", "Before=hamail-leave.service")
    require_program(transient.PROGRAM)
    command = [require_program("postfix"), "-c", folder, "start"]
    done = run(transient.service(unit, settings, command), seconds)
    if done.code:
        raise Failure(Code.GENERIC, f"{unit} did not start: {systemd_units.last_journal_error(unit) or done.last_line}")


def stop_wrapper_unit(unit: str) -> None:
    """On Debian 12, stop postfix.service after the instance has ended, so that systemd no longer shows it as active."""
    if unit == INSTANCE_UNIT:
        systemd_units.queue_job("stop", UNIT, alone=True)


# The code below speeds up Postfix's start. Postfix's chroot is in the queue directory, so its files may come from the
# other node. Debian's units rebuild the chroot at every start, which takes up to two seconds. hamail's systemd drop-ins
# skip that rebuild if the chroot already matches this node. In any unusual case, Debian's script still rebuilds it.

ROOT = Path("/")
CHROOT_ETC_FILES = ("localtime", "services", "resolv.conf", "hosts", "host.conf", "nsswitch.conf", "nss_mdns.config")
DEBIAN_13_MARKER = "usr/lib/postfix/syncfiles.pl"
# Patterns for the libraries that Postfix's chroot needs. Debian 12 copies each library to the same path inside the
# chroot. Debian 13 copies the libraries that are not part of libc into a single folder.
DEBIAN_12_LIBRARIES = tuple(f"lib/{where}lib{name}*.so*" for where in ("*/", "") for name in ("gcc_s", "nss", "resolv"))
DEBIAN_13_LIBRARIES = "usr/lib/*-linux-gnu*/libnss_*.so.2"
DEBIAN_13_LIBC_MODULES = frozenset(f"libnss_{name}.so.2" for name in ("compat", "dns", "files", "hesiod"))
REMOVED_BY_DEBIAN_13 = ("lib/libnss_files.so.2", "lib/*/libgcc_s*.so*", "lib/*/libnss*.so*", "usr/lib/zoneinfo")


def refresh_chroot(queue: Path, authorities: Sequence[str]) -> bool:
    """Update the small files in Postfix's chroot that differ between nodes, such as resolv.conf.

    Return True if the whole chroot is then up to date. `authorities` are the folders of CA certificates that
    smtp_tls_CApath and smtpd_tls_CApath name.
    """
    try:
        # Either file is unusual, so the chroot is left to Debian's script.
        if (ROOT / "etc/default/postfix").exists() or (queue / "etc/passwd").exists():
            return False
        is_debian_13 = (ROOT / DEBIAN_13_MARKER).exists()
        # The names of the CA certificates that the chroot gets: hashed names such as 5ad8a5d6.0, or PEM files.
        pattern = "[0-9a-f]*.[0-9]" if is_debian_13 else "**/*.pem"
        libraries_match = _libraries_match_on_debian_13 if is_debian_13 else _libraries_match_on_debian_12
        outside = {folder.lstrip("/") for folder in authorities if not Path(folder).is_relative_to(queue)}
        return (
            libraries_match(queue)
            and all(
                _file_contents(ROOT / folder, pattern) == _file_contents(queue / folder, pattern) for folder in outside
            )
            and all(_update_chroot_file(ROOT / "etc" / name, queue / "etc" / name) for name in CHROOT_ETC_FILES)
        )
    except OSError:
        return False


def _libraries_match_on_debian_12(queue: Path) -> bool:
    libraries = (path for pattern in DEBIAN_12_LIBRARIES for path in ROOT.glob(pattern) if path.is_file())
    return all(_same_library(path, queue / path.relative_to(ROOT)) for path in libraries)


def _same_library(source: Path, copy: Path) -> bool:
    # For symlinks, compare the target paths instead of the contents, because the link in the chroot may dangle.
    if source.is_symlink() and copy.is_symlink():
        return source.readlink() == copy.readlink()
    return source.read_bytes() == copy.read_bytes()


def _libraries_match_on_debian_13(queue: Path) -> bool:
    if any(any(queue.glob(pattern)) for pattern in REMOVED_BY_DEBIAN_13):
        return False
    libraries = (
        path for path in ROOT.glob(DEBIAN_13_LIBRARIES) if path.name not in DEBIAN_13_LIBC_MODULES and path.is_file()
    )
    return all(_same_library(path, queue / "lib" / path.name) for path in libraries)


def _file_contents(folder: Path, pattern: str) -> set[tuple[str, bytes]]:
    return {(path.name, path.read_bytes()) for path in folder.glob(pattern) if path.is_file()}


def _update_chroot_file(source: Path, copy: Path) -> bool:
    """Update `copy` in Postfix's chroot from `source`. Raises OSError if Debian's script has not created it yet."""
    if not source.is_file():
        return not copy.exists()
    content = source.read_bytes()
    if copy.read_bytes() != content:
        fresh = copy.with_name(f"{copy.name}.hamail")
        fresh.unlink(missing_ok=True)
        with fresh.open("xb") as file:
            os.fchmod(file.fileno(), 0o644)
            file.write(content)
        fresh.replace(copy)
    return True
