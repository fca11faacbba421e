"""Tries new files before they take effect: a child process sees them in a private mount namespace, and tests them.

The real files are hidden under overlays in memory, so the agents and the mail programs find everything at its usual
path, and nothing that they write is kept.
"""

import ctypes
import multiprocessing
import os
import re
import shutil
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import NamedTuple

from hamail.admin.installation.files import AGENTS
from hamail.admin.sync import files
from hamail.admin.sync.files import Entries
from hamail.ocf import saved_state
from hamail.ocf.agent import OUTAGE
from hamail.ocf.codes import Code
from hamail.services.mail import shared_files
from hamail.services.postfix.diagnose import COMPILED_TABLE_SUFFIXES
from hamail.system import mounts as mount_table
from hamail.system import programs
from hamail.system.errors import SetupError

CLONE_NEWNS = 0x20000
OVERLAY = "hamail-trial"
PROGRAM_S = 120
FILTER_CHECKS = {"opendkim": ("opendkim", "-n"), "opendmarc": ("opendmarc", "-n"), "rspamd": ("rspamadm", "configtest")}
Flaws = dict[str, bool]  # Each flaw's text, and whether its service would shut out all users.


class Service(NamedTuple):
    agent: str  # Either "postfix" or "dovecot".
    config: str  # Postfix's folder, or Dovecot's main file.
    addresses: str  # The floating addresses of its group.
    running: bool = False  # True if its group is active on this node.


def run(*words: str, **environment: str) -> programs.Result:
    return programs.run(words, PROGRAM_S, env=programs.CLEAN_ENVIRONMENT | environment, cwd="/")


def filters_of(paths: Entries) -> list[str]:
    """Return the names of the local filters to which some of these files belong."""
    return [name for name in shared_files.FILTERS if any(name.removeprefix("open") in path for path in paths)]


def tables_to_compile(services: list[Service], mounts: list[str], changed: Entries) -> dict[str, tuple[str, ...]]:
    """Map each compiled lookup table that is missing or outdated to the command that writes it.

    An outdated table of a running service is left alone, because the administrator may still be editing its source.
    """
    found = dict[str, tuple[str, ...]]()
    search = shared_files.Search(mounts)
    for folder, running in ((s.config, s.running) for s in services if s.agent == "postfix"):
        for name, value in shared_files.postfix_settings(folder):
            for kind, source in re.findall(rf"\b({'|'.join(COMPILED_TABLE_SUFFIXES)}):(/[^\s,{{}}]+)", value):
                table = source + COMPILED_TABLE_SUFFIXES[kind]
                has_keys = name == "tls_server_sni_maps"
                program = ("postalias",) if name.startswith("alias_") else ("postmap", *["-F"] * has_keys)
                if search.add(source) and search.trace(table):
                    outdated = not Path(table).exists() or (
                        not running and Path(table).stat().st_mtime < Path(source).stat().st_mtime
                    )
                    if outdated or search.trace(source)[-1] in changed or (has_keys and changed):
                        found.setdefault(table, (*program, "-c", folder, f"{kind}:{source}"))
    return found


def try_files(services: list[Service], mounts: list[str], entries: Entries | None) -> tuple[Entries, Flaws]:
    """Return the files that were compiled from `entries`, and the flaws that the agents report with them in place.

    With None, the present files are tested as they are. Raises SetupError if a service would not start.
    """
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child:
        return child.submit(_try_here, services, mounts, entries).result()


def _try_here(services: list[Service], mounts: list[str], entries: Entries | None) -> tuple[Entries, Flaws]:
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS):
        raise SetupError(f"there is no mount namespace for the test: {os.strerror(ctypes.get_errno())}")
    run("mount", "--make-rslave", "/").check()
    for point in mounts:  # The test must not keep the storage busy, because the group may move meanwhile.
        run("umount", "--lazy", "--no-canonicalize", "--", point)
    # This hides the agents' notes, so that results of this test are not mistaken for results of the real files.
    saved_state.RUN.mkdir(0o700, exist_ok=True)
    run("mount", "-t", "tmpfs", "-o", "mode=0700", "tmpfs", str(saved_state.RUN)).check()
    compiled = []
    if entries is not None:
        _cover(list(entries))
        files.put_in_place(files.write_drafts(entries))
        for table, command in tables_to_compile(services, mounts, entries).items():
            compiled.append(os.path.realpath(table))
            _cover([table, compiled[-1]])
            run(*command).check()
        for script in (name for name in entries if name.endswith(".sieve") and programs.is_installed("sievec")):
            # A script may need an extension that only the running Dovecot has. Dovecot then compiles it itself.
            if Path(script).parent.stat().st_uid == 0 and not run("sievec", script).code:
                compiled.append(f"{script.removesuffix('.sieve')}.svbin")
        for name in FILTER_CHECKS.keys() & filters_of(entries):
            if programs.is_installed(FILTER_CHECKS[name][0]) and (done := run(*FILTER_CHECKS[name])).code:
                raise SetupError(f"{name} would not start: {done.last_line}")
    flaws = dict(flaw for service in services for flaw in _validate(service, mounts).items())
    return {name: files.read(name) for name in compiled}, flaws


def _cover(names: list[str]) -> None:
    """Lay an overlay over the nearest existing folder of each of these files, unless it has one already."""
    for folder in sorted({next(p for p in Path(name).parents if p.exists()).resolve() for name in names}):
        if folder == folder.parent or re.search(r"[,:\\\"]", str(folder)):
            raise SetupError(f"new files cannot be tested directly in {folder}: create their folder by hand")
        if (holder := mount_table.mount_of(str(folder))) and holder.source == OVERLAY:
            continue
        upper, work, top = (tempfile.mkdtemp(dir=saved_state.RUN) for _ in range(3))
        os.chown(upper, folder.stat().st_uid, folder.stat().st_gid)
        shutil.copymode(folder, upper)
        run("mount", "-t", "overlay", "-o", f"lowerdir={folder},upperdir={upper},workdir={work}", OVERLAY, top).check()
        for inner in sorted({Path(m.point) for m in mount_table.mounts() if m.point.startswith(f"{folder}/")}):
            run("mount", "--bind", str(inner), f"{top}/{inner.relative_to(folder)}").check()
        run("mount", "--rbind", top, str(folder)).check()


def _validate(service: Service, mounts: list[str]) -> Flaws:
    """Run the test that hamail runs on a spare every minute."""
    meta = {"evidence": "spare", "mounts": "\n".join(mounts), "addresses": service.addresses}
    given = {f"CRM_meta_hamail_{key}": value for key, value in meta.items()} | {"CRM_meta_timeout": "60000"}
    given["config_dir" if service.agent == "postfix" else "config_file"] = service.config
    done = run(f"{AGENTS}/{service.agent}", "validate-all", **{f"OCF_RESKEY_{k}": v for k, v in given.items()})
    reason = done.last_line.removeprefix("ocf-exit-reason:")
    if done.code not in (Code.SUCCESS, Code.DEGRADED):
        raise SetupError(reason)
    return dict.fromkeys(reason.split("; ") if done.code else [], OUTAGE.format(outage="") in done.stdout)
