"""Keeps this node's audit trail, a file that records administrators' requests and the cluster's decisions.

The trail's length is regularly written to the Raft log, so that nobody can shorten the file unnoticed.
"""

import asyncio

import structlog

from hamail.api import http_server
from hamail.core.model import log_commands as c
from hamail.core.model.base import LogIndex
from hamail.core.model.log_commands import AnyCommand, Outcome, recorded_name
from hamail.core.wording import render_reason
from hamail.daemon.engine_shell import EngineShell, wall_ms
from hamail.monitoring.audit_trail import RESTORE_PATH, AuditEvent, RestoreNote, TrailWriter, contains_entry
from hamail.system.tasks import Supervisor

REPORT_EVERY_S = 60.0
# These Raft commands are left out of the audit trail. A Barrier is a no-op. A ReportAudit announces that the trail has
# grown, so recording it would cause another ReportAudit, endlessly.
UNAUDITED_COMMANDS = (c.Barrier, c.ReportAudit)

log = structlog.get_logger("hamail.audit")


def restore_note_route() -> http_server.RouteDef:
    """Return the API route that adds a note about a restore to the audit trail.

    Its handler has nothing to do, because the API records every POST.
    """

    async def accept(note: RestoreNote) -> RestoreNote:
        return note

    return http_server.post_json(RESTORE_PATH, RestoreNote, accept)


class AuditRecorder:
    """Writes requests and applied log entries to the audit trail, and reports its length to the Raft log."""

    def __init__(self, shell: EngineShell, trail: TrailWriter) -> None:
        self._shell = shell
        self.trail = trail
        self._reported = 0  # The sequence number of the last audit entry that the cluster has accepted.
        # True once this process has checked that the audit file contains the last line reported to the cluster.
        self._has_checked_file = False
        self._tasks = Supervisor()
        shell.machine.on_entry_applied = self.record_decision

    def start(self) -> None:
        self.trail.start()
        self._tasks.restart_on_failure("audit report", self._report_periodically)

    async def stop(self) -> None:
        await self._tasks.stop()
        await asyncio.to_thread(self.trail.stop)

    def record_request(self, actor: str, what: str, reason: str, result: str) -> None:
        self.trail.record(
            AuditEvent(at_ms=wall_ms(), kind="request", actor=actor, what=what, reason=reason, result=result)
        )

    def record_decision(self, index: LogIndex, command: AnyCommand, outcome: Outcome) -> None:
        """Add a Raft log entry that this node has applied to the audit trail."""
        # Raft replays its log at startup. The entries up to `last_index` are in the trail already.
        if isinstance(command, UNAUDITED_COMMANDS) or index <= self.trail.last_index:
            return
        self.trail.last_index = index
        sentences = [render_reason(e.sentence) for e in self._shell.engine.state.events if e.index == index]
        result = "; ".join(map(render_reason, outcome.reasons)) if outcome.reasons else "accepted"
        what = recorded_name(command)
        if sentences:
            what += ": " + " ".join(sentences)
        self.trail.record(
            AuditEvent(
                at_ms=command.at_ms,
                kind="decision",
                actor=command.actor,
                what=what,
                reason=render_reason(command.reason),
                result=result,
                index=index,
            )
        )

    async def _report_periodically(self) -> None:
        while True:
            await asyncio.sleep(REPORT_EVERY_S)
            sequence, digest = self.trail.head
            engine = self._shell.engine
            can_propose = self._shell.consensus is not None and not (engine.fatal_problem or engine.why_gate_is_closed)
            if sequence == self._reported or not can_propose:
                continue
            is_intact = self._has_checked_file or await self._contains_last_reported_entry()
            self._report(sequence, digest, anew=not is_intact)
            self._has_checked_file = True

    async def _contains_last_reported_entry(self) -> bool:
        """True unless the audit file was edited or replaced, and so lacks the entry last reported to the cluster."""
        last_reported = self._shell.engine.state.audit.get(self._shell.engine.me)
        if last_reported is None:
            return True
        try:
            is_contained = await asyncio.to_thread(
                contains_entry, self.trail.path, last_reported.sequence, last_reported.digest
            )
        except OSError as error:
            log.warning("the audit trail cannot be read", error=str(error))
            # An unreadable audit file is no proof of tampering, so treat the file as intact.
            return True
        if not is_contained:
            log.warning(
                "the audit trail of this node is not the one that the cluster knows", entry=last_reported.sequence
            )
        return is_contained

    def _report(self, sequence: int, digest: str, *, anew: bool) -> None:
        """Report the trail's newest entry to the Raft log. `anew` declares that the trail has started afresh."""

        def done(outcome: object) -> None:
            if not isinstance(outcome, Outcome):
                # The report of the audit trail's length may not have been committed. A periodic task will repeat it.
                return
            if outcome.accepted:
                self._reported = sequence
            elif not anew:
                log.warning(
                    "the cluster knows a longer audit trail of this node",
                    why="; ".join(map(render_reason, outcome.reasons)),
                )
                self._report(sequence, digest, anew=True)

        me = self._shell.engine.me
        command = c.ReportAudit(at_ms=self._shell.time_ms(), node=me, sequence=sequence, digest=digest, anew=anew)
        self._shell.propose(command, done)
