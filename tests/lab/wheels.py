"""Nodes without hamail's package, on which pip works. They have no network, so the host brings all that pip needs."""

import hashlib
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from hamail import __version__
from tests.lab import debian
from tests.lab.image import BUILD_TIMEOUT_S, SOURCE
from tests.lab.lab import Lab

PACKAGES = ("python3-venv", "pipx", "git", "make")
PLACE = "/usr/local/src"  # on the nodes
CHECKOUT = f"{PLACE}/checkout"  # a git repository with the sources as they are on the host now
LATER = f"{__version__}+later"
WHEEL = f"{PLACE}/hamail-{__version__}-py3-none-any.whl"
LATER_WHEEL = f"{PLACE}/hamail-{LATER}-py3-none-any.whl"
DROPPED = ("hamail/dropped.py", "agents/dropped", "systemd/hamail-dropped.service")  # only WHEEL has these files
LOCKS = [SOURCE / "requirements" / name for name in ("run.txt", "build.txt")]
WITHOUT_HAMAIL = f"""set -e
touch /etc/hamail/forget-on-purge
dpkg --force-unsafe-io --purge hamail
for user in hamail hamail-notify hamail-page; do userdel $user; done
for group in hamail hamail-keys; do if getent group $group; then groupdel $group; fi; done
cp /usr/share/python-wheels/pip-*.whl {PLACE}/dependencies  # The pipx of Debian 13 installs pip too.
printf '[global]\\nno-index = true\\nfind-links = {PLACE}/dependencies\\n[install]\\ncompile = no\\n' >/etc/pip.conf
"""


def up(lab: Lab) -> None:
    with tempfile.TemporaryDirectory() as work:
        _gather(Path(work))

        def furnish(node):
            shutil.copytree(work, node.root / PLACE.lstrip("/"), dirs_exist_ok=True)
            (node.root / PLACE.lstrip("/")).chmod(0o755)

        lab.up(hamail=False, furnish=furnish, packages=PACKAGES, volatile=True)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: node.run(WITHOUT_HAMAIL, timeout_s=BUILD_TIMEOUT_S), lab.nodes.values()))


def _gather(folder: Path) -> None:
    shutil.copytree(_dependencies(), folder / "dependencies")
    checkout = folder / Path(CHECKOUT).name
    needed = ("hamail", "agents", "etc", "systemd", "packaging", "docs", "tools", "requirements")
    for name in needed:
        shutil.copytree(SOURCE / name, checkout / name, ignore=shutil.ignore_patterns("__pycache__"))
    for file in (*SOURCE.glob("*.md"), *(SOURCE / name for name in ("pyproject.toml", "Makefile", "LICENSE"))):
        shutil.copy(file, checkout)
    _run("git", "init", "-q", checkout)
    _run("git", "-C", checkout, "add", ".")
    _run("git", "-C", checkout, "-c", "user.name=lab", "-c", "user.email=lab@example.test", "commit", "-m", "Copy")

    def build() -> None:
        _run("env", f"PYTHON={sys.executable}", checkout / "tools/wheel.sh", folder)

    for name in DROPPED:
        (checkout / name).write_text("#!/usr/bin/python3\n")
    build()
    _run("git", "-C", checkout, "clean", "-f")
    for file in (checkout / "pyproject.toml", checkout / "hamail/__init__.py"):
        file.write_text(re.sub(r'(?m)^(_*version_*) = ".*"', rf'\1 = "{LATER}"', file.read_text()))
    build()
    _run("git", "-C", checkout, "checkout", ".")


def _dependencies() -> Path:
    """The locked files for the nodes' Python, downloaded once."""
    release = debian.chosen()
    key = hashlib.sha256(b"".join(lock.read_bytes() for lock in LOCKS)).hexdigest()[:16]
    folder = SOURCE / "build" / f"wheels-{release.suite}-{key}"
    if not folder.is_dir():
        folder.parent.mkdir(exist_ok=True)
        partial = tempfile.mkdtemp(dir=folder.parent)
        words = ["download", "--no-deps", "--no-build-isolation", "--prefer-binary", "--require-hashes", "-d", partial]
        words += ["--python-version", release.python, *(f"--requirement={lock}" for lock in LOCKS)]
        _run(sys.executable, "-m", "pip", *words)
        Path(partial).chmod(0o755)
        Path(partial).rename(folder)
    return folder


def _run(*words: str | Path) -> None:
    done = subprocess.run(words, check=False, capture_output=True, text=True, timeout=BUILD_TIMEOUT_S)
    if done.returncode:
        raise RuntimeError(f"{words} failed:\n{done.stdout}{done.stderr}")
