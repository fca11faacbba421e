"""Programs run in a container, which is a process with namespaces of its own here, and paths are translated."""

import json
import signal
import subprocess
import tempfile
from pathlib import Path

import pytest

from hamail.services.docker import engine, inside, launcher, members, running
from hamail.services.docker.engine import Bind, Container, PublishedPort
from hamail.system import processes, programs
from hamail.system.host import Host

ID = "0::"  # Each process has this in its list of control groups, as a container's have its ID.
SETUP = """
mount -t tmpfs none /mnt && mkdir /mnt/mail /mnt/own && mount --bind "$1" /mnt/mail
mount -t tmpfs none "$2" && ln -s /mnt/mail/queue /mnt/own/spool && hostname inside && echo ready && exec sleep 600
"""


def container(name, *mounts, ports=(), project="mail", **more):
    empty = dict.fromkeys(Container._fields[: -len(Container._field_defaults)], "")
    published = tuple(PublishedPort("", port) for port in ports)
    given = {"id": ID, "name": name, "is_running": True, "ports": published, "binds": mounts, "volumes": ()}
    return Container(**empty | given | more, mounts=mounts, project=project)


@pytest.fixture
def machine():
    """A folder of the machine that the container does not see. /tmp would not do, because it holds no data."""
    with tempfile.TemporaryDirectory(dir="/var/lib") as folder:
        (Path(folder) / "volume/queue").mkdir(parents=True)
        yield Path(folder)


@pytest.fixture
def installation(machine, monkeypatch):
    words = ["unshare", "--mount", "--uts", "--net", "--ipc", "--pid", "--fork", "--kill-child", "sh", "-ec", SETUP]
    with subprocess.Popen([*words, "sh", machine / "volume", machine], stdout=subprocess.PIPE) as child:
        try:
            assert child.stdout.readline()
            pid = int(Path(f"/proc/{child.pid}/task/{child.pid}/children").read_text())
            config = machine / f"containers/{ID}/config.v2.json"
            config.parent.mkdir(parents=True)
            config.write_text(json.dumps({"ID": ID, "State": {"Pid": pid}, "Config": {"Env": ["SUITE=yes"]}}))
            monkeypatch.setattr(engine, "data_root", lambda _: str(machine))
            volume = Bind(str(machine / "volume"), "/mnt/mail", is_writable=True)
            yield inside.InContainer(container("imap", volume), processes.find(pid))
        finally:
            child.kill()


def shell(installation, script, **options):
    return programs.run(installation.command("sh", "-c", script), 60, **options)


@pytest.mark.privileged
class TestInAContainer:
    def test_a_program_has_its_name_and_variables_but_none_of_the_callers(self, installation):
        done = shell(installation, 'echo "$(hostname) $SUITE $USER $SECRET"', env={"USER": "anna", "SECRET": "x"})
        assert (done.program, done.stdout.split()) == ("sh", ["inside", "yes", "anna"])

    def test_a_volume_has_both_of_its_paths(self, installation, machine):
        shell(installation, f"echo one >/mnt/mail/file && echo two >>{machine}/volume/file").check()
        assert (machine / "volume/file").read_text().split() == ["one", "two"]

    def test_a_work_folder_is_seen_only_while_it_is_shown_and_only_by_the_program(self, installation, machine):
        (work := machine / "work").mkdir()
        (work / "mail").write_text("saved")
        with inside.showing(work):
            assert shell(installation, f"cat {work}/mail").stdout == "saved"
            assert not list(installation.file(str(machine)).iterdir())
        assert shell(installation, f"cat {work}/mail").code

    @pytest.mark.parametrize("script", ["mknod /mnt/own/disk b 8 0", "mount -t tmpfs none /mnt", "ls /proc/self/"])
    def test_a_program_is_confined(self, installation, script):
        assert shell(installation, script).code not in (0, launcher.CANNOT_RUN)

    def test_the_caller_learns_how_the_program_has_ended(self, installation):
        assert shell(installation, "exit 67").code == 67
        assert shell(installation, "kill -KILL $$").code == -signal.SIGKILL
        assert programs.run(installation.command("no-such-program"), 60).code == launcher.CANNOT_RUN

    def test_nothing_runs_on_the_machine_once_the_container_has_ended(self, installation, machine):
        processes.send_signal([installation.server], signal.SIGKILL)
        assert not processes.wait_gone([installation.server], 30)
        assert shell(installation, f"touch {machine}/volume/file").code == launcher.CANNOT_RUN
        assert not (machine / "volume/file").exists()

    def test_paths_are_translated_through_the_links_of_the_container(self, installation, machine):
        queue = f"{machine}/volume/queue"
        assert [installation.on_machine(path) for path in ("/mnt/own/spool", "/mnt/mail/queue", queue)] == [queue] * 3

    def test_no_path_leads_to_the_rest_of_the_machine(self, installation, machine):
        (machine / "volume/key").symlink_to("/etc/shadow")
        for path in ("/etc/shadow", "/mnt/mail/key", f"{machine}/volume/key", f"{machine}/volume/../../etc/shadow"):
            assert not Path(installation.on_machine(path)).exists()


def test_an_answer_is_remembered_while_the_container_is_down(tmp_path, monkeypatch):
    monkeypatch.setattr(running, "containers_with", lambda _: [])
    monkeypatch.setattr(engine, "read_containers", lambda _: [])
    inside.look_in_containers(tmp_path / "records")

    def while_down():
        return str(inside.installation_of("dovecot"))

    with pytest.raises(inside.NotRunning):
        inside.remembered("version", while_down)
    assert inside.remembered("version", lambda: "2.4.1") == inside.remembered("version", while_down) == "2.4.1"


def test_only_the_projects_with_mail_ports_are_the_mail_server(monkeypatch):
    shop = container("shop", project="shop", ports=[443])
    own = [container("smtp", ports=[25]), container("database")]
    monkeypatch.setattr(engine, "read_containers", lambda _: [*own, shop, container("job", is_one_off=True)])
    assert members.of_mail_server(Host()) == own
    assert members.of_mail_server(Host(), ["shop"]) == [*own, shop]


def test_the_folders_of_one_writer_are_saved_together(tmp_path):
    def bind(name, is_writable=True):
        (tmp_path / "srv" / name).mkdir(parents=True, exist_ok=True)
        return Bind(f"/srv/{name}", f"/{name}", is_writable)

    database = container("database", bind("tables"), bind("journal"), bind("sockets"))
    imap = container("imap", bind("mail"), bind("sockets"), bind("tables", is_writable=False))
    found = members.data_folders(Host(tmp_path), [database, imap], ["/srv/mail/anna"])
    assert sorted((folders.paths, folders.writers) for folders in found) == [
        (["/srv/journal", "/srv/tables"], [database]),
        (["/srv/sockets"], [database, imap]),
    ]


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_stopped_containers_are_meant_to_run_only_while_a_mail_port_is_stopped(is_interrupted):
    stopped = {"is_running": False, "is_stopped_by_hand": True, "restart_policy": "unless-stopped"}
    smtp = container("smtp", ports=[25], id="smtp", **stopped if is_interrupted else {})
    scanner = container("scanner", id="scanner", **stopped)
    assert members.meant_to_run([smtp, scanner]) == {"smtp": True, "scanner": is_interrupted}


def test_a_database_beside_the_mail_in_one_volume_is_saved_at_one_instant(tmp_path, monkeypatch):
    (tmp_path / "srv/data").mkdir(parents=True)
    suite = container("suite", Bind("/srv/data", "/data", is_writable=True))
    monkeypatch.setattr(running, "containers_with", lambda name: [(suite, None)] if name == "postgres" else [])
    monkeypatch.setattr(members, "working_directory", lambda _: "/data/accounts")
    found = members.data_folders(Host(tmp_path), [suite], ["/srv/data/mail/anna"])
    assert [(folders.paths, folders.writers) for folders in found] == [(["/srv/data/accounts"], [suite])]
