"""The watches that concern other nodes run only when there are any."""

import asyncio
from types import SimpleNamespace

from hamail.daemon.watch.peer_watches import PeerWatches
from hamail.system.tasks import BackgroundLoop
from simulator.spec import cluster
from tests.single_server import SPEC
from tests.steady import PATIENCE_S


class Watch(BackgroundLoop):
    def __init__(self):
        super().__init__("test")
        self.running = asyncio.Event()

    async def _run(self):
        self.running.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.running.clear()


async def test_a_watch_starts_when_a_single_server_grows_into_a_pair():
    entries, waiting = asyncio.Queue(), asyncio.Queue()

    async def wait_applied(_after, _limit_s):
        waiting.put_nowait(None)
        engine.spec = await entries.get()

    engine = SimpleNamespace(spec=SPEC, state=SimpleNamespace(applied=1))
    watch = Watch()
    watches = PeerWatches(SimpleNamespace(engine=engine, wait_applied=wait_applied), watch)
    watches.start()
    async with asyncio.timeout(PATIENCE_S):
        await waiting.get()
        entries.put_nowait(SPEC)
        await waiting.get()
        assert not watch.running.is_set()
        entries.put_nowait(cluster())
        await watch.running.wait()
    await watches.stop()
    assert not watch.running.is_set()
