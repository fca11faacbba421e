"""Works out which set-up steps of a cluster are done and which are open, for the list of `hamailctl protect`.

The list is derived from the replicated state and the status, and nothing is stored (ADR 71). FINDERS has a function for
each step, which returns a `Finding`, or None if the step does not apply to this cluster.

A "gap" is one thing that a step still lacks. A spare is a "twin" once it has the same packages, users and programs as
the active node.
"""

import zlib
from collections.abc import Callable, Iterator
from itertools import permutations
from typing import NamedTuple

import msgspec

from hamail.core.engine.upgrade_compatibility import knows_test_account_step, why_gate_is_closed
from hamail.core.model import backup_reports, stack_backups
from hamail.core.model.base import GroupName, NodeName, ResourceName
from hamail.core.model.cluster_spec import Channel, ChannelName, GroupSpec, ResourceSpec, secret_files
from hamail.core.model.group_parts import GroupParts, backup_secret_name, has_own_agent
from hamail.core.model.own_relays import own_relays
from hamail.core.model.protection import (
    CA_ITEM,
    MachineRecord,
    SecretFacts,
    StepName,
    StepState,
    StepView,
    is_test_password,
)
from hamail.core.model.state import ClusterState, Severity
from hamail.core.model.status import Status
from hamail.core.state.proof_of_stop import has_passed_fence_test
from hamail.system.text import lists

# This stands in for the record of a node that has not reported its facts.
UNREPORTED = MachineRecord(since=0, secrets=SecretFacts())
GAPS_SHOWN_MAX = 3


class Finding(NamedTuple):
    """The result of checking one set-up step. The step is done if it has no gaps."""

    gaps: list[str]  # A phrase for each thing that is still missing.
    done: str = ""  # What is shown if there is no gap.


def list_steps(state: ClusterState, status: Status) -> tuple[StepView, ...]:
    """Return the steps that apply to this cluster. There is no list before the nodes can report their facts."""
    if not state.config.revision or why_gate_is_closed(state):
        return ()
    findings = {name: find(state, status) for name, find in FINDERS.items()}
    return tuple(_view(state, name, finding) for name, finding in findings.items() if finding)


def _view(state: ClusterState, name: StepName, finding: Finding) -> StepView:
    if not finding.gaps:
        return StepView(name=name, state=StepState.DONE, detail=finding.done)
    if name in state.protection.declined:
        return StepView(name=name, state=StepState.DECLINED, detail=f"by {state.protection.declined[name]}")
    gaps = lists.first_lines(list(dict.fromkeys(finding.gaps)), GAPS_SHOWN_MAX)
    return StepView(name=name, state=StepState.OPEN, detail="; ".join(gaps))


def reminder(status: Status) -> str:
    """Return the line about open steps for `status` and the status page, or "".

    There is none in an emergency, where it would only distract.
    """
    if not status.quorum or any(alert.severity is Severity.CRITICAL for alert in status.alerts):
        return ""
    count = sum(step.state is StepState.OPEN for step in status.steps)
    return f"set-up steps still open: {count}; run hamailctl protect" if count else ""


def _machine(state: ClusterState, node: NodeName) -> MachineRecord:
    return state.node(node).machine or UNREPORTED


def _movable_groups(state: ClusterState) -> list[GroupSpec]:
    return [group for _, group in sorted(state.spec.groups.items()) if len(group.nodes) > 1]


def _mail_groups(state: ClusterState) -> list[GroupSpec]:
    return [group for group in _movable_groups(state) if GroupParts(group).mail_servers or GroupParts(group).stack]


def unsynced_pairs(state: ClusterState) -> list[list[NodeName]]:
    """Return the pairs of mail servers between which automatic sync does not work.

    Sync needs each server to trust the other's present SSH keys, and to have its timer switched on.
    """
    pairs = []
    for group in _mail_groups(state):
        for sender, receiver in permutations(group.nodes, 2):
            own = _machine(state, sender).secrets
            is_trusted = _machine(state, receiver).secrets.sync_trusts.get(sender) == own.sync_keys
            pair = sorted((sender, receiver))
            is_syncing = is_trusted and own.syncs_automatically
            if not is_syncing and pair not in pairs:
                pairs.append(pair)
    return pairs


def _check_sync(state: ClusterState, status: Status) -> Finding | None:
    if not _mail_groups(state):
        return None
    gaps = [f"{' and '.join(pair)} do not sync automatically" for pair in unsynced_pairs(state)]
    behind = [spare.node for group in status.groups for spare in group.candidates if spare.differences]
    gaps = gaps or [f"{node} lacks changes of the active node" for node in behind]
    return Finding(gaps, "settings and accounts are copied automatically")


def _check_twin(state: ClusterState, status: Status) -> Finding | None:
    """Check that each spare has been compared with the active node, and does not differ.

    The comparison needs sync. Without that, this step would only repeat the one before, so it is left out.
    """
    # A spare's `proof` is the result of its tests. Its `unsettled` names the differences that remain.
    proofs = [(group, spare.node, spare.proof) for group in status.groups for spare in group.candidates if spare.proof]
    if not proofs or unsynced_pairs(state):
        return None
    gaps = []
    for group, node, proof in proofs:
        if proof.releases:
            gaps.append(f"{node} runs {proof.releases.spare}, and {group.owner} runs {proof.releases.active}")
        elif not proof.compared:
            detail = f": {proof.unsettled}" if proof.unsettled else ""
            gaps.append(f"{node} has not been compared with {group.owner} yet{detail}")
        elif proof.unsettled:
            gaps.append(f"{node} differs from {group.owner} in {proof.unsettled}")
    return Finding(gaps, "the spare has all that the active node has")


def channel_fingerprint(channel: Channel, secrets: SecretFacts) -> str:
    """Return a hash that changes with the channel's settings, its secrets on a node, and that node's machine."""
    stamps = [secrets.notify.get(file, "") for file in secret_files(channel).values()]
    return f"{zlib.crc32(msgspec.json.encode([channel, stamps, secrets.machine])):08x}"


def independent_channels(state: ClusterState) -> dict[ChannelName, Channel]:
    """Return the channels that still work while mail is down."""
    channels = state.spec.notify.channels if state.spec.notify else {}
    dependent = own_relays(state.spec)
    return {name: channel for name, channel in channels.items() if name not in dependent}


def _check_notifications(state: ClusterState, status: Status) -> Finding:
    channels = independent_channels(state)
    if not channels:
        gaps = [f"the channel {name} needs a relay outside this cluster" for name in own_relays(state.spec)]
        return Finding(gaps or ["nobody is notified of a failure"])
    errors = {view.name: view.nodes for view in status.notify.channels} if status.notify else {}
    gaps = []
    for node in sorted(state.spec.nodes):
        machine = _machine(state, node)
        tested_channels = [
            name
            for name, channel in channels.items()
            if machine.delivered.get(name) == channel_fingerprint(channel, machine.secrets)
        ]
        if not tested_channels:
            gaps.append(f"{node} has not sent a test message")
        elif status.is_alive(node) and all(errors.get(name, {}).get(node) for name in tested_channels):
            gaps.append(f"{node} cannot send at present")
    return Finding(gaps, f"{'the server' if state.spec.is_single else 'every node'} has sent a message")


def _stored_groups(state: ClusterState) -> list[GroupSpec]:
    return [group for _, group in sorted(state.spec.groups.items()) if GroupParts(group).file_systems]


def repositories(state: ClusterState) -> list[tuple[GroupSpec, ResourceName]]:
    return [(group, backup.name) for group in _stored_groups(state) for backup in GroupParts(group).backups]


def is_backup_reported(state: ClusterState) -> bool:
    return bool(state.backup_ms) and not backup_reports.is_doubtful(state.backup_ms)


def groups_without_backups(state: ClusterState) -> list[GroupName]:
    lacking = stack_backups.groups_without_backups(_stored_groups(state), is_reported=is_backup_reported(state))
    return [group.name for group in lacking]


def backup_obstacles(state: ClusterState, group: GroupSpec, resource: ResourceName) -> Iterator[str]:
    """Yield why the backups would end after a move."""
    file = backup_secret_name(resource)
    fingerprints = set()
    for node in group.nodes:
        secrets = _machine(state, node).secrets
        if not secrets.has_restic:
            yield f"{node} lacks restic"
        if file in secrets.backups:
            fingerprints.add(secrets.backups[file])
        else:
            yield f"{node} lacks the secret of {resource}"
    if len(fingerprints) > 1:
        yield f"the servers have different secrets for {resource}"


def has_good_backup(state: ClusterState, status: Status, group: GroupSpec, resource: ResourceName) -> bool:
    """True if the repository has a good backup that is newer than its secret.

    A backup from before the secret was replaced may be in another repository.
    """
    file = backup_secret_name(resource)
    replaced_ms = min(_machine(state, node).replaced_ms.get(file, 0) for node in group.nodes)
    jobs = [job for job in status.jobs if (job.group, job.resource) == (group.name, resource)]
    return any(job.backup and job.backup.good_ms > replaced_ms for job in jobs)


def _check_backups(state: ClusterState, status: Status) -> Finding | None:
    if not _stored_groups(state):
        return None
    gaps = [f"{name} is not backed up" for name in groups_without_backups(state)]
    failing = {(job.group, job.resource) for job in status.jobs if job.failure.error}
    for group in _stored_groups(state):
        if (job := stack_backups.job_in(group)) and (group.name, job.name) in failing:
            gaps.append(f"the backup command of {group.name} has failed")
    for group, resource in repositories(state):
        gaps += backup_obstacles(state, group, resource)
        if not has_good_backup(state, status, group, resource):
            gaps.append(f"{group.name}/{resource} has no good backup yet")
    if not gaps and any(reading.measure == "backup_age" and reading.level for reading in status.readings):
        gaps.append("the last backup is overdue")
    return Finding(gaps, "there is a good backup" if repositories(state) else "your own tools report backups")


def _saved_copies(state: ClusterState, present: list[tuple[str, str]], what: str) -> Finding:
    """Check that each secret item has an up-to-date copy outside the cluster.

    `present` has the name and the fingerprint of each item that a node holds.
    """
    gaps = [] if present else [f"no node has reported {what}"]
    places = set()
    for item, fingerprint in present:
        copy = state.protection.saved.get(item)
        if copy is None:
            gaps.append(f"{what} has no copy outside the cluster")
        elif copy.fingerprint != fingerprint:
            gaps.append(f"{what} has changed since it was saved")
        else:
            places.add(copy.place)
    return Finding(gaps, ", ".join(sorted(places)))


def _check_saved_secret(state: ClusterState, _status: Status) -> Finding | None:
    if not repositories(state):
        is_expected = groups_without_backups(state) and StepName.BACKUPS not in state.protection.declined
        return Finding(["the backups have no secret yet"]) if is_expected else None
    present = []
    for group, resource in repositories(state):
        file = backup_secret_name(resource)
        fingerprints = [_machine(state, node).secrets.backups.get(file, "") for node in group.nodes]
        present += [(file, fingerprint) for fingerprint in fingerprints if fingerprint or not any(fingerprints)]
    return _saved_copies(state, present, "the backups' secret")


def nodes_with_ca(state: ClusterState) -> list[NodeName]:
    return [node for node in sorted(state.spec.nodes) if _machine(state, node).secrets.ca]


def _check_saved_ca(state: ClusterState, _status: Status) -> Finding | None:
    if state.spec.is_single:
        return None  # If the only node is lost, no cluster is left that another could join.
    machines = [_machine(state, node) for node in sorted(state.spec.nodes)]
    present = [(CA_ITEM, machine.secrets.ca) for machine in machines if machine.secrets.ca]
    if not present and not any(machine is UNREPORTED or machine.secrets.needs_ca for machine in machines):
        return None
    return _saved_copies(state, present, "the CA")


def dovecots_of(group: GroupSpec) -> list[ResourceSpec]:
    """Return the group's resources that can have a test account. A pair's stack gets its account from `init`."""
    parts = GroupParts(group)
    stacks = [parts.stack] if parts.stack and group.is_single else []
    return [*(server.resource for server in parts.dovecot if has_own_agent(server.resource)), *stacks]


def _groups_for_test_account(state: ClusterState) -> list[GroupSpec]:
    groups = list(state.spec.groups.values()) if state.spec.is_single else _mail_groups(state)
    return [group for group in groups if dovecots_of(group)]


def groups_without_test_account(state: ClusterState) -> list[GroupName]:
    return [
        group.name
        for group in _groups_for_test_account(state)
        if not any(dovecot.parameters.get("probe_user") for dovecot in dovecots_of(group))
    ]


def offered_passwords(state: ClusterState, node: NodeName) -> list[str]:
    """Return the files with the passwords of test accounts that this node needs, and that the issuer hands out."""
    dovecots = (
        dovecot for group in state.spec.groups.values() if node in group.nodes for dovecot in dovecots_of(group)
    )
    return [file for dovecot in dovecots if is_test_password(file := dovecot.parameters.get("probe_password_file", ""))]


def _check_test_account(state: ClusterState, _status: Status) -> Finding | None:
    if not knows_test_account_step(state) or not _groups_for_test_account(state):
        return None
    gaps = [f"{name} has no test account" for name in groups_without_test_account(state)]
    for node in sorted(state.spec.nodes):
        if set(offered_passwords(state, node)) - _machine(state, node).secrets.notify.keys():
            gaps.append(f"{node} lacks the password of the test account")
    return Finding(gaps, "logins are tried with a real password")


def untried_moves(state: ClusterState) -> dict[GroupName, list[NodeName]]:
    """Return each group's servers that have neither given nor taken it in a successful switchover."""
    tried = {(group, node) for node in state.spec.nodes for group in _machine(state, node).switched}
    for move in state.moves:
        for node in move.switched_nodes:
            machine = state.node(node).machine
            if machine is not None and move.id > machine.since:
                tried.add((move.group, node))
    untried = {}
    for group in _movable_groups(state):
        if nodes := [node for node in group.nodes if (group.name, node) not in tried]:
            untried[group.name] = nodes
    return untried


def _check_switchover(state: ClusterState, _status: Status) -> Finding | None:
    if not _movable_groups(state):
        return None
    gaps = [
        f"{group} has had no switchover to or from {' and '.join(nodes)}"
        for group, nodes in untried_moves(state).items()
    ]
    return Finding(gaps, "mail has moved between the servers")


def _nodes_with_fences(state: ClusterState) -> list[NodeName]:
    servers = {node for group in _movable_groups(state) for node in group.nodes}
    return [node for node in sorted(servers) if state.spec.fence_devices_for(node)]


def untested_fences(state: ClusterState) -> list[NodeName]:
    return [
        node
        for node in _nodes_with_fences(state)
        if not has_passed_fence_test(state, state.spec.fence_devices_for(node)[0], node)
    ]


def _check_fence_test(state: ClusterState, _status: Status) -> Finding | None:
    if not _nodes_with_fences(state):
        return None
    untested = untested_fences(state)
    gaps = [f"fencing is untested for {' and '.join(untested)}"] if untested else []
    return Finding(gaps, "each server was fenced, and has come back")


FINDERS: dict[StepName, Callable[[ClusterState, Status], Finding | None]] = {
    StepName.SYNC: _check_sync,
    StepName.TWIN: _check_twin,
    StepName.NOTIFICATIONS: _check_notifications,
    StepName.BACKUPS: _check_backups,
    StepName.SAVED_SECRET: _check_saved_secret,
    StepName.SAVED_CA: _check_saved_ca,
    StepName.TEST_ACCOUNT: _check_test_account,
    StepName.SWITCHOVER: _check_switchover,
    StepName.FENCE_TEST: _check_fence_test,
}
