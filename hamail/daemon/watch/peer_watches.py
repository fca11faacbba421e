"""Runs the watches that concern other nodes, as soon as there are any."""

from hamail.daemon.engine_shell import EngineShell
from hamail.system.tasks import BackgroundLoop

LOG_WAIT_S = 3600.0  # The wait can be long, because each entry of the log ends it.


class PeerWatches(BackgroundLoop):
    """Starts its watches at once in a pair, and on a single server only when that grows into one."""

    def __init__(self, shell: EngineShell, *watches: BackgroundLoop) -> None:
        super().__init__("peer watches")
        self._shell = shell
        self._watches = watches

    async def _run(self) -> None:
        engine = self._shell.engine
        while engine.spec.is_single:
            await self._shell.wait_applied(engine.state.applied, LOG_WAIT_S)
        for watch in self._watches:
            watch.start()

    async def stop(self) -> None:
        await super().stop()
        for watch in self._watches:
            await watch.stop()
