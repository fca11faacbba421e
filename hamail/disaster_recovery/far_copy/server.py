"""Runs on the far server, and answers the active node's requests over SSH. sshd starts it for each session."""

import os
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import NoReturn

from hamail.admin.mail_store.room import NoRoom
from hamail.admin.procedure.long_timeouts import machine_with_long_timeouts
from hamail.admin.ssh.session import DISK_FULL, Handler, serve
from hamail.admin.ssh.wire import Wire
from hamail.disaster_recovery.far_copy import (
    building,
    dovecot_versions,
    growth,
    key_renewal,
    known_accounts,
    leave,
    own_tree,
    plan_limits,
    protocol,
    system_users,
)
from hamail.disaster_recovery.far_copy.alarm import watch
from hamail.disaster_recovery.far_copy.alarm.channels import CHANNELS, DAEMON_IS_DOWN, FarChannels
from hamail.disaster_recovery.far_copy.enrolment import Enrolment
from hamail.disaster_recovery.far_copy.handover_request import HandoverSession
from hamail.disaster_recovery.far_copy.merging.merge_session import MergeSession
from hamail.disaster_recovery.far_copy.migration import comparison
from hamail.disaster_recovery.far_copy.readiness import examination
from hamail.disaster_recovery.far_copy.receiver import Receiver
from hamail.disaster_recovery.far_copy.serving import additions
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.system import programs
from hamail.system.errors import SetupError

WRITE_BYTES = 64 << 10  # An answer is written in parts of this size, each with its own time limit.


def has_cluster_key(environment: Mapping[str, str]) -> bool:
    """True if the client has logged in with the cluster's restricted key, and not as an administrator."""
    return environment.get("SSH_ORIGINAL_COMMAND", "").partition(" ")[0] == protocol.ASK


def _refuse_without_login_of_administrator(*_: object) -> NoReturn:
    raise SetupError("only the administrator's own login may set up a far server")


def _refuse_older_main_site() -> NoReturn:
    raise SetupError("its hamail is newer than that of the main site, so you must upgrade the cluster's nodes")


@contextmanager
def _naming_full_disk() -> Iterator[None]:
    try:
        yield
    except NoRoom:
        raise SetupError(DISK_FULL) from None


def _dovecot_version(state: FarState) -> str:
    if state.plan_file.exists():
        state.store.choose_programs()
    return dovecot_versions.own_version()


def _prepare(state: FarState, plan: protocol.FarPlan) -> None:
    own_tree.require_staying_installed(state)
    plan_limits.require_harmless(state, plan)
    Enrolment(state).prepare(plan)


def handlers(state: FarState, merge: MergeSession, environment: Mapping[str, str]) -> list[Handler]:
    """Return a handler for each request that this session may send. No session can start a takeover."""
    enrolment = Enrolment(state)
    receiver = Receiver(state)
    history = receiver.history
    writing = _naming_full_disk()
    main_site = environment.get("SSH_CONNECTION", "").partition(" ")[0]
    builder = building.FarBuilder(state)
    set_up = [
        protocol.CHECK.answered_by(enrolment.check),
        protocol.ENROL.answered_by(enrolment.enrol),
        building.IS_BARE.answered_by(builder.is_bare),
        building.CHECK_BUILD.answered_by(builder.check),
        building.BUILD.answered_by(builder.build),
    ]
    if has_cluster_key(environment):
        set_up = [Handler(handler.request, _refuse_without_login_of_administrator) for handler in set_up]
    return [
        # Setting up
        *set_up,
        protocol.PREPARE.answered_by(partial(_prepare, state)),
        protocol.RENEW_GATE.answered_by(Enrolment(state).renew_gate),
        protocol.HAS_STORAGE.answered_by(partial(plan_limits.has_storage, state)),
        protocol.GROW.answered_by(partial(growth.follow_unattended, state)),
        key_renewal.ACCEPT_KEYS.answered_by(partial(key_renewal.accept_keys, state)),
        # Keeping the copy up to date
        protocol.HEADS.answered_by(writing(lambda: own_tree.heads_for_copier(state, history()))),
        protocol.ADMIT.answered_by(lambda paths: history().admit(paths)),
        protocol.FILES.answered_by(lambda unit, number, after: history().files(unit, number, after)),
        protocol.STATES.answered_by(lambda unit, after: history().states(unit, after)),
        protocol.REPLACED.answered_by(lambda query, start: history().replaced(query, start)),
        protocol.ATTACHMENTS.answered_by(lambda unit, names: history().attachments(unit, names)),
        protocol.READ.answered_by(lambda ranges: history().read(ranges)),
        protocol.LACKS.answered_by(lambda names: history().lacks(names)),
        protocol.PUT.answered_by(writing(lambda parts: history().put(parts))),
        protocol.COMMIT.answered_by(writing(lambda proposals: history().commit(proposals))),
        comparison.ABSENCES.answered_by(partial(comparison.find_absences, state)),
        protocol.DOVECOT_VERSION.answered_by(partial(_dovecot_version, state)),
        protocol.DOVECOT_VERSION_OF_0_5.answered_by(_refuse_older_main_site),
        protocol.ACCOUNTS.answered_by(partial(known_accounts.receive, state)),
        protocol.BEGIN.answered_by(receiver.begin),
        protocol.REPORT.answered_by(receiver.report),
        protocol.WRITE_DUMP.answered_by(receiver.write_dump),
        protocol.CONTAINERS.answered_by(receiver.containers),
        protocol.WRITE_IMAGE.answered_by(receiver.write_image),
        protocol.LOAD_IMAGE.answered_by(receiver.load_image),
        protocol.SYSTEM_USERS.answered_by(partial(system_users.receive, state)),
        protocol.SYNC.answered_by(receiver.sync),
        CHANNELS.answered_by(FarChannels(state).receive),
        DAEMON_IS_DOWN.answered_by(FarChannels(state).note_daemon_down),
        protocol.STAND_BY.answered_by(receiver.stand_by),
        protocol.TEST.answered_by(partial(examination.examine, state, main_site)),
        protocol.LEAVE.answered_by(lambda: leave.leave(state)),
        *HandoverSession(state).handlers(),
        *_merge_handlers(state, merge),
    ]


def _merge_handlers(state: FarState, merge: MergeSession) -> list[Handler]:
    return [
        protocol.IS_SERVING.answered_by(merge.is_serving),
        protocol.SURVEY.answered_by(merge.survey),
        protocol.ABANDON_MERGE.answered_by(merge.abandon),
        protocol.FORGET_DELETED_FOLDERS.answered_by(merge.forget_deleted_folders),
        protocol.LIST_USERS.answered_by(merge.list_users),
        protocol.LIST_FOLDERS.answered_by(merge.list_folders),
        protocol.DELETIONS.answered_by(merge.deletions),
        protocol.CHANGES.answered_by(merge.changes),
        protocol.SPACE.answered_by(merge.space),
        protocol.FOLLOW_REMOVALS.answered_by(merge.follow_removals),
        protocol.COUNT_MAILS.answered_by(merge.count_mails),
        protocol.SERVED_TIME.answered_by(lambda: additions.load(state).at_ms),
        protocol.SERVED_HOLDS.answered_by(merge.served_holds),
        protocol.RECORD.answered_by(merge.record),
        protocol.DELETE.answered_by(merge.delete),
        protocol.CHANGED_FLAGS.answered_by(merge.changed_flags),
        protocol.CHANGE_FLAGS.answered_by(merge.change_flags),
        protocol.TAG.answered_by(merge.tag),
        protocol.PARK_UNREADABLE.answered_by(merge.park_unreadable),
        protocol.UNPARK.answered_by(merge.unpark),
        protocol.CLOSE.answered_by(merge.close),
        protocol.KEEP_CHANGES.answered_by(merge.keep_changes),
        protocol.HOLD_UNMERGED.answered_by(merge.hold_unmerged),
        protocol.GIVE_QUEUE.answered_by(merge.give_queue),
        protocol.DROP_QUEUE.answered_by(merge.drop_queue),
        protocol.RESUME.answered_by(merge.resume),
    ]


class WatchedWire(Wire):
    """A connection that times out if the main site goes silent during a merge. sshd would take hours to notice."""

    def __init__(self, incoming: int, outgoing: int, merge: MergeSession, on_request: Callable[[], None]) -> None:
        super().__init__(incoming, outgoing)
        self._merge = merge
        self._on_request = on_request

    def read_line(self) -> bytes | None:
        self.limit(self._merge.silence_s())
        line = super().read_line()
        if line is not None:
            self._on_request()
        return line

    def write(self, data: bytes) -> None:
        """Write an answer in parts, each with its own time limit, because a large one may take long on a slow link."""
        for start in range(0, len(data), WRITE_BYTES):
            self.limit(self._merge.silence_s())
            super().write(data[start : start + WRITE_BYTES])


def answer_session(state: FarState, environment: Mapping[str, str], incoming: int, outgoing: int) -> None:
    merge = MergeSession(state)
    wire = WatchedWire(incoming, outgoing, merge, partial(watch.note_request, state))
    try:
        serve(handlers(state, merge, environment), prefix=protocol.PREFIX, wire=wire)
    finally:
        merge.end()


def main() -> None:
    os.umask(0o022)
    os.environ["PATH"] = programs.SYSTEM_PATH
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    answer_session(FarState(machine_with_long_timeouts()), os.environ, 0, 1)


if __name__ == "__main__":
    main()
