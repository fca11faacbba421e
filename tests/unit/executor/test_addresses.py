"""An address that others take off the node is put back at once, and counts neither as a failure nor as a restart."""

import asyncio
import logging
import subprocess
import sys

import pytest

from hamail.core.model.executor_messages import GroupUp, ResourceFailed, ResourceRestarted
from tests.screens import mentions
from tests.unit.executor.process_clock import until, virtual_clock  # noqa: F401
from tests.unit.executor.world import META, root_folder, world, write_agent

pytestmark = pytest.mark.root
ADDRESS = "10.97.3.1"

# An address on the loopback; `refuse` is a file: while it is there, the start fails.
VIP = f'''\
#!/usr/bin/env python3
import os, subprocess, sys, time

META = """{META.format(name="vip").replace('name="state"', 'name="address"')}"""


def main(argv, environ):
    action, address = argv[1], environ.get("OCF_RESKEY_address", "")
    if action == "meta-data":
        print(META)
        return 0
    here = f" {{address}}/" in subprocess.run(["ip", "-o", "addr"], capture_output=True, text=True).stdout
    if action == "monitor":
        return 0 if here else 7
    if action == "start" and os.path.exists(environ["OCF_RESKEY_pid_file"]):
        time.sleep(0.1)  # it is tried again and again for a while, and work alone takes no virtual time
        return 1
    if here == (action == "stop"):
        subprocess.run(["ip", "addr", "del" if here else "add", f"{{address}}/32", "dev", "lo"], check=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv, os.environ))
'''


@pytest.fixture
def folder(network):
    with root_folder() as made:
        write_agent(made / "agents", "hamail", "vip", VIP)
        yield made


def present() -> bool:
    return f" {ADDRESS}/" in subprocess.run(["ip", "-o", "addr"], capture_output=True, text=True, check=True).stdout


def remove() -> None:
    subprocess.run(["ip", "addr", "del", f"{ADDRESS}/32", "dev", "lo"], check=True)


async def up(w, folder):
    parameters = {"address": ADDRESS, "pid_file": str(folder / "refuse")}
    group = w.group(w.resource("vip", agent="hamail:vip", parameters=parameters, monitor_interval_ms=500))
    await w.clean(group)
    assert w.start(group) == ""
    await w.wait_for(GroupUp)


@pytest.mark.slow
async def test_it_is_put_back_and_nobody_is_told_of_a_failure(folder) -> None:
    async with world(folder) as w:
        await up(w, folder)
        for _time in range(5):
            remove()
            async with asyncio.timeout(2):
                while not present():
                    await asyncio.sleep(0.01)
        await asyncio.sleep(0.7)  # a monitor has its say as well
        assert not [n for n in w.notices if isinstance(n, ResourceFailed | ResourceRestarted)]
        assert w.executor.welcome().groups["mail"].resources == {"vip": "up"}


@pytest.mark.slow
async def test_what_cannot_be_put_back_is_a_failure(folder, expect_message) -> None:
    async with world(folder) as w:
        await up(w, folder)
        (folder / "refuse").touch()
        remove()
        failed = await w.wait_for(ResourceFailed)
        assert not failed.fatal
        expect_message(failed.detail, "1")


@pytest.mark.slow
async def test_the_log_names_a_program_that_removes_addresses(folder, caplog) -> None:
    """As a network manager would: it lives on. `ip` has ended before anybody can ask for its name."""
    caplog.set_level(logging.INFO)
    async with world(folder) as w:
        await up(w, folder)
        code = f"""import pyroute2, time
route = pyroute2.IPRoute()
route.addr("del", index=1, address="{ADDRESS}", prefixlen=32)
time.sleep(1000)"""
        with subprocess.Popen([sys.executable, "-c", code]) as manager:
            try:
                await until(lambda: any(record.filename == "strays.py" for record in caplog.records))
            finally:
                manager.kill()
        assert any(mentions(record.getMessage(), manager.pid) for record in caplog.records)
