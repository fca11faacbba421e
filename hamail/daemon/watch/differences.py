"""Compares a spare's mail configuration and accounts with those of the active node.

The agents on both nodes record digests (hamail.services.mail.digests). The spare fetches those of the active node, and
reports a difference in its heartbeats once it has lasted, because a change is never made on both nodes at once.
"""

import asyncio
import contextlib
import time
import zlib
from itertools import islice
from pathlib import Path

import msgspec
from msgspec import Struct

from hamail.core.engine.engine import Engine
from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.group_parts import has_own_mail_agent
from hamail.core.model.peer_messages import DigestsRequest, DigestsResponse
from hamail.core.model.state import Phase
from hamail.daemon.peer_rpc import PeerRpc, PeerUnavailable
from hamail.system.tasks import BackgroundLoop, wait_for_event

COMPARE_EVERY_S = 15.0
LASTING_S = 12.0
SYNC_S = 15.0  # A change on the active node gets this much longer, so that automatic sync can copy it first.
# Automatic sync creates this file before each attempt, and deletes it after a success. It tries every two minutes.
SYNC_PENDING = "sync-pending"
SYNC_FAILING_S = 200.0
SYNC_VALID_S = 1200.0
RETEST_MS = 15_000
MONITORS_WAIT_S = 3.0
ASK_TIMEOUT_S = MONITORS_WAIT_S + 2.0
VALID_S = 200.0  # Digests that no agent has confirmed for this long are ignored.
DIGESTS_MAX = 600  # The digests travel over the same link as heartbeats, so their number is limited.
NAMES_SHOWN_MAX = 5
NAME_CHARS_MAX = 120
PEER_REQUESTS_MAX = 64

Digests = dict[ResourceName, dict[str, str]]


class RecordedDigests(Struct):
    digests: dict[str, str]


def describe_differences(active: Digests, spare: Digests) -> str:
    """Name what differs on the spare, or return "". An account that only the spare has locks nobody out."""
    found: dict[str, str] = {}
    for resource in active.keys() & spare.keys():
        theirs = active[resource]
        mine = spare[resource]
        # An empty digest stands for a node's own name, which the other node may have or lack.
        differing = (name for name in theirs if theirs[name] and mine.get(name) not in ("", theirs[name]))
        found |= {name: "" if name in mine else " (not on the spare)" for name in differing}
        if len(theirs) < DIGESTS_MAX:
            extra = (name for name in mine.keys() - theirs.keys() if not name.startswith(("user ", "group ")))
            found |= {name: " (only on the spare)" for name in extra if mine[name]}
    names = [f"{name[-NAME_CHARS_MAX:]}{how}" for name, how in sorted(found.items())]
    more = len(names) - NAMES_SHOWN_MAX
    return ", ".join(names[:NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")


class DifferenceWatch(BackgroundLoop):
    def __init__(self, engine: Engine, rpc: PeerRpc, folder: Path) -> None:
        """`folder` is the executor's run folder, in which the agents record their digests."""
        self._engine = engine
        self._rpc = rpc
        self._folder = folder
        self._tester = engine.local.preparation.spare
        self._fetched: dict[GroupName, DigestsResponse] = {}
        self._since_s: dict[GroupName, float] = {}  # When each group's difference began to count.
        self._lasting: dict[GroupName, str] = {}
        self._failing_s: dict[tuple[GroupName, NodeName], float] = {}  # Since when a node's sync has not succeeded.
        self._tested = asyncio.Event()
        self._tested_s = 0.0
        self.refreshed = asyncio.Event()  # This is cleared while monitors bring the digests up to date on request.
        self.refreshed.set()
        rpc.serve(DigestsRequest, self._answer, PEER_REQUESTS_MAX, per_peer=True)
        super().__init__("difference watch")

    def on_spare_tested(self) -> None:
        self._tested_s = time.monotonic()
        self._tested.set()

    async def compare(self) -> dict[GroupName, str]:
        """Return the present differences, even new ones. A group that could not be compared keeps its last result."""
        state = self._engine.state
        me = self._engine.me
        found = {}
        failing = list[tuple[GroupName, NodeName]]()
        earlier = dict(self._fetched)
        now_s = time.monotonic()
        for name, spec in state.spec.groups.items():
            g = state.group(name)
            if g.owner in (None, me) or me not in spec.nodes or not (mine := self._read(name)):
                continue
            found[name] = self._lasting.get(name, "")
            if g.owner is not None and g.phase is Phase.ACTIVE:
                with contextlib.suppress(PeerUnavailable):
                    theirs = await self._fetch(name, g.owner)
                    found[name] = describe_differences(theirs, mine)
                    failing += [(name, n) for n, each in ((me, mine), (g.owner, theirs)) if SYNC_PENDING in each]
        found = {name: text for name, text in found.items() if text}
        changed = {name for name in found if self._fetched.get(name) is not earlier.get(name)}
        self._since_s = {name: self._since_s.get(name, now_s + SYNC_S * (name in changed)) for name in found}
        self._failing_s = {key: self._failing_s.get(key, now_s) for key in failing}
        # This node's digests are only as new as its last test, so a later test must confirm a difference.
        self._lasting = {name: found[name] for name in found if self._tested_s >= self._since_s[name] + LASTING_S}
        # A failing sync is only a warning. The check before a switchover uses the returned differences.
        broken = (key for key, since_s in self._failing_s.items() if now_s >= since_s + SYNC_FAILING_S)
        lasting = {name: f"new changes do not arrive, because automatic sync fails on {n}" for name, n in broken}
        lasting |= self._lasting
        if lasting != self._tester.differences:
            self._tester.differences = lasting
            self._engine.request_tick()
        if found:
            self._tester.test_within(RETEST_MS)
        return found

    async def _run(self) -> None:
        while True:
            self._tested.clear()
            await self.compare()
            await wait_for_event(self._tested, COMPARE_EVERY_S)

    async def _fetch(self, group: GroupName, owner: NodeName) -> Digests:
        known = self._fetched.get(group)
        request = DigestsRequest(nonce=0, group=group, known=known.checksum if known else None)
        answer = await self._rpc.ask(owner, request, DigestsResponse, ASK_TIMEOUT_S, edition=2)
        self._fetched[group] = known if known and known.checksum == answer.checksum else answer
        return self._fetched[group].digests

    async def _answer(self, request: DigestsRequest) -> DigestsResponse:
        await wait_for_event(self.refreshed, MONITORS_WAIT_S)
        digests = {name: dict(islice(each.items(), DIGESTS_MAX)) for name, each in self._read(request.group).items()}
        checksum = zlib.crc32(msgspec.json.encode(digests))
        return DigestsResponse(nonce=0, checksum=checksum, digests={} if checksum == request.known else digests)

    def _files(self, group: GroupName) -> dict[ResourceName, Path]:
        spec = self._engine.state.spec.groups.get(group)
        resources = spec.resources if spec else ()
        return {
            resource.name: self._folder / f"digests.{group}.{resource.name}"
            for resource in resources
            if has_own_mail_agent(resource)
        }

    def _read(self, group: GroupName) -> Digests:
        found = {}
        for resource, file in self._files(group).items():
            with contextlib.suppress(OSError, ValueError):
                if abs(time.time() - file.stat().st_mtime) < VALID_S:
                    found[resource] = msgspec.json.decode(file.read_bytes(), type=RecordedDigests).digests
        with contextlib.suppress(OSError):
            if found and abs(time.time() - (self._folder / SYNC_PENDING).stat().st_mtime) < SYNC_VALID_S:
                found[SYNC_PENDING] = {}
        return found
