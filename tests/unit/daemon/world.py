"""Three whole hamailds in one loop, with executors that the test plays."""

import asyncio
import itertools
import os
from collections.abc import Callable
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from hamail.config.node_settings import Allowlist
from hamail.core.decide.placement import why_ineligible
from hamail.core.model import executor_messages as a
from hamail.core.model.base import Incarnation
from hamail.core.model.cluster_spec import ClusterSpec, GroupSpec
from hamail.core.model.executor_messages import CheckSpare, SpareChecked
from hamail.core.model.resource_reports import SpareFault
from hamail.core.model.state import Phase
from hamail.daemon.consensus.journal import initialise
from hamail.daemon.daemon import Daemon
from hamail.executor import message_encoding
from tests.steady import SteadyClock

NODES = ("n1", "n2", "n3")


class PlayedExecutor:
    """Says yes to everything at once, like a machine on which every start and stop takes no time."""

    def __init__(self, name: str, path: Path, world: "World") -> None:
        self.name, self.path, self.world = name, path, world
        self.incarnation = Incarnation(boot_id=f"boot-{name}", executor_id=f"executor-{name}")
        self.held: dict[str, a.GroupStatus] = {}
        self.clean = False
        self.cleaned = a.CleanUpResult(ok=True)
        self.writer: asyncio.StreamWriter | None = None
        self.server: asyncio.Server | None = None
        self.refuse_start = ""
        self.unfit: Callable[[GroupSpec], tuple[SpareFault, ...]] = lambda group: ()  # what a test of the node finds

    async def start(self) -> None:
        self.server = await asyncio.start_unix_server(self.talk, str(self.path))

    async def talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writer = writer
        try:
            while (request := await message_encoding.read_request(reader)) is not None:
                for notice in self.answer(request):
                    writer.write(message_encoding.encode(notice))
        except (OSError, message_encoding.WireError):
            pass
        finally:
            writer.close()

    def answer(self, r: a.AnyRequest) -> list[a.AnyNotice]:
        match r:
            case a.Hello():
                return [
                    a.Welcome(
                        incarnation=self.incarnation,
                        groups=self.held,
                        watchdog=a.WatchdogStatus(),
                        clean=self.clean,
                        outlets=True,
                        reservations=True,
                    )
                ]
            case a.Configure():
                self.reservations = r.reservations
                self.cleaned = a.CleanUpResult(ok=True, config=r.config, groups=tuple(g.name for g in r.groups))
                return []
            case a.CleanUp():
                self.clean = True
                return [self.cleaned]
            case a.StartGroup():
                if self.refuse_start:
                    return [
                        a.GroupStartFailed(
                            group=r.group.name, epoch=r.epoch, resource="x", detail=self.refuse_start, clean=True
                        )
                    ]
                resources = {x.name: "up" for x in r.group.resources}
                self.held[r.group.name] = a.GroupStatus(epoch=r.epoch, state="up", resources=resources)
                self.world.started(self.name)
                return [a.Accepted(id=r.id), a.GroupUp(group=r.group.name, epoch=r.epoch, took_ms=1)]
            case a.StopGroup():
                self.held.pop(r.group, None)
                self.world.active.discard(self.name)
                return [a.GroupDown(group=r.group, epoch=r.epoch, took_ms=1)]
            case a.RunFence():
                self.world.power_off(r.target)
                return [a.FenceResult(order=r.order, target=r.target, ok=True, detail="", took_ms=1)]
            case a.CheckFence():
                return [a.FenceChecked(device=r.device, ok=True, detail="")]
            case CheckSpare():
                return [SpareChecked(id=r.id, faults={group.name: self.unfit(group) for group in r.groups})]
            case _:
                return []


class World:
    def __init__(self, root: Path, spec: ClusterSpec) -> None:
        self.root, self.spec = root, spec
        self.daemons: dict[str, Daemon] = {}
        self.executors: dict[str, PlayedExecutor] = {}
        self.active: set[str] = set()
        self.most_active = 0

    def started(self, name: str) -> None:
        self.active.add(name)
        self.most_active = max(self.most_active, len(self.active))

    def power_off(self, name: str) -> None:
        """At once, without any good-bye."""
        self.active.discard(name)
        daemon = self.daemons.get(name)
        if daemon is not None:
            daemon.shell.stop()
            daemon.shell.links = None

    async def boot(self, name: str) -> Daemon:
        directory = self.root / name
        config = SimpleNamespace(
            node=name,
            state_dir=directory,
            run_dir=directory,
            cluster_file=directory / "cluster.toml",
            certificates=self.root / "pki" / name,
            executor_socket=directory / "executor.sock",
            control_socket=directory / "control.sock",
            control_group=os.getgid(),
            bind_address=None,
            agent_dirs=(),
            allow=Allowlist(),
        )
        if not directory.exists():
            directory.mkdir()
            initialise(directory / "log", self.spec.name, name)
        if name not in self.executors and not self.spec.nodes[name].witness:
            self.executors[name] = PlayedExecutor(name, config.executor_socket, self)
            await self.executors[name].start()
        daemon = self.daemons[name] = Daemon(config, self.spec, "")  # type: ignore[arg-type]
        await daemon.start()
        return daemon

    async def until(self, what: Callable[[], bool], limit_s: float = 20) -> None:
        loop = asyncio.get_running_loop()
        end = loop.time() + limit_s
        while not what():
            if loop.time() > end:
                lines = [f"{n}: {d.engine.state.group('mail')}" for n, d in self.daemons.items()]
                pytest.fail("\n".join(["not reached:", *lines]))
            await asyncio.sleep(0.01)

    async def until_whole(self) -> None:
        """The group runs on n1, and everybody has heard that n2 could take it."""
        await self.until(lambda: self.on("n1", "n2"))
        await self.until(
            lambda: all(
                not why_ineligible(d.engine.state, d.engine.facts(), "mail", "n2") for d in self.daemons.values()
            )
        )

    def on(self, name: str, seen_by: str) -> bool:
        g = self.daemons[seen_by].engine.state.group("mail")
        return g.owner == name and g.phase is Phase.ACTIVE


def keep_time(clock: SteadyClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leases and silences are counted on this clock, so a stall of the test costs no node its life."""
    for module in ("daemon.engine_shell", "api.server.query_handlers"):
        monkeypatch.setattr(f"hamail.{module}.time", clock)
    seeds = itertools.count()  # of the election time-outs
    monkeypatch.setattr("hamail.daemon.daemon.random", SimpleNamespace(Random=lambda: Random(next(seeds))))
