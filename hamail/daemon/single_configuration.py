"""Keeps a copy of a single server's newest configuration beside its Raft log.

A node of a pair that has lost its log gets the configuration back from the others. A single server has only this copy.
Without it, a damaged log would take the channels, the backups and the far copy with it, and nobody would be told.
"""

import asyncio
from pathlib import Path

import structlog

from hamail.config.cluster import load_cluster
from hamail.config.problem import ConfigError
from hamail.core.engine.engine import Engine
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.system.disk import RealDisk, write_atomically
from hamail.system.tasks import BackgroundLoop

FILE = "configuration.toml"  # It is in hamaild's state folder.
LOOK_EVERY_S = 2.0

log = structlog.get_logger("hamail.daemon")


def newest(spec: ClusterSpec, source: str, state_dir: Path) -> tuple[ClusterSpec, str]:
    """Return the saved configuration and its text, if it is of this single server. Otherwise return the given ones."""
    try:
        saved, saved_source = load_cluster(state_dir / FILE) if spec.is_single else (spec, source)
    except ConfigError:
        return spec, source
    is_same_server = (saved.name, saved.nodes.keys()) == (spec.name, spec.nodes.keys())
    return (saved, saved_source) if is_same_server else (spec, source)


class ConfigurationSaver(BackgroundLoop):
    """Writes each new configuration of a single server to FILE."""

    def __init__(self, engine: Engine, state_dir: Path) -> None:
        self._engine = engine
        self._path = state_dir / FILE
        super().__init__("copy of the configuration")

    async def _run(self) -> None:
        saved = ""
        while True:
            source = self._engine.state.config.source
            if self._engine.caught_up and source not in ("", saved):
                try:
                    await asyncio.to_thread(write_atomically, RealDisk(), self._path, source.encode())
                    saved = source
                except OSError as error:
                    log.warning("the copy of the configuration cannot be written", reason=str(error))
                    await asyncio.sleep(30 * LOOK_EVERY_S)
            await asyncio.sleep(LOOK_EVERY_S)
