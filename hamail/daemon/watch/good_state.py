"""Compares what the groups on this node do for their users with their last good state, and keeps its record (ADR 90).

The ports are tested by `other_ports`, and the sites and the mail by `good_looks`.
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from hamail.api import http_server
from hamail.core.model import good_state
from hamail.core.model.base import Epoch, GroupName, is_older_version
from hamail.core.model.good_state import (
    Feature,
    GoodState,
    GoodStateAnswer,
    GoodStateRequest,
    PlaceKind,
    Sighting,
    Signature,
)
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.peer_messages import PeerGoodStateRequest, PeerGoodStateResponse
from hamail.core.model.state import Phase
from hamail.daemon import mail_checks
from hamail.daemon.engine_shell import EngineShell
from hamail.daemon.peer_rpc import PeerRpc, PeerUnavailable
from hamail.daemon.watch.good_looks import GroupLooks, has_the_sites
from hamail.daemon.watch.good_records import GoodRecords
from hamail.monitoring.good_state import ledger
from hamail.system.packages import package_manager
from hamail.system.patience import stretched_s
from hamail.system.tasks import BackgroundLoop

TICK_S = 8.0  # How often the schedule is looked at. A place that is in doubt is tested each time.
START_S = 15.0  # The tests begin this long after a group's start, when the users have reconnected.
PEER_REQUESTS_MAX = 4


class GoodStateWatch(BackgroundLoop):
    def __init__(self, shell: EngineShell, rpc: PeerRpc, records: GoodRecords, run_folder: Path) -> None:
        super().__init__("good state")
        self.records = records
        self._shell = shell
        self._engine = shell.engine
        self._rpc = rpc
        self._socket = run_folder / mail_checks.SOCKET_NAME
        self._looks: dict[tuple[GroupName, Epoch], GroupLooks] = {}
        self._busy = {PlaceKind.SITE: asyncio.Lock(), PlaceKind.MAIL: asyncio.Lock()}
        rpc.serve(PeerGoodStateRequest, self._answer_peer, PEER_REQUESTS_MAX)

    def route(self) -> http_server.RouteDef:
        return http_server.post_json(good_state.API_PATH, GoodStateRequest, self._answer)

    def domains(self) -> tuple[str, ...]:
        """Return the mail domains of the groups that are active here."""
        return tuple(domain for looks in self._looks.values() for domain in looks.domains)

    def signatures(self) -> tuple[Signature, ...]:
        """Return the DKIM signatures that the newest test mails on this node have got."""
        return tuple(signature for looks in self._looks.values() for signature in looks.signatures)

    def start(self) -> None:
        super().start()
        for kind in self._busy:  # A filter that hangs must not delay the tests of the sites.
            self._tasks.restart_on_failure(f"good state of each {kind}", partial(self._keep_looking, kind))

    async def _run(self) -> None:
        """Forget the groups that have left this node, or the cluster."""
        while True:
            await asyncio.sleep(TICK_S)
            if self._engine.caught_up:
                self.records.keep_only(self._engine.spec.groups)
                active = set(map(self._stay_of, self._engine.spec.groups))
                self._looks = {stay: looks for stay, looks in self._looks.items() if stay in active}

    async def _keep_looking(self, kind: PlaceKind) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            for name, group in self._engine.state.groups.items():
                if abs(self._shell.time_ms() - group.since_ms) >= stretched_s(START_S) * 1000:
                    await self._look(name, kind, everything=False)

    def _stay_of(self, name: GroupName) -> tuple[GroupName, Epoch] | None:
        """Return what identifies the group's present stay on this node, or None if it does not serve its users here."""
        group = self._engine.state.groups.get(name)
        held = self._engine.local.held.get(name)
        if group is None or held is None or not self._engine.caught_up:
            return None
        is_kept_down = any(trouble.work for trouble in held.troubles.values())
        is_active = group.owner == self._engine.me and group.phase is Phase.ACTIVE and not is_kept_down
        return (name, group.epoch) if is_active else None

    async def _look(self, name: GroupName, kind: PlaceKind, *, everything: bool) -> None:
        async with self._busy[kind]:
            stay = self._stay_of(name)
            spec = self._engine.spec.groups.get(name)
            if stay is None or spec is None or not GroupParts(spec).postfix:
                return
            if kind is PlaceKind.SITE and not has_the_sites(self._engine.spec, spec):
                return
            if stay not in self._looks:
                self._looks[stay] = GroupLooks(self._socket, lambda: self._engine.local.preparation.spare.machine)
            look = self._looks[stay].open_sites if kind is PlaceKind.SITE else self._looks[stay].submit_mail
            sightings = await look(spec, self.records.of(name), self._shell.time_ms(), everything=everything)
            if sightings and self._stay_of(name) == stay:
                self.note(name, sightings)

    def note(self, name: GroupName, sightings: Iterable[Sighting]) -> None:
        """Enter what tests on this node have found into the group's record."""
        is_upgrading = package_manager.is_package_manager_running()
        now_ms = self._shell.time_ms()
        self.edit(name, lambda record: ledger.with_sightings(record, sightings, now_ms, is_upgrading=is_upgrading))

    def edit(self, name: GroupName, change: Callable[[GoodState], GoodState]) -> None:
        """Change the group's record, unless the group has stopped serving its users on this node."""
        if self._stay_of(name):
            self.records.change(change(ledger.taken_over(self.records.of(name), self._engine.me)))

    async def _answer(self, request: GoodStateRequest) -> GoodStateAnswer:
        group = self._engine.state.groups.get(request.group)
        owner = group.owner if group else None
        if owner is None or owner == self._engine.me:
            return await self._answer_here(request)
        peer = self._engine.members.peers.get(owner)
        if peer is None or peer.heartbeat is None:  # An older hamaild would drop its link at the request.
            return self._refusal(request, f"{owner} has not been heard from")
        if is_older_version(peer.heartbeat.version, good_state.FIRST_RELEASE):
            return self._refusal(request, f"{owner} runs an older hamail, which keeps no record. Upgrade it first")
        message = PeerGoodStateRequest(nonce=0, request=request)
        try:
            response = await self._rpc.ask(
                owner, message, PeerGoodStateResponse, good_state.ANSWER_S, while_online=True
            )
        except PeerUnavailable as error:
            return self._refusal(request, error.reason)
        self.records.learn([response.answer.record], self._engine.spec.groups)
        return response.answer

    async def _answer_peer(self, message: PeerGoodStateRequest) -> PeerGoodStateResponse:
        return PeerGoodStateResponse(nonce=0, answer=await self._answer_here(message.request))

    async def _answer_here(self, request: GoodStateRequest) -> GoodStateAnswer:
        name = request.group
        place = request.place
        record = self.records.of(name)
        if request.change == "watch" and place not in record.ignored:
            return self._refusal(request, f"{place} is not ignored")
        is_known = place in (*record.ignored, *(feature.place for feature in record.features))
        if not is_known and (place or request.change == "ignore"):
            return self._refusal(request, f"the record of {name} has no place called {place!r}")
        if request.change in ("ignore", "watch"):
            self.edit(name, partial(ledger.ignoring if request.change == "ignore" else ledger.watching, place=place))
        for kind in (PlaceKind.MAIL, PlaceKind.SITE):  # The survey of the mail also finds new sites.
            await self._look(name, kind, everything=True)
        if not self._stay_of(name):
            return self._refusal(request, f"{name} is not being served now")
        accepted: list[Feature] = []
        if request.change == "accept":
            unseen = (feature for feature in self.records.of(name).features if feature.missing_ms)
            accepted = [feature for feature in unseen if place in ("", feature.place)]
            self.edit(name, lambda known: ledger.without(known, accepted.__contains__))
        return GoodStateAnswer(record=self.records.of(name), accepted=tuple(good_state.describe_missing(accepted)))

    def _refusal(self, request: GoodStateRequest, why: str) -> GoodStateAnswer:
        return GoodStateAnswer(record=self.records.of(request.group), refusal=why)
