"""Carries an installed package to another machine, for which no package source offers it.

The package is put together again from its installed files. The other machine has only a shell, so its part is two
scripts.
"""

import os
import re
import shutil
import tempfile
from pathlib import Path

from hamail.system import programs
from hamail.system.packages.apt import APT_INSTALL
from hamail.system.text.shell import shell_words

BUILD_S = 600
SCRIPTS = ("preinst", "postinst", "prerm", "postrm")
# Matches the fields that describe the installation and not the package, with their further lines.
_OF_INSTALLATION = re.compile(r"(?m)^(Status|Conffiles|Config-Version|Triggers-\w+):.*\n( .*\n)*")

# This prints the release as `dpkg.release` does, the architecture, and the state of the package in $1.
DESCRIBE_SCRIPT = """. /etc/os-release
echo "release=$NAME ${VERSION_ID:-$VERSION_CODENAME}"
echo "architecture=$(dpkg --print-architecture 2>/dev/null)"
echo "state=$(dpkg-query --show --showformat='${db:Status-Status}' "$1" 2>/dev/null)"
"""
# This installs the package on its standard input, which has $1 bytes. apt writes to a file, so that it goes on if the
# connection ends.
INSTALL_SCRIPT = f"""set -e
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cat >"$folder/package.deb"
[ "$(wc -c <"$folder/package.deb")" -eq "$1" ] || {{ echo "the package has not arrived completely" >&2; exit 1; }}
export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 LC_ALL=C.UTF-8
{{
    dpkg --force-confold --configure --pending || true
    apt-get -q update || true
    {shell_words(*APT_INSTALL)} --install-recommends --no-remove --reinstall "$folder/package.deb"
}} </dev/null >"$folder/log" 2>&1 || {{ tail -n 12 "$folder/log" >&2; exit 1; }}
"""


def architecture_of(name: str) -> str:
    """Return the architecture for which an installed package was built, such as "amd64". Raises ProgramError."""
    return programs.output("dpkg-query", "--show", "--showformat=${Architecture}", name)


def repack(name: str) -> bytes:
    """Return an installed package as a .deb file. Raises ProgramError or OSError."""
    status = programs.output("dpkg-query", "--status", name)
    with tempfile.TemporaryDirectory(prefix="hamail-") as folder:
        root = Path(folder, "root")
        control = root / "DEBIAN"
        control.mkdir(parents=True)
        for made in (root, control):
            made.chmod(0o755)
        # dpkg can be told to leave files out, such as the manual.
        for path in filter(os.path.lexists, programs.output("dpkg-query", "--listfiles", name).splitlines()):
            _copy(Path(path), root / path.lstrip("/"))
        (control / "control").write_text(_OF_INSTALLATION.sub("", status))
        settings = re.findall(r"(?m)^ (/\S+) \w{32}$", status)  # Each such line has a path and its MD5 sum.
        (control / "conffiles").write_text("".join(f"{path}\n" for path in settings if Path(path).exists()))
        for script in map(Path, programs.output("dpkg-query", "--control-path", name).splitlines()):
            if script.suffix[1:] in SCRIPTS:
                shutil.copy(script, control / script.suffix[1:])
        package = Path(folder, "package.deb")
        programs.run(["dpkg-deb", "--root-owner-group", "-Zgzip", "-z1", "--build", root, package], BUILD_S).check()
        return package.read_bytes()


def _copy(source: Path, target: Path) -> None:
    """Copy one item of a package. A folder that holds its files may be a link here, as /lib is."""
    if target.parent.is_symlink():
        target.parent.unlink()
    target.parent.mkdir(0o755, parents=True, exist_ok=True)
    if source.is_symlink() or not source.is_dir():
        shutil.copy2(source, target, follow_symlinks=False)
    else:
        target.mkdir(0o755, exist_ok=True)
