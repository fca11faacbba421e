"""Root file systems of the nodes, in cached layers: base (Debian), and hamail, installed from its package.

Each layer is a folder, the upper side of an overlay over the one below, and is named by a hash of what went into it:
the same input is built once on a machine. So is the package. Each Debian release has its own folder of layers.
Packages come by the host's own package sources and pip configuration. A profile has other layers over the base:
software (its Debian packages), server (its configuration) and installed (hamail).
"""

import datetime
import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.lab import apt, debian, mailhost
from tests.lab.apt import acquire_settings, mirrors
from tests.lab.profile import PROFILES, Profile

SOURCE = Path(__file__).resolve().parents[2]
FILES = Path(__file__).parent / "files"
PACKAGES = (
    "systemd systemd-sysv dbus postfix dovecot-imapd dovecot-lmtpd python3 iproute2 iputils-arping "
    "iputils-ping ifupdown nftables procps psmisc e2fsprogs util-linux libcap2-bin resource-agents libxml2-utils"
).split()
EXCLUDED = ("man", "locale", "doc", "info")
PACKAGED = (
    "hamail",
    "agents",
    "etc",
    "systemd",
    "packaging",
    "pyproject.toml",
    "README.md",
    "CHANGELOG.md",
    "LICENSE",
    "requirements/run.txt",
)
BUILDERS = tuple(
    f"tools/{name}" for name in ("deb.sh", "debian_changelog.py", "stage.sh", "slim_bytecode.py", "wheel.sh")
)
PACKAGE_PLACE = "/var/cache/hamail"  # on the nodes: the package that they were made with
BUILD_TIMEOUT_S = 900
MAIL_PACKAGES = ("postfix", "dovecot-core", "dovecot-imapd", "dovecot-lmtpd")
ARCHIVES = "/var/cache/mail-packages"  # on the nodes of a profile: the packages of Postfix and Dovecot
# How many layers of each kind stay for each release. A whole run of the tests must not drop one that it needs again.
KEPT = {"base": 2, "package": 8, "hamail": 20, "lists": 2, "software": 30, "server": 20, "installed": 20}
KEPT |= {"kernel": 2, "machine": 4, "names": 2, "disk": 2, "booted": 2, "bare": 2, "archive": 8, "made": 2}
RECENT_S = 1800  # another work tree may be about to mount a layer that it has just built or looked up

SOFTWARE = f"""
echo '127.0.0.1 mail.lab localhost' >/etc/hosts
hostname mail.lab
printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d
chmod +x /usr/sbin/policy-rc.d
DEBIAN_FRONTEND=noninteractive apt-get -qy -o Dpkg::Options::=--force-unsafe-io install /tmp/package/*.deb
rm /usr/sbin/policy-rc.d
install -D -m 0644 -t {ARCHIVES} /tmp/package/postfix*.deb /tmp/package/dovecot*.deb
"""

# The SSH server gets IDs that the mail services have on other nodes, as on a real machine that never had them.
BARE = """
DEBIAN_FRONTEND=noninteractive apt-get -qy -o Dpkg::Options::=--force-unsafe-io purge 'postfix*' 'dovecot*' ssl-cert
rm -rf /etc/postfix /etc/dovecot /etc/aliases* /etc/mailname /var/*/postfix /var/lib/dovecot /etc/ssl/*/*snakeoil*
sed -i -E '/ssl-cert|postdrop/d' /var/lib/dpkg/statoverride
for name in postfix postdrop dovecot dovenull ssl-cert; do userdel $name || groupdel $name || true; done
chown root:root /etc/ssl/private
DEBIAN_FRONTEND=noninteractive apt-get -qy -o Dpkg::Options::=--force-unsafe-io install /tmp/package/*.deb
echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/lab
"""
LATER = ("restic",)  # what hamail installs after the set-up
ARCHIVE = "var/local/debian"  # the package source that stands in for Debian's mirrors

NAME_SERVERS = ("bind9", "knot", "pdns-server", "pdns-backend-sqlite3", "unbound")
UNPACK = """
for file in /tmp/package/*.deb; do dpkg-deb --fsys-tarfile "$file" | tar -x -C / --keep-directory-symlink; done
ldconfig
"""

# In a mount and process namespace of its own, so that a builder that dies leaves nothing mounted.
LAYER = """set -e
mount -t overlay layer -o lowerdir="$LOWER",upperdir="$UPPER",workdir="$WORK" "$ROOT"
ip link set lo up
mount -t proc proc "$ROOT/proc"
mount -t tmpfs tmp "$ROOT/tmp"
mount --rbind /dev "$ROOT/dev"
mkdir -p "$ROOT/tmp/package"
mount --bind -o ro "$PACKAGE" "$ROOT/tmp/package"
chroot "$ROOT" /bin/sh -e -c "$SCRIPT"
"""


def _build_of(layer: Path) -> str:
    """Name one build of a layer. A second build differs, as a database's files do, and needs new layers above it."""
    return layer.name + subprocess.check_output(["stat", "--format=%w", layer], text=True)


class Images:
    """The cache of layers of one release, by default the chosen one. `say` gets a line before anything slow."""

    def __init__(self, folder: Path, say: Callable[[str], None], release: debian.Debian | None = None) -> None:
        self.release = release or debian.chosen()
        self.folder = folder / self.release.suite
        self.say = say

    def layers(self, profile: Profile | None = None, packages: Sequence[str] = ()) -> list[Path]:
        """All layers of a node, the top one first; built where they are not cached."""
        with ThreadPoolExecutor() as builders:  # The package needs no base, so a fresh machine builds both at once.
            package = builders.submit(self.package)
            base = self._cached("base", self._base_key(), self._build_base)
            package.result()
        if profile:
            below = self._server(profile, base)
        else:
            below = self._software(base, packages) if packages else [base]
        kind, script = ("installed", mailhost.MACHINE) if profile else ("hamail", mailhost.SCRIPT)
        return self._with_hamail(below, kind, script)

    def bare_layers(self, packages: Sequence[str]) -> list[Path]:
        """The layers of a Debian with only hamail and sshd. The top one offers apt what a mail server has."""
        base = self._cached("base", self._base_key(), self._build_base)
        software = self._software(base, packages)[0]

        def build_bare(target: Path) -> None:
            with tempfile.TemporaryDirectory() as archives:
                apt.download(self._lists(), base, ["openssh-server"], Path(archives))
                self._run_in_layer(target, [base], Path(archives), BARE)

        def build_archive(target: Path) -> None:
            (target / ARCHIVE).mkdir(parents=True)
            names = sorted(apt.installed(software) - apt.installed(bare) | {*LATER})
            apt.download(self._lists(), bare, names, target / ARCHIVE)
            apt.write_index(target / ARCHIVE)
            (target / "etc/apt").mkdir(parents=True)
            (target / "etc/apt/sources.list").write_text(f"deb [trusted=yes] file:/{ARCHIVE} ./\n")

        bare = self._cached("bare", [base.name, BARE], build_bare)
        archive = self._cached("archive", [bare.name, _build_of(software), *LATER], build_archive)
        return [archive, *self._with_hamail([bare, base], "installed", mailhost.MACHINE)]

    def _with_hamail(self, below: list[Path], kind: str, script: str) -> list[Path]:
        package = self.package()
        content = hashlib.sha256(next(package.glob("*.deb")).read_bytes()).hexdigest()
        key = [_build_of(below[0]), content, script, (FILES / "fence_lab").read_text()]
        return [self._cached(kind, key, lambda to: self._build_hamail(to, below, package, script)), *below]

    def software(self, packages: Sequence[str]) -> list[Path]:
        """The layers of a Debian with the mail services and these packages, but without hamail."""
        return self._software(self._cached("base", self._base_key(), self._build_base), packages)

    def made_with(self, packages: Sequence[str], source: Path, script: str, finish: Callable[[Path], None]) -> Path:
        """Return the folder with what a script in `source` writes on a Debian with these packages."""
        below = self.software(packages)

        def build(target: Path) -> None:
            self._run_in_layer(target, below, source, f". /tmp/package/{script}")
            finish(target)

        key = [_build_of(below[0]), *(file.read_text() for file in sorted(source.iterdir()))]
        return self._cached("made", key, build)

    def _server(self, profile: Profile, base: Path) -> list[Path]:
        """The layers of a profile's mail server, without hamail."""
        below = self._software(base, profile.packages)
        script = f"cd /tmp/package/{profile.name}; . ../common.sh; . ./setup.sh"
        key = [_build_of(below[0]), *(file.read_text() for file in profile.files())]
        return [self._cached("server", key, lambda to: self._run_in_layer(to, below, PROFILES, script)), *below]

    def _software(self, base: Path, packages: Sequence[str]) -> list[Path]:
        names = sorted({*MAIL_PACKAGES, "ca-certificates", *packages})
        key = [base.name, SOFTWARE, *names]
        return [self._cached("software", key, lambda to: self._build_software(to, base, names)), base]

    def _build_software(self, target: Path, base: Path, names: list[str]) -> None:
        self.say(f"installing {' '.join(names)} into a layer")
        with tempfile.TemporaryDirectory() as archives:
            apt.download(self._lists(), base, names, Path(archives))
            self._run_in_layer(target, [base], Path(archives), SOFTWARE)

    def _lists(self) -> Path:
        today = datetime.datetime.now(datetime.UTC).date()
        return self._cached("lists", [self.release.suite, str(today)], lambda to: apt.update(to, self.release))

    def upgrade_archive(self, older: Path) -> Path:
        """Return a package source that upgrades the older Debian in the layer `older` to this release."""

        def build(target: Path) -> None:
            self.say(f"fetching the packages for an upgrade to {self.release.suite}")
            target.mkdir()
            apt.download_upgrade(self._lists(), older, target)
            apt.write_index(target)

        return self._cached("archive", ["upgrade", _build_of(older)], build)

    def storage_machine(self) -> Path:
        """The folder with what a storage machine boots; built where it is not cached."""
        from tests.lab import storage_image  # it imports hamail, which the lab's small servers cannot

        base = self._cached("base", self._base_key(), self._build_base)

        def fetch(target: Path) -> None:
            self.say("fetching Debian's kernel and drbd-utils for the storage machines (once a week)")
            storage_image.fetch(target, self._lists(), base)

        packages = self._cached("kernel", [base.name, *storage_image.PACKAGES, *storage_image.UNPACKED], fetch)
        key = [packages.name, *(file.read_text() for file in storage_image.SOURCES)]
        key += [hashlib.sha256(file.read_bytes()).hexdigest() for file in storage_image.own_modules()]
        return self._cached("machine", key, lambda to: storage_image.build(to, packages, base))

    def name_servers(self) -> list[Path]:
        """The layers of a root with Debian's name servers, which are only unpacked; built where they are not cached."""
        base = self._cached("base", self._base_key(), self._build_base)

        def build(target: Path) -> None:
            self.say("unpacking the name servers into a layer")
            with tempfile.TemporaryDirectory() as archives:
                apt.download(self._lists(), base, NAME_SERVERS, Path(archives))
                self._run_in_layer(target, [base], Path(archives), UNPACK)

        return [self._cached("names", [base.name, UNPACK, *NAME_SERVERS], build), base]

    def package(self) -> Path:
        """The folder with hamail's package, as `make deb` builds it; built where it is not cached."""
        return self._cached("package", [self.release.python, source_hash()], self._build_package)

    def _base_key(self) -> list[str]:
        year, week, _ = datetime.datetime.now(datetime.UTC).isocalendar()
        return [self.release.suite, *PACKAGES, f"{year}-{week}"]

    def _cached(self, kind: str, key: list[str], build: Callable[[Path], None]) -> Path:
        layer = self.folder / f"{kind}-{hashlib.sha256(repr(key).encode()).hexdigest()[:16]}"
        with suppress(FileNotFoundError):
            os.utime(layer)
            return layer  # without waiting for somebody who builds another one
        with self._locked(kind):
            if not layer.is_dir():
                partial = self.folder / f"{layer.name}.partial"
                shutil.rmtree(partial, ignore_errors=True)
                started_s = time.monotonic()
                build(partial)
                partial.rename(layer)
                self.say(f"{kind} layer built in {time.monotonic() - started_s:.0f} s")
            os.utime(layer)
            self._prune(kind)
        return layer

    @contextmanager
    def _locked(self, kind: str) -> Iterator[None]:
        self.folder.mkdir(parents=True, exist_ok=True)
        with (self.folder / f"{kind}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def _prune(self, kind: str) -> None:
        """Drop the layers used longest ago, but none that a running lab stands on."""
        mounted = Path("/proc/self/mountinfo").read_text()
        layers = [p for p in self.folder.glob(f"{kind}-*") if p.is_dir() and not p.name.endswith(".partial")]
        for layer in sorted(layers, key=lambda p: p.stat().st_mtime, reverse=True)[KEPT[kind] :]:
            if layer.name not in mounted and time.time() - layer.stat().st_mtime > RECENT_S:
                gone = layer.with_name(f"{layer.name}.partial")  # nobody may find half a layer
                shutil.rmtree(layer.rename(gone), ignore_errors=True)

    def _build_base(self, target: Path) -> None:
        self.say("building the base image of the nodes (a minute or two, once a week)")
        settings = self.folder / "apt.conf"
        settings.write_text(acquire_settings())
        command = ["mmdebstrap", "--variant=minbase", f"--include={','.join(PACKAGES)}"]
        command += ["--aptopt=Apt::Install-Recommends false", f"--aptopt={settings}"]
        command += [f"--dpkgopt=path-exclude=/usr/share/{folder}/*" for folder in EXCLUDED]
        # How the host reaches its mirrors is the host's business; and no name server means no waiting for one.
        command.append('--customize-hook=cd "$1"; rm -f etc/apt/apt.conf.d/99mmdebstrap; : >etc/apt/sources.list')
        command.append('--customize-hook=cd "$1"; rm -f etc/apt/sources.list.d/*; : >etc/resolv.conf; : >etc/hostname')
        command += [self.release.suite, str(target), *mirrors(self.release)]
        log = self.folder / "base.log"
        with log.open("w") as output:
            result = subprocess.run(
                command, check=False, stdout=output, stderr=subprocess.STDOUT, timeout=BUILD_TIMEOUT_S
            )
        if result.returncode:
            shutil.rmtree(target, ignore_errors=True)
            raise RuntimeError(f"mmdebstrap failed (whole log: {log}):\n{log.read_text()[-2000:]}")

    def _build_package(self, target: Path, source: Path = SOURCE, python: str = sys.executable) -> None:
        self.say("building hamail's package")
        choice = {"PYTHON": python, "TARGET_PYTHON": self.release.python, "COMPRESSION": "none"}
        result = subprocess.run(
            ["tools/deb.sh", str(target)],
            check=False,
            cwd=source,
            env={**os.environ, **choice},
            capture_output=True,
            text=True,
            timeout=BUILD_TIMEOUT_S,
            stdin=subprocess.DEVNULL,
        )
        if result.returncode:
            shutil.rmtree(target, ignore_errors=True)
            raise RuntimeError(f"building the package failed:\n{(result.stdout + result.stderr)[-3000:]}")

    def _build_hamail(self, target: Path, below: list[Path], package: Path, script: str) -> None:
        self.say("installing hamail's package into a layer")
        install = f"dpkg --force-unsafe-io -i /tmp/package/*.deb; install -D -t {PACKAGE_PLACE} /tmp/package/*.deb"
        agent = (FILES / "fence_lab").read_text()
        place = f"cat >/usr/sbin/fence_lab <<'END_OF_AGENT'\n{agent}\nEND_OF_AGENT\nchmod 0755 /usr/sbin/fence_lab"
        self._run_in_layer(target, below, package, f"{install}\n{place}\n{script}")

    def _run_in_layer(self, upper: Path, lower: list[Path], package: Path, script: str) -> None:
        work, root = upper.with_suffix(".work"), upper.with_suffix(".root")
        for folder in (upper, work, root):
            folder.mkdir(parents=True, exist_ok=True)
        environment = {
            "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/root",
            "LC_ALL": "C.UTF-8",
            "LOWER": ":".join(map(str, lower)),
            "UPPER": str(upper),
            "WORK": str(work),
            "ROOT": str(root),
            "PACKAGE": str(package),
            "SCRIPT": script,
        }
        command = [
            "unshare",
            "--mount",
            "--propagation",
            "private",
            "--net",
            "--uts",
            "--pid",
            "--fork",
            "--kill-child",
            "sh",
            "-c",
            LAYER,
        ]
        try:
            result = subprocess.run(
                command,
                check=False,
                env=environment,
                capture_output=True,
                text=True,
                timeout=BUILD_TIMEOUT_S,
                stdin=subprocess.DEVNULL,
            )
        finally:
            shutil.rmtree(work, ignore_errors=True)
            shutil.rmtree(root, ignore_errors=True)
        if result.returncode:
            shutil.rmtree(upper, ignore_errors=True)
            raise RuntimeError(f"building {upper.name} failed:\n{(result.stdout + result.stderr)[-3000:]}")


def source_hash() -> str:
    """Of all that makes the package what it is."""
    digest = hashlib.sha256()
    for name in (*PACKAGED, *BUILDERS):
        top = SOURCE / name
        files = sorted(p for p in top.rglob("*") if p.is_file() and "__pycache__" not in p.parts)
        for file in files if top.is_dir() else [top]:
            digest.update(f"{file.relative_to(SOURCE)}\0{file.stat().st_mode}\0".encode() + file.read_bytes())
    return digest.hexdigest()
