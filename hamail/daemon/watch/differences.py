"""Compares a spare's mail configuration and accounts with those of the active node.

The agents on both nodes record a digest (a checksum) of each file and account (see `services/shared_settings`). The
spare fetches those of the active node, and reports a difference in its heartbeats only if it persists. Each edit
reaches one node first, so brief differences are normal.

Nodes with different releases of the operating system need different settings. The spare then reports the two releases,
and compares only the other files, and what the settings say about the recipients and the places of their mail.
"""

import asyncio
import contextlib
import time
import zlib
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import msgspec
from msgspec import Struct

from hamail.core.engine.engine import Engine
from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.peer_messages import DigestsRequest, DigestsResponse
from hamail.core.model.rehearsals import Releases
from hamail.core.model.state import Phase
from hamail.daemon.peer_rpc import PeerRpc, PeerUnavailable
from hamail.system.patience import stretched_s
from hamail.system.stored_records import HintRecord
from hamail.system.tasks import BackgroundLoop, wait_for_event
from hamail.system.text import lists

COMPARE_EVERY_S = 15.0
LASTING_S = 12.0  # A difference is reported only if a test of the spare still finds it this long after it appeared.
SYNC_S = 15.0  # This is added to LASTING_S if the active node has changed, so that automatic sync can copy it first.
# Automatic sync creates this file before each attempt, and deletes it after a success. It tries every two minutes.
# While the file exists, the node's `Digests` contain this name as an extra key. Its only entry is the file's text,
# which says why the last attempt has failed.
SYNC_PENDING = "sync-pending"
# Three further extra keys of `Digests`. They cannot be a resource's name.
RELEASE = "os release"  # Its only entry is the release's name.
RELEASE_BOUND = "release-bound files"  # Its entries are the files that may differ between releases.
ESSENTIALS = "essential settings"  # Its entries are compared in place of those files.
SYNC_FAILING_S = 200.0  # The sync counts as failing once that file has been there for this long.
SYNC_VALID_S = 1200.0  # That file is ignored if it is older than this.
RETEST_MS = 15_000  # While there is a difference, the spare is tested again within this time.
MONITORS_WAIT_S = 3.0  # How long an answer waits for the agents to bring their digests up to date.
ASK_TIMEOUT_S = MONITORS_WAIT_S + 2.0
VALID_S = 200.0  # Digests that no agent has confirmed for this long are ignored.
DIGESTS_MAX = 600  # The digests travel over the same link as heartbeats, so their number is limited.
NAMES_SHOWN_MAX = 5
NAME_CHARS_MAX = 120
REASON_CHARS_MAX = 400
PEER_REQUESTS_MAX = 64

Digests = dict[ResourceName, dict[str, str]]  # For each resource, the digest of each file or account, by its name.


class RecordedDigests(Struct):
    digests: dict[str, str]
    release: str = ""
    settings: list[str] = []  # The files that may differ between releases.
    essentials: dict[str, str] = {}  # What those files say about who gets mail, and where it is stored.


_DIGESTS = HintRecord(RecordedDigests)


def different_releases(active: Digests, spare: Digests) -> Releases | None:
    """Return the releases of the two nodes if they are known to differ."""
    of_active = next(iter(active.get(RELEASE, ())), "")
    of_spare = next(iter(spare.get(RELEASE, ())), "")
    if not of_active or not of_spare or of_active == of_spare:
        return None
    return Releases(spare=of_spare, active=of_active[:NAME_CHARS_MAX])


def describe_differences(active: Digests, spare: Digests) -> str:
    """Name what differs on the spare, or return ""."""
    remarks: dict[str, str] = {}
    for resource in (active.keys() & spare.keys()) - {RELEASE, RELEASE_BOUND, ESSENTIALS}:
        remarks.update(_differences(active[resource], spare[resource]))
    if different_releases(active, spare):
        for name in (*active.get(RELEASE_BOUND, ()), *spare.get(RELEASE_BOUND, ())):
            remarks.pop(name, None)
        remarks.update(_differences(active.get(ESSENTIALS, {}), spare.get(ESSENTIALS, {})))
    names = [f"{name[-NAME_CHARS_MAX:]}{remark}" for name, remark in sorted(remarks.items())]
    return lists.some_of(names, NAMES_SHOWN_MAX)


def _differences(active: dict[str, str], spare: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the name of each file or account that differs, with a remark if one node lacks it.

    An empty digest marks an entry that belongs to one node, such as its host name in `mydestination`.
    """
    for name, digest in active.items():
        if not digest:
            continue
        if name not in spare:
            yield name, " (not on the spare)"
        elif spare[name] not in ("", digest):
            yield name, ""
    if len(active) >= DIGESTS_MAX:
        return  # The active node's list may have been cut off.
    for name in spare.keys() - active.keys():
        is_account = name.startswith(("user ", "group "))  # An account that only the spare has locks nobody out.
        if spare[name] and not is_account:
            yield name, " (only on the spare)"


class DifferenceWatch(BackgroundLoop):
    """Regularly compares this spare's digests with the active node's, and answers other spares' requests."""

    def __init__(self, engine: Engine, rpc: PeerRpc, folder: Path) -> None:
        """`folder` is the executor's run folder, in which the agents record their digests."""
        self._engine = engine
        self._rpc = rpc
        self._folder = folder
        self._spare_tester = engine.local.preparation.spare
        self._fetched: dict[GroupName, DigestsResponse] = {}  # The digests last received from each active node.
        self._since_s: dict[GroupName, float] = {}  # When each group's difference began to count.
        self._lasting: dict[GroupName, str] = {}  # The differences that have persisted, as text for each group.
        self._failing_s: dict[tuple[GroupName, NodeName], float] = {}  # Since when a node's sync has not succeeded.
        self._sync_errors: dict[tuple[GroupName, NodeName], str] = {}  # Why it has not, if that is known.
        self._tested = asyncio.Event()  # It is set when a test of this spare has ended.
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
        differences = {}
        releases = {}
        unsynced: dict[tuple[GroupName, NodeName], str] = {}
        fetched_before = dict(self._fetched)
        now_s = time.monotonic()
        for name, spec in state.spec.groups.items():
            group = state.group(name)
            if group.owner is None or group.owner == me or me not in spec.nodes:
                continue
            own_digests = self._read(name)
            if not own_digests:
                continue
            # The last result stays in place if one of the next two steps skips the comparison.
            differences[name] = self._lasting.get(name, "")
            releases[name] = self._spare_tester.releases.get(name)
            if group.phase is not Phase.ACTIVE:
                continue
            try:
                active_digests = await self._fetch(name, group.owner)
            except PeerUnavailable:
                continue
            differences[name] = describe_differences(active_digests, own_digests)
            releases[name] = different_releases(active_digests, own_digests)
            for node, digests in ((group.owner, active_digests), (me, own_digests)):
                if SYNC_PENDING in digests:
                    unsynced[name, node] = "".join(digests[SYNC_PENDING])[:REASON_CHARS_MAX]
        self._sync_errors = unsynced
        differences = {name: text for name, text in differences.items() if text}
        self._failing_s = {key: self._failing_s.get(key, now_s) for key in unsynced}
        self._update_lasting(differences, fetched_before, now_s)
        self._report(now_s, {name: pair for name, pair in releases.items() if pair})
        if differences:
            self._spare_tester.test_within(RETEST_MS)
        return differences

    def _update_lasting(
        self, differences: dict[GroupName, str], fetched_before: dict[GroupName, DigestsResponse], now_s: float
    ) -> None:
        """Work out which differences have persisted for long enough to be reported."""
        since_s = {}
        for name in differences:
            # `_fetch` keeps the same object for as long as the active node's digests stay the same.
            active_has_changed = self._fetched.get(name) is not fetched_before.get(name)
            grace_s = stretched_s(SYNC_S) if active_has_changed else 0.0
            since_s[name] = self._since_s.get(name, now_s + grace_s)
        self._since_s = since_s
        # This node's digests are only as new as its last test, so a later test must confirm a difference.
        lasting = [name for name in differences if self._tested_s >= since_s[name] + stretched_s(LASTING_S)]
        # An attempt of automatic sync may first have to install a package. `_report` limits the wait for it.
        being_copied = {name for (name, _), error in self._sync_errors.items() if not error}
        being_copied -= {name for (name, _), error in self._sync_errors.items() if error}
        being_copied -= {name for name, text in self._lasting.items() if text}
        self._lasting = {name: differences[name] for name in lasting if name not in being_copied}

    def _report(self, now_s: float, releases: dict[GroupName, Releases]) -> None:
        """Put the lasting differences, any failing sync and any different releases into the heartbeats.

        A failing sync is only a warning. The check before a switchover uses the result of `compare` instead.
        """
        reported = {}
        for (name, node), since_s in self._failing_s.items():
            if now_s >= since_s + stretched_s(SYNC_FAILING_S):
                reported[name] = f"new changes do not arrive, because automatic sync fails on {node}"
        reported |= self._lasting
        # This node's own error comes last and so counts, because only it knows why its changes do not go back.
        errors = {name: error for (name, _), error in self._sync_errors.items() if error}
        reported = {name: f"{text}. {errors[name]}" if name in errors else text for name, text in reported.items()}
        if (reported, releases) != (self._spare_tester.differences, self._spare_tester.releases):
            self._spare_tester.differences = reported
            self._spare_tester.releases = releases
            self._engine.request_tick()

    async def _run(self) -> None:
        while True:
            self._tested.clear()
            await self.compare()
            await wait_for_event(self._tested, COMPARE_EVERY_S)

    async def _fetch(self, group: GroupName, owner: NodeName) -> Digests:
        """Return the active node's digests. It sends them only if they differ from those that were fetched last."""
        known = self._fetched.get(group)
        request = DigestsRequest(nonce=0, group=group, known=known.checksum if known else None)
        answer = await self._rpc.ask(owner, request, DigestsResponse, ASK_TIMEOUT_S)
        self._fetched[group] = known if known and known.checksum == answer.checksum else answer
        return self._fetched[group].digests

    async def _answer(self, request: DigestsRequest) -> DigestsResponse:
        await wait_for_event(self.refreshed, stretched_s(MONITORS_WAIT_S))
        recorded = self._read(request.group)
        digests = {resource: dict(islice(by_name.items(), DIGESTS_MAX)) for resource, by_name in recorded.items()}
        checksum = zlib.crc32(msgspec.json.encode(digests))
        return DigestsResponse(nonce=0, checksum=checksum, digests={} if checksum == request.known else digests)

    def _files(self, group: GroupName) -> dict[ResourceName, Path]:
        spec = self._engine.state.spec.groups.get(group)
        if spec is None:
            return {}
        parts = GroupParts(spec)
        names = [server.resource.name for server in parts.mail_servers]
        if parts.stack:
            names.append(parts.stack.name)
        return {name: self._folder / f"digests.{group}.{name}" for name in names}

    def _read(self, group: GroupName) -> Digests:
        """Return the recent digests of this node's agents, with the extra keys that apply."""
        digests: Digests = {}
        for resource, file in self._files(group).items():
            with contextlib.suppress(OSError):
                is_recent = abs(time.time() - file.stat().st_mtime) < stretched_s(VALID_S)
                if is_recent and (recorded := _DIGESTS.read(file)):
                    digests[resource] = recorded.digests
                    if recorded.release:
                        digests[RELEASE] = {recorded.release: ""}
                        digests.setdefault(RELEASE_BOUND, {}).update(dict.fromkeys(recorded.settings, ""))
                        digests.setdefault(ESSENTIALS, {}).update(recorded.essentials)
        with contextlib.suppress(OSError):
            if digests and abs(time.time() - (self._folder / SYNC_PENDING).stat().st_mtime) < SYNC_VALID_S:
                digests[SYNC_PENDING] = {}
                error = (self._folder / SYNC_PENDING).read_text(errors="replace")
                digests[SYNC_PENDING] = {error[:REASON_CHARS_MAX]: ""}
        return digests
