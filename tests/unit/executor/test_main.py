"""The whole process: readiness, SIGTERM, a crash and its restart, the watchdog's magic close, its size."""

import asyncio
import errno
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import psutil
import pytest
from click.testing import CliRunner

from hamail.core.model.base import Evidence
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.executor_messages import (
    Accepted,
    CleanUp,
    CleanUpResult,
    Configure,
    GroupUp,
    Refused,
    SetMaintenanceMode,
    StartGroup,
)
from hamail.executor import command_line
from hamail.executor import main as main_module
from hamail.executor.clock import boottime_ns
from hamail.executor.executor import Executor, ExecutorSettings
from hamail.executor.runner.job_runner import JobRunner
from hamail.system.systemd.notify import Notifier
from tests.messages import logged
from tests.screens import mentions
from tests.unit.executor.process import SERVICE, Process, remove_leftovers
from tests.unit.executor.world import PATIENCE_S, Client, root_folder, write_agent

pytestmark = pytest.mark.root
S = 10**9


@pytest.fixture
def process():
    with root_folder() as folder:
        write_agent(folder / "agents", "hamail", "service", SERVICE)
        (folder / "watchdog").touch()
        process = Process(folder)
        process.start()
        try:
            yield process
        finally:
            if process.child and process.child.poll() is None:
                process.stop()
            process.notify.close()
            remove_leftovers(folder)


def group_in(folder: Path) -> GroupSpec:
    resource = ResourceSpec(name="smtp", agent="hamail:service", parameters={"state": str(folder / "smtp.state")})
    return GroupSpec(name="mail", nodes=("n1", "n2"), resources=(resource,))


async def bring_up(process: Process, epoch: int = 1) -> int:
    client = await Client.connect(process.socket)
    group = group_in(process.folder)
    client.send(Configure(id=1, cluster="c", groups=(group,)))
    client.send(CleanUp(id=2))
    assert (await client.next(CleanUpResult)).ok
    now = boottime_ns()
    client.send(
        StartGroup(
            id=3, group=group, epoch=epoch, soft_ns=now + 600 * S, hard_ns=now + 605 * S, evidence=Evidence.RELEASED
        )
    )
    await client.next(GroupUp)
    return int((process.folder / "smtp.state").read_text().split()[0])


def gone(pid: int) -> bool:
    return not psutil.pid_exists(pid) or psutil.Process(pid).status() == "zombie"


@pytest.mark.slow
async def test_sigterm_stops_what_is_held_and_closes_the_watchdog(process, expect_message):
    pid = await bring_up(process)
    assert process.stop() == 0
    assert gone(pid)
    expect_message([line for line in process.log().splitlines() if mentions(line, "mail")][-1], replace={r"\d+": "N"})
    assert not process.socket.exists()


@pytest.mark.slow
async def test_crash_leaves_services_and_the_next_life_cleans_up(process):
    pid = await bring_up(process)
    first = (await Client.connect(process.socket)).welcome.incarnation
    servers = psutil.Process(process.child.pid).children()
    assert len(servers) == 1
    process.stop(signal.SIGKILL)
    assert not gone(pid)
    servers[0].wait(PATIENCE_S)  # the agent server does not outlive its executor
    process.start()
    assert gone(pid)  # before it was ready, and without any word of hamaild
    client = await Client.connect(process.socket)
    assert client.welcome.groups == {} and not client.welcome.clean
    assert client.welcome.incarnation.boot_id == first.boot_id
    assert client.welcome.incarnation.executor_id != first.executor_id
    assert client.welcome.incarnation.boot_token == first.boot_token
    await bring_up(process, epoch=2)


@pytest.mark.slow
async def test_a_restarted_executor_does_not_feed_a_watchdog_that_was_given_up(process, expect_message):
    await bring_up(process)
    process.stop(signal.SIGKILL)
    ledger = process.folder / "run-executor" / "executor.held"
    page = msgspec.json.decode(ledger.read_bytes())
    assert [held["epoch"] for held in page["groups"]] == [1]
    ledger.write_bytes(msgspec.json.encode(page | {"doomed": "a group was not stopped in time"}))
    process.start()
    watchdog = (await Client.connect(process.socket)).welcome.watchdog
    assert not watchdog.armed
    expect_message(watchdog.detail)
    process.stop(signal.SIGKILL)
    ledger.write_bytes(msgspec.json.encode(page | {"doomed": "x", "groups": [], "boot_id": "the boot before"}))
    process.start()
    expect_message((await Client.connect(process.socket)).welcome.watchdog.detail, os.strerror(errno.ENOTTY))
    process.stop(signal.SIGKILL)
    ledger.write_bytes(b"garbage")
    process.start()
    expect_message((await Client.connect(process.socket)).welcome.watchdog.detail)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
async def test_an_executor_replaced_during_maintenance_touches_nothing(process, number, expect_message):
    pid = await bring_up(process)
    client = await Client.connect(process.socket)
    client.send(SetMaintenanceMode(id=4, on=True))
    await client.next(Accepted)
    assert process.stop(number) == (0 if number == signal.SIGTERM else -number)
    for _life in range(2):  # and the one after it knows it as well
        process.start()
        client = await Client.connect(process.socket)
        assert client.welcome.maintenance and not client.welcome.clean
        client.send(Configure(id=1, cluster="c", groups=(group_in(process.folder),)))
        client.send(CleanUp(id=2))
        expect_message((await client.next(Refused)).why)
        assert not gone(pid)
        process.stop(signal.SIGKILL)
    process.start()
    client = await Client.connect(process.socket)
    client.send(SetMaintenanceMode(id=1, on=False))
    client.send(Configure(id=2, cluster="c", groups=(group_in(process.folder),)))
    client.send(CleanUp(id=3))
    assert (await client.next(CleanUpResult)).ok
    assert gone(pid)


@pytest.mark.slow
async def test_only_one_executor_per_node(process, expect_message):
    second = subprocess.run(
        [sys.executable, "-m", "hamail.executor", "--config", str(process.folder / "node.toml"), "--no-systemd"],
        env=os.environ | {"PYTHONPATH": os.getcwd()},
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_S,
    )
    assert second.returncode == 1
    expect_message(second.stderr)


@pytest.mark.slow
@pytest.mark.privileged
async def test_size_of_executor_and_agent_server(process):
    await bring_up(process)
    main = psutil.Process(process.child.pid)
    pss = sum(p.memory_full_info().pss for p in [main, *main.children()]) / 1e6
    assert pss < 45


def test_only_root_runs_it(monkeypatch, expect_message):
    monkeypatch.setattr(
        main_module.memory_footprint, "forbid_core_dumps", lambda: None
    )  # it would be for the whole test run
    monkeypatch.setattr(main_module.os, "geteuid", lambda: 65534)
    done = CliRunner().invoke(command_line.main, ["--no-systemd"])
    assert done.exit_code == 1
    expect_message(done.output)


@pytest.mark.slow
def test_what_is_wrong_with_its_configuration_is_told(tmp_path):
    (tmp_path / "node.toml").write_text('node = "n1"\nwatchdog_timeout = "soon"\ncolour = "blue"\n')
    done = subprocess.run(
        [sys.executable, "-m", "hamail.executor", "--config", str(tmp_path / "node.toml")],
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_S,
    )
    assert done.returncode == 1 and "watchdog_timeout" in done.stderr and "colour" in done.stderr
    assert "Traceback" not in done.stderr


def test_memory_that_cannot_be_locked_is_told_and_no_reason_to_stop(monkeypatch, caplog, expect_message):
    class Refuses:
        def mlockall(self, _flags):
            main_module.ctypes.set_errno(12)
            return -1

    monkeypatch.setattr(main_module, "libc", Refuses())
    with caplog.at_level("INFO"):
        main_module._lock_memory()
    expect_message(logged(caplog, "INFO"), "Cannot allocate memory")


async def served(folder, agents, watchdog_device=None):
    settings = ExecutorSettings(node="n1", agent_dirs=(agents,), watchdog_device=watchdog_device, watchdog_timeout_s=5)
    place = main_module.ProcessConfig(folder, folder / "executor.sock", settings)
    return await main_module._serve(place, JobRunner.fork((agents,)), Notifier(None))


async def test_a_bug_in_the_pulse_ends_the_process_and_leaves_the_watchdog_armed(monkeypatch, caplog, expect_message):
    """What feeds the watchdog is gone, so it must bite, whatever was verified on the way out."""

    async def bug(_executor):
        raise ValueError("a bug")

    disarmed = []
    monkeypatch.setattr(Executor, "run", bug)
    monkeypatch.setattr(main_module.Watchdog, "disarm", lambda _self: disarmed.append(1))
    with root_folder() as folder:
        assert await served(folder, folder / "agents") == 1
    assert disarmed == []
    assert "ValueError: a bug" in caplog.text
    expect_message(logged(caplog, "CRITICAL"))


async def test_what_is_not_verified_stopped_leaves_the_watchdog_armed(monkeypatch, caplog, expect_message):
    async def not_clean(executor):
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.sleep(1000)

    async def unverified(_executor):
        return False

    disarmed = []
    monkeypatch.setattr(Executor, "run", not_clean)
    monkeypatch.setattr(Executor, "shutdown", unverified)
    monkeypatch.setattr(main_module.Watchdog, "disarm", lambda _self: disarmed.append(1))
    with root_folder() as folder:
        assert await served(folder, folder / "agents") == 1
    assert disarmed == []
    expect_message(logged(caplog, "CRITICAL"))


async def test_while_the_machine_ends_the_watchdog_is_kept_until_it_bites(monkeypatch, expect_message):
    """systemd would take a free device over and feed it."""

    class Device:
        starved, will_reset = "", True

        def starve(self, why):
            self.starved = why

        def status(self):
            return main_module.Watchdog("/dev/null", 0).status()

    monkeypatch.setattr(main_module, "_RESET_MARGIN_S", 0.2)
    device, began_s = Device(), time.monotonic()
    await main_module._wait_for_watchdog_reset(device)
    expect_message(device.starved)
    assert time.monotonic() - began_s >= 0.2


@pytest.mark.parametrize(
    ("said", "ends"),
    [
        ("stopping", True),
        ("running", False),
        ("degraded", False),
        ("", True),
        ("unknown", True),
        ("; exec sleep 1000", True),
    ],
)
def test_the_end_of_the_machine_is_known_from_systemd(monkeypatch, tmp_path, said, ends):
    """No answer counts as the end: systemd would feed the watchdog for ten minutes."""
    monkeypatch.setattr(main_module, "_SYSTEMCTL_TIMEOUT_S", 0.05 if "sleep" in said else PATIENCE_S)
    (tmp_path / "systemctl").write_text(f"#!/bin/sh\necho {said}\n")
    (tmp_path / "systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    assert main_module._is_shutting_down() is ends
