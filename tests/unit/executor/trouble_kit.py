"""What the tests in `test_trouble` share with other tests."""

import asyncio
import os
import re
import struct

import pytest

from hamail.core.model.base import Evidence
from hamail.core.model.executor_messages import GroupUp, ResourceFailed, StartGroup
from hamail.executor.clock import boottime_ns
from hamail.executor.resources import external_restart
from hamail.system.packages import package_manager
from hamail.system.systemd import bus as system_systemd
from tests.unit.executor.world import World, root_folder, service_agent, write_agent

# An action ends as the file STATE.ACTION says: "code|standard output|standard error"
TOLD = """\
    said = state + "." + action + os.environ["OCF_CHECK_LEVEL"].replace("0", "")
    if os.path.exists(said):
        code, out, err = open(said).read().split("|")
        print(out, flush=True)
        print(err, file=sys.stderr, flush=True)
        return globals()[action](state, mode) or int(code) if code in ("0", "190") else int(code)
    return globals()[action](state, mode)
"""
UNIT = "smtp.service"


@pytest.fixture
def folder():
    with root_folder() as made:
        text = service_agent("told").replace("    return globals()[action](state, mode)\n", TOLD)
        deep = '<action name="monitor" timeout="2000ms" interval="1" depth="1"/></actions>'
        write_agent(made / "agents", "hamail", "told", text.replace("</actions>", deep))
        write_agent(made / "agents", "heartbeat", "told", text)
        write_agent(made / "agents", "hamail", "lvm", text)
        write_agent(made / "agents", "hamail", "vip", text)
        yield made


def says(folder, name, action, code=0, out="", err=""):
    path = folder / f"{name}.state.{action}"
    path.with_suffix(".new").write_text(f"{code}|{out}|{err}")
    path.with_suffix(".new").rename(path)


def start(w: World, *resources, partly=False, epoch=1, stopped=()) -> None:
    now = boottime_ns()
    group = w.group(*resources)
    fields = {"soft_ns": now + 60 * 10**9, "hard_ns": now + 65 * 10**9, "evidence": Evidence.RELEASED}
    assert w.ask(StartGroup, group=group, epoch=epoch, partly=partly, stopped=stopped, **fields) == ""


def told(w: World, name: str, agent: str = "hamail:told", **given):
    return w.resource(name, agent=agent, **{"monitor_interval_ms": 500} | given)


async def up(w: World, *resources, **how) -> None:
    assert (await w.clean(w.group(*resources))).ok
    start(w, *resources, **how)
    await w.wait_for(GroupUp)


def failures(w: World):
    return [n for n in w.notices if isinstance(n, ResourceFailed)]


def state_of(w: World):
    return w.executor.welcome().groups["mail"]


def mail(w: World):
    return (
        told(w, "store", agent="hamail:lvm"),
        told(w, "imap", after=("store",)),
        told(w, "smtp", after=("store",)),
        told(w, "vip", agent="hamail:vip", after=("imap", "smtp"), state=str(w.folder / "vip.state")),
    )


class Systemd:
    """Answers on a socket like that of systemd, as far as it is asked here."""

    def __init__(self, path) -> None:
        self.path = path
        self.job, self.active, self.main_pid = 0, "active", 0
        self.restarts, self.result = 0, "success"
        self.left = self.main_ended = 2  # when it was active last, and when its main process has ended
        self.asked: list[str] = []
        self.goal = ""  # The target for which a job is waiting, such as "shutdown".

    async def open(self):
        self.server = await asyncio.start_unix_server(self._serve, self.path)

    async def _serve(self, reader, writer):
        assert await reader.readuntil(b"BEGIN\r\n") == b"\0AUTH EXTERNAL 30\r\nBEGIN\r\n"
        writer.write(b"OK 0123\r\n")
        try:
            while True:
                head = await reader.readexactly(16)
                _order, kind, _flags, version, size, serial, fields = struct.unpack("<cBBBIII", head)
                assert (kind, version) == (1, 1)
                names = await reader.readexactly(fields + -fields % 8)
                body = await reader.readexactly(size)
                wanted = re.findall(rb"[A-Za-z]+", body)[-1].decode()
                if target := re.search(rb"/unit/([a-z]+)_2etarget\0", names):
                    writer.write(self._answer_for_target(target[1].decode(), wanted, serial))
                    continue
                assert b"/org/freedesktop/systemd1/unit/smtp_2eservice\0" in names
                if not wanted.startswith("StateChange"):
                    self.asked.append(wanted)
                writer.write(self._answer(wanted, serial))
        except asyncio.IncompleteReadError:
            writer.close()

    def _answer_for_target(self, name: str, wanted: str, serial: int) -> bytes:
        target = Systemd(self.path)
        target.job, target.active = int(name == self.goal), "inactive"
        return target._answer(wanted, serial)

    def _answer(self, wanted: str, serial: int) -> bytes:
        if wanted.endswith("Job"):
            path = b"/org/freedesktop/systemd1/job/7"
            value = b"\x04(uo)\0\0\0" + struct.pack("<II", self.job, len(path)) + path + b"\0"
        elif wanted in ("ActiveState", "Result"):
            said = self.active if wanted == "ActiveState" else self.result
            value = b"\x01s\0\0" + struct.pack("<I", len(said)) + said.encode() + b"\0"
        elif wanted.endswith("Monotonic"):
            moment = self.left if wanted.startswith("Active") else self.main_ended
            value = b"\x01t\0\0\0\0\0\0" + struct.pack("<Q", moment)
        else:
            value = b"\x01u\0\0" + struct.pack("<I", self.main_pid if wanted == "MainPID" else self.restarts)
        field = b"\x05\x01u\0" + struct.pack("<I", serial) + b"\x08\x01g\0\x01v\0"  # The serial and the signature.
        return struct.pack("<cBBBIII", b"l", 2, 1, 1, len(value), 1, len(field)) + field + b"\0" + value


@pytest.fixture
async def systemd(folder, monkeypatch):
    made = Systemd(folder / "private")
    await made.open()
    monkeypatch.setattr(system_systemd, "SOCKET", made.path)
    monkeypatch.setattr(external_restart, "BOOTED", folder)
    monkeypatch.setattr(package_manager, "PACKAGE_LOCKS", (folder / "dpkg",))
    monkeypatch.setattr(package_manager, "DPKG_STATUS", folder / "status")
    says(folder, "smtp", "start", 0, f"hamail-cgroup: {UNIT}")
    yield made
    made.server.close()


def comes_back(folder):
    """What its start leaves, made by somebody else."""
    os.system(f"OCF_CHECK_LEVEL=0 OCF_RESKEY_state={folder}/smtp.state {folder}/agents/hamail/told start >/dev/null")
