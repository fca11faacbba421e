"""The folder of programs that the tests may call: what the lists of packages bring, and nothing else."""

from tests.harness.levels import LEVELS
from tools import programs

TABLE = """\
bash\tyes\trequired\t\tlibc6 (>= 2.36), base-files | other-files
base-files\tno\toptional\t\tawk
mawk\tno\toptional\tawk\t
libc6\tno\toptional\t\t
arping\tno\toptional\t\tlibc6, not-installed
stranger\tno\toptional\t\tlibc6
"""


def test_listed_packages_and_what_they_need_are_present_and_no_others():
    assert programs.present({"arping"}, TABLE) == {"bash", "base-files", "mawk", "libc6", "arping"}


def test_make_test_installs_no_browser_and_no_emulator():
    quick, every = (programs.listed(programs.SETUP.read_text(), LEVELS[name].packages) for name in ("test", "test-all"))
    assert {"mmdebstrap", "iputils-ping", "tzdata"} <= quick
    assert {"chromium", "qemu-system-x86", "spin"} <= every - quick


def test_folder_has_only_what_the_packages_own(tmp_path):
    table = "dash\tyes\trequired\t\t\n"
    programs.link(tmp_path / "programs", programs.present({"dash"}, table))
    names = {path.name for path in (tmp_path / "programs").iterdir()}
    assert {"sh", "dash", "python3", "make", "git"} <= names
    assert "ls" not in names, "coreutils was not among the packages"
