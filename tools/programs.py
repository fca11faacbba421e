"""Makes a folder of links to the programs that a fresh machine has once tools/setup.sh has run.

The tests run with this folder as their PATH. If they call a program that only this machine happens to have, they fail
here at once, and not later on somebody else's machine.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

SETUP = Path(__file__).with_name("setup.sh")
FIRST = ("git", "make", "python3")  # what it takes to get here
PLACES = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
ALWAYS = ("required",)  # priority of what every Debian has, with the packages marked as essential
FIELDS = "${Package}\t${Essential}\t${Priority}\t${Provides}\t${Pre-Depends}, ${Depends}\n"


def listed(setup: str, lists: Iterable[str]) -> set[str]:
    """Return the packages that these lists in setup.sh name."""
    found = dict(re.findall(r'^PACKAGES_(\w+)="(.*?)"', setup, re.MULTILINE | re.DOTALL))
    return {pair.rpartition(":")[2] for name in lists for pair in found[name].split()}


def names(relations: str) -> set[str]:
    """Package names in a field of relations; of alternatives all, for any may be the one that is installed."""
    words = (re.match(r"\s*([a-z0-9][a-z0-9.+-]*)", word) for word in re.split(r"[,|]", relations))
    return {word.group(1) for word in words if word}


def present(wanted: set[str], table: str) -> set[str]:
    """The wanted packages, what every machine has, and all that they need, as far as it is installed here."""
    needs, providers, found = dict[str, set[str]](), dict[str, set[str]](), set(wanted)
    for line in table.splitlines():
        package, essential, priority, provides, depends = line.split("\t")
        needs[package] = names(depends)
        for name in names(provides):
            providers.setdefault(name, set()).add(package)
        if essential == "yes" or priority in ALWAYS:
            found.add(package)
    todo = list(found)
    while todo:
        package = todo.pop()
        for need in needs.get(package, set()) | providers.get(package, set()):
            if need not in found:
                found.add(need)
                todo.append(need)
    return found & needs.keys()


def link(folder: Path, packages: set[str]) -> None:
    files = subprocess.run(["dpkg-query", "-L", *sorted(packages)], capture_output=True, text=True, check=True).stdout
    own = {Path(line).name for line in files.splitlines() if str(Path(line).parent) in PLACES}
    # Alternatives (awk, nft's pager, editors) are links that no package owns.
    own |= {p.name for p in Path("/etc/alternatives").glob("*") if p.resolve().name in own}
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    for name in sorted(own | set(FIRST)):
        # A Python may be chosen by a wrapper that looks at PATH.
        found = sys._base_executable if name == "python3" else shutil.which(name)  # type: ignore[attr-defined]
        if found:
            (folder / name).symlink_to(found)


def provide(folder: Path, lists: Iterable[str]) -> bool:
    """Fill the folder for these lists of setup.sh. Return False, and do nothing, on a machine without dpkg."""
    if not shutil.which("dpkg-query"):
        return False
    table = subprocess.run(["dpkg-query", "-W", "-f", FIELDS], capture_output=True, text=True, check=True).stdout
    link(folder, present(listed(SETUP.read_text(), lists) | set(FIRST), table))
    return True
