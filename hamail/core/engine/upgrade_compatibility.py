"""Decides under which editions of the log a node acts, and when the cluster adopts a newer edition (ADR 27).

An edition is a version of the rules by which log entries are applied. `hamail.core.state` keeps the rules of all
editions, because stored logs are replayed. All other code is written for `OLDEST_EDITION` and later ones. So there is
one gate: while the log has an older edition, a node does not count as caught up, and proposes only `AdoptEdition`.
"""

from msgspec.structs import replace

from hamail.core.model import log_commands as c
from hamail.core.model.base import EDITION, OLDEST_EDITION, OLDEST_RELEASE, RELEASES, NodeName, is_older_version
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.peer_messages import Heartbeat
from hamail.core.model.reason import Reason, reason
from hamail.core.model.state import ClusterState
from hamail.core.quorum.failure_detector import Membership
from hamail.core.wording import render_reason

STOPPED_SERVICES_EDITION = 5  # The first edition with `ReportStoppedServices`.
EARLY_LOSS_EDITION = 5  # The first edition whose history can say that a fence device has ended the wait.
TEST_ACCOUNT_EDITION = 5  # The first edition in which the step `test-account` can be declined.


def knows_test_account_step(state: ClusterState) -> bool:
    """True if all nodes can read this step's name in the log, and can fetch the password of a test account."""
    return state.edition >= TEST_ACCOUNT_EDITION


def records_stopped_services(state: ClusterState) -> bool:
    """True if all nodes can read a report of stopped services. Until then, only the executor remembers such a stop."""
    return state.edition >= STOPPED_SERVICES_EDITION


def records_early_losses(state: ClusterState) -> bool:
    """True if every node can read the reason for a loss that a fence device has reported."""
    return state.edition >= EARLY_LOSS_EDITION


def why_gate_is_closed(state: ClusterState) -> Reason | None:
    """Return why this code must not act on the state, or None if it may.

    A log without a configuration has no edition yet, because the first configuration selects it.
    """
    if state.edition >= OLDEST_EDITION or not state.config.revision:
        return None
    return reason("unready.old_log", version=RELEASES[state.edition], needed=OLDEST_RELEASE)


def is_too_old(beat: Heartbeat) -> bool:
    """True if this code does not run beside the sender of the heartbeat."""
    return is_older_version(beat.version, OLDEST_RELEASE)


def as_unready_if_too_old(beat: Heartbeat) -> Heartbeat:
    """Return the heartbeat so that a sender that is too old is given no work, and `status` shows why.

    The sender still counts as alive, so that it is not fenced for its version.
    """
    if not is_too_old(beat):
        return beat
    why = reason("unready.too_old", version=beat.version, needed=OLDEST_RELEASE)
    detail = render_reason(why)
    return replace(beat, ready=False, cause=why, detail=detail, fence_ready=dict.fromkeys(beat.fence_ready, detail))


def edition_of_version(version: str) -> int:
    """Return the newest edition that a hamail version such as "0.5.0~dev0" supports.

    If `version` contains no digits, return the newest edition of this code, `EDITION`.
    """
    later = [edition for edition, release in enumerate(RELEASES) if is_older_version(version, release)]
    return max(0, min(later) - 1) if later else EDITION


def _newest_edition_supported_by(beat: Heartbeat | None) -> int:
    if beat is None or is_too_old(beat):
        return 0
    # hamail 0.5.0 leaves its edition out of its heartbeats while its log has edition 0.
    return max(beat.edition, OLDEST_EDITION)


def initial_config_entry(spec: ClusterSpec, source: str, at_ms: int) -> c.ApplyConfig:
    """Return the first log entry of a new cluster, which sets the configuration and selects the newest edition."""
    why = "first start of the cluster"
    return c.ApplyConfig(at_ms=at_ms, spec=spec, source=source, expected_revision=0, edition=EDITION, reason=why)


def due_adoption(
    state: ClusterState, members: Membership, at_ms: int, installed: str, missed: frozenset[NodeName]
) -> c.AdoptEdition | None:
    """Return the command that switches to the newest edition that the nodes support, or None if none is due.

    `installed` is the hamail version on disk, if it is older than the running process. `missed` lists the nodes whose
    heartbeats are overdue. Such a node may have been downgraded since its last heartbeat, so the cluster waits for it.

    Only the gate is opened without it, because a dead node would keep the gate closed permanently. If that node returns
    with an older version, it cannot read this entry, and so it applies no later one either.
    """
    newest = OLDEST_EDITION if missed else EDITION
    if state.edition >= newest:
        return None
    heard = [peer.heartbeat for name, peer in members.peers.items() if name not in missed]
    edition = min(newest, edition_of_version(installed), *map(_newest_edition_supported_by, heard))
    if edition <= state.edition or edition < OLDEST_EDITION:
        return None
    return c.AdoptEdition(at_ms=at_ms, edition=edition)
