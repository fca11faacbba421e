"""`hamailctl install` and `uninstall` on a temporary root folder.

tests/cluster/installation/test_pip.py runs the real scripts.
"""

import json
import os
import shlex
import signal
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from hamail.admin.installation import environment, installer, session, swap
from hamail.admin.installation.files import InstalledFile
from hamail.cli.main import cli
from hamail.services.base.setup_host import Machine
from hamail.system import install_record
from hamail.system.install_record import InstallError

UNIT = "/usr/lib/systemd/system/hamaild.service"
SETTINGS = "/etc/needrestart/conf.d/hamail.conf"
AGENTS = "/usr/lib/ocf/resource.d/hamail"
FAILED, USAGE, REFUSED, NOT_DONE = 1, 2, 3, 4


def version(number):
    """The files of a small hamail. Two of them exist only in this version."""
    paths = [UNIT, SETTINGS, f"{AGENTS}/vip", f"{AGENTS}/only{number}", f"/usr/lib/hamail/only{number}.py"]
    paths += ["/usr/lib/hamail/bin/python", "/usr/lib/hamail/bin/hamaild", "/usr/lib/hamail/scripts/postrm"]
    paths += ["/usr/share/doc/hamail/README.md", "/usr/share/hamail/samples/node.toml"]
    return {path: InstalledFile(b"%d" % number) for path in paths} | {
        "/usr/bin/hamaild": InstalledFile(link="../lib/hamail/bin/hamaild")
    }


class Server:
    """`steps` are the scripts and checks that were run, and `failing` is the one that fails."""

    def __init__(self, root):
        self.root, self.files, self.steps, self.failing = root, version(1), [], ""
        for folder in ("run/systemd/system", "usr/bin", "usr/lib", "etc/hamail", "var/lib/hamail"):
            (root / folder).mkdir(parents=True)
        self.put("/etc/hamail/cluster.toml")

    def run(self, *words):
        names = [Path(word).name for word in words]
        for start in ("preinst", "postinst", "prerm", "postrm", "package-hook", "compileall"):
            if start in names:
                rest = names[names.index(start) + 1 :]
                step = {"compileall": [start], "package-hook": rest}.get(start, [start, rest[0]])
                self.steps.append("postinst upgrade" if start == "postinst" and rest[1:] else " ".join(step))
                if self.steps[-1] == self.failing:
                    raise InstallError("it failed", "its own words", refused=False)
        return ()

    def ctl(self, *words, code=0, typed=None):
        self.steps.clear()
        result = CliRunner().invoke(cli, [*words, "--json"], input=typed, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return json.loads(result.stdout[result.stdout.index("{") :])

    def at(self, path):
        return install_record.under_root(self.root, path)

    def put(self, path):
        self.at(path).parent.mkdir(parents=True, exist_ok=True)
        self.at(path).write_text("mine")

    def tree(self):
        return {str(path): path.is_dir() or installer.files.read_from_disk(path) for path in self.root.rglob("*")}

    def has(self, files):
        return all(installer.files.read_from_disk(self.at(path)) == file for path, file in files.items())


@pytest.fixture
def server(tmp_path, monkeypatch):
    server = Server(tmp_path)
    source = environment.PythonEnvironment(
        interpreter=tmp_path, version="", program=tmp_path, data=tmp_path, libraries={}
    )
    monkeypatch.setattr(install_record, "ROOT", tmp_path)
    monkeypatch.setattr(install_record, "ESSENTIAL", (UNIT,))
    monkeypatch.setattr(installer, "run", server.run)
    monkeypatch.setattr(installer, "files_to_install", lambda _: server.files)
    monkeypatch.setattr(environment, "current_environment", lambda: source)
    monkeypatch.setattr("hamail.admin.installation.session.NEEDED_PROGRAMS", ())
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    return server


@pytest.fixture
def installed(server):
    server.ctl("install")
    return server


def test_a_dry_run_names_the_changes_and_makes_none(server):
    before = server.tree()
    planned = server.ctl("install", "--dry-run")
    assert (planned["result"], server.tree(), server.steps) == ("planned", before, [])
    assert server.ctl("install")["written"] == planned["written"] and UNIT in planned["written"]
    assert server.has(server.files) and server.steps[-1] == "postinst configure"
    before = server.tree()
    assert UNIT in server.ctl("uninstall", "--dry-run")["removed"]
    assert (server.tree(), server.steps) == (before, ["removing"])


def test_an_older_installation_without_the_launcher_is_left_to_its_own_hamailctl(installed, monkeypatch):
    monkeypatch.setattr(installer, "__version__", "9.0")
    before = installed.tree()
    installed.ctl("uninstall", "--yes", code=3)
    assert installed.tree() == before


def test_an_upgrade_that_the_package_would_refuse_changes_nothing(installed):
    before = installed.tree()
    installed.files = version(2)
    installed.failing = "preinst upgrade"
    installed.ctl("install", code=3)
    assert installed.tree() == before


def test_a_second_run_changes_and_restarts_nothing(installed):
    before, inode = installed.tree(), installed.at(UNIT).stat().st_ino
    assert installed.ctl("install")["result"] == "unchanged"
    assert (installed.tree(), installed.at(UNIT).stat().st_ino) == (before, inode)
    assert installed.steps == ["postinst configure"]


def test_a_second_run_repairs_files(installed):
    before = installed.tree()
    for damage in (installed.at(UNIT).unlink, lambda: installed.put("/usr/lib/hamail/stray.py")):
        damage()
        assert installed.ctl("install")["result"] == "done" and installed.tree() == before


@pytest.mark.parametrize("can_exchange", [True, False])
def test_an_upgrade_removes_only_the_files_of_the_old_version(installed, monkeypatch, can_exchange):
    if not can_exchange:
        monkeypatch.setattr(swap, "exchange_atomically", lambda *_: False)
    installed.put(f"{AGENTS}/custom")
    installed.files = version(2)
    assert installed.ctl("install")["removed"] == [f"{AGENTS}/only1"]
    assert installed.has(version(2)) and installed.at(f"{AGENTS}/custom").exists()
    assert [path for path in installed.tree() if Path(path).name.startswith((".", "only1"))] == []
    assert installed.steps == ["compileall", "preinst upgrade", "checking", "postinst upgrade"]


def test_it_replaces_an_older_make_install(server):
    for path in (UNIT, "/usr/lib/hamail/old.py"):
        server.put(path)
    server.ctl("uninstall", "--yes", code=REFUSED)
    server.ctl("install")
    assert server.has(server.files) and not server.at("/usr/lib/hamail/old.py").exists()
    assert server.steps[-1] == "postinst upgrade"


def test_edited_configuration_is_neither_replaced_nor_removed(installed):
    installed.put(SETTINGS)
    assert installed.ctl("uninstall", "--dry-run")["kept"] == [SETTINGS]
    installed.files = version(2)
    assert installed.ctl("install")["kept"] == [SETTINGS]
    installed.ctl("uninstall", "--yes")
    assert installed.at(SETTINGS).read_text() == installed.at("/etc/hamail/cluster.toml").read_text() == "mine"


@pytest.mark.parametrize("obstacle", [install_record.PACKAGE_LIST, "/usr/bin/hamaild"])
def test_it_leaves_the_package_and_foreign_files_alone(server, obstacle):
    server.put(obstacle)
    before = server.tree()
    server.ctl("install", code=REFUSED)
    assert (server.tree(), server.steps) == (before, [])


def test_only_root_may_run_them_and_only_one_at_a_time(installed, monkeypatch):
    with session.locked_installer(needs_root=True):
        installed.ctl("install", code=REFUSED)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    installed.ctl("install", code=REFUSED)
    installed.ctl("uninstall", "--yes", code=REFUSED)
    installed.ctl("install", "--dry-run")


@pytest.mark.parametrize("step", ["compileall", "postinst configure"])
def test_a_failed_installation_leaves_nothing(server, step):
    before, server.failing = server.tree(), step
    assert "its own words" in server.ctl("install", code=FAILED)["reasons"]
    assert server.tree() == before


@pytest.mark.parametrize(("step", "code", "runs"), [("checking", REFUSED, 0), ("postinst upgrade", FAILED, 2)])
def test_a_failed_upgrade_leaves_the_old_version(installed, step, code, runs):
    before, installed.files, installed.failing = installed.tree(), version(2), step
    installed.ctl("install", code=code)
    assert installed.tree() == before
    assert installed.steps.count("postinst upgrade") == runs, "what was restarted must return to the old version"


@pytest.mark.parametrize("position", range(9))
def test_an_interruption_at_any_file_is_undone(installed, monkeypatch, position):
    before, installed.files = installed.tree(), version(2)
    real_swap, count = swap.swap_names, iter(range(100))

    def interrupted(one, other):
        if next(count) == position:
            raise KeyboardInterrupt
        real_swap(one, other)

    monkeypatch.setattr(swap, "swap_names", interrupted)
    assert CliRunner().invoke(cli, ["install"]).exit_code == 130
    assert installed.tree() == before


@pytest.mark.parametrize("position", [1, 5, 8])
def test_the_next_run_finishes_one_that_was_killed(installed, position):
    installed.files = version(2)
    if (child := os.fork()) == 0:
        real_swap, count = swap.swap_names, iter(range(100))
        swap.swap_names = lambda *paths: os._exit(0) if next(count) == position else real_swap(*paths)
        try:
            installed.ctl("install")
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0 and install_record.installation_problem()
    installed.ctl("install")
    assert installed.has(version(2))
    assert not install_record.installation_problem() and installed.steps[-1] == "postinst upgrade"
    assert [path for path in installed.tree() if Path(path).name.startswith((".", "only1"))] == []


@pytest.mark.parametrize(("options", "last"), [((), "postrm remove"), (("--purge",), "postrm purge")])
def test_uninstall_reverses_it(server, options, last):
    before = server.tree()
    server.ctl("install")
    server.ctl("uninstall", "--yes", *options)
    assert server.tree() == before and "prerm remove" in server.steps and server.steps[-1] == last
    assert server.ctl("uninstall")["result"] == "unchanged"


@pytest.mark.parametrize(("step", "code"), [("removing", REFUSED), ("prerm remove", FAILED)])
def test_uninstall_obeys_the_guard_of_the_package(installed, step, code):
    before, installed.failing = installed.tree(), step
    installed.ctl("uninstall", "--yes", "--purge", code=code)
    assert installed.tree() == before and installed.steps[-1] == step


@pytest.mark.parametrize(("typed", "code"), [("n\n", NOT_DONE), ("", USAGE)])
def test_uninstall_asks_first(installed, typed, code):
    before = installed.tree()
    installed.ctl("uninstall", code=code, typed=typed)
    assert (installed.tree(), installed.steps) == (before, ["removing"])


@pytest.mark.parametrize("words", [["init"], ["join", "hamail1.x"]])
def test_init_and_join_check_the_installation_before_they_ask(server, monkeypatch, words):
    monkeypatch.setattr(Machine, "is_root", staticmethod(lambda: True))
    monkeypatch.setattr(sys, "argv", ["/opt/x/bin/hamailctl"])
    result = CliRunner().invoke(cli, words)
    assert (result.exit_code, result.stdout) == (REFUSED, "") and "/opt/x/bin/hamailctl install" in result.stderr


def test_status_points_to_the_installation(server, monkeypatch):
    socket = str(server.root / "none")
    monkeypatch.setattr("hamail.api.messages.DEFAULT_SOCKET", socket)
    monkeypatch.setattr("hamail.api.client.NODE_FILE", server.root / "node.toml")
    assert "hamailctl install" in CliRunner().invoke(cli, ["--socket", socket, "status"]).stderr


def test_an_upgrade_with_pip_alone_is_incomplete(installed, monkeypatch):
    assert not install_record.installation_problem()
    monkeypatch.setattr(install_record, "__version__", "9")
    assert install_record.installation_problem()


@pytest.mark.parametrize("number", installer.INTERRUPTIONS)
@pytest.mark.parametrize("words", [["install"], ["uninstall", "--yes"]])
def test_a_signal_during_the_exchange_does_not_stop_it(installed, monkeypatch, words, number):
    installed.files, real_swap, handler = version(2), swap.swap_names, signal.getsignal(number)

    def signalled(one, other):
        real_swap(one, other)
        signal.raise_signal(number)

    monkeypatch.setattr(swap, "swap_names", signalled)
    assert installed.ctl(*words)["result"] == "done"
    assert installed.has(version(2)) if words == ["install"] else not installed.at(UNIT).exists()
    assert signal.getsignal(number) == handler


def test_a_downgrade_asks_first(installed, monkeypatch):
    monkeypatch.setattr(install_record, "__version__", "0.0.1")
    before, installed.files = installed.tree(), version(2)
    assert install_record.install_command() not in install_record.installation_problem().hint
    installed.ctl("install", "--dry-run")
    installed.ctl("install", code=NOT_DONE, typed="n\n")
    assert installed.tree() == before
    installed.ctl("install", "--yes")
    assert installed.has(version(2))


def test_the_order_of_versions(monkeypatch):
    ordered = ["0.3.0.dev0", "0.3.0", "0.9.0", "0.10.0rc1", "0.10.0+build", "1.0.0"]
    for position, running in enumerate(ordered):
        monkeypatch.setattr(install_record, "__version__", running)
        assert [other for other in ordered if install_record.is_newer(other)] == ordered[position + 1 :]


def test_the_advised_command_can_be_typed_whatever_the_path(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["/opt/my mäil/bin/hamailctl"])
    assert shlex.split(install_record.install_command()) == [*sys.argv, "install"]


def test_a_node_that_returns_is_told_how_to_start(server):
    server.put("/etc/hamail/node.toml")
    assert any("hamail-renew.timer" in note for note in server.ctl("install")["notes"])
    assert server.ctl("install")["notes"] == []


def test_a_deleted_environment_gets_commands_for_a_new_one(installed, monkeypatch):
    gone = environment.PythonEnvironment(
        interpreter=Path(), version="", program=Path("/gone"), data=Path(), libraries={}
    )
    monkeypatch.setattr(environment, "current_environment", lambda: gone)
    installed.ctl("install")
    monkeypatch.setattr(sys, "prefix", install_record.HOME)
    assert any("-m venv" in line for line in installed.ctl("install", code=REFUSED)["reasons"])


def test_the_records_of_unfinished_work_are_removed_with_hamail(installed, monkeypatch):
    monkeypatch.setattr("hamail.system.work_records.FOLDER", Path("/var/lib/hamail-work"))
    installed.put("/var/lib/hamail-work/storage-adopt.json")
    installed.ctl("uninstall", "--yes")
    assert not installed.at("/var/lib/hamail-work").exists() and installed.at("/etc/hamail/cluster.toml").exists()


def test_root_does_not_hand_over_to_a_program_that_another_user_can_change(installed, monkeypatch):
    monkeypatch.setattr(sys, "prefix", install_record.HOME)
    monkeypatch.setattr(environment, "non_root_write_problems", lambda _: ["anna can write to it"])
    monkeypatch.setattr(environment, "reinstall_commands", str)
    monkeypatch.setattr(os, "execv", lambda *_: pytest.fail("it was run"))
    installed.ctl("install", code=REFUSED)
