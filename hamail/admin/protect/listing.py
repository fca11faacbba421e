"""Reads the open steps of `hamailctl protect` from the cluster, and waits until a step counts as done.

An open step is something that the cluster still needs to be fully protected, such as backups, a notification channel or
a test of its fence devices. The cluster derives the list from what its nodes report.
"""

from hamail.admin import spare_test
from hamail.api.client import ControlClient, ControlError
from hamail.core.engine.upgrade_compatibility import why_gate_is_closed
from hamail.core.model.protection import (
    REFRESH_PATH,
    RefreshResult,
    StepName,
    StepState,
)
from hamail.core.model.state import ClusterState
from hamail.core.wording import render_reason
from hamail.monitoring.open_steps import nodes_with_ca
from hamail.system.errors import SetupError
from hamail.system.waiting import wait_until

REPORT_S = 45.0  # The time in which the other nodes notice a change and report it.
POLL_S = 1.0


def require_list(state: ClusterState) -> None:
    """Raise SetupError unless the cluster has started, and accepts commands."""
    if not state.config.revision:
        raise SetupError("the cluster has not started yet", "Let the other nodes join first. See: hamailctl status")
    if why := why_gate_is_closed(state):
        raise SetupError(render_reason(why), "Finish the upgrade first. See: hamailctl status -v")


def refresh(cluster: ControlClient) -> str:
    """Make this node report the fingerprints of its secrets now. Return an error message, or ""."""
    try:
        return cluster.get(REFRESH_PATH, RefreshResult).error
    except ControlError as error:
        return error.reason


def compare_new_spares(cluster: ControlClient, socket: str) -> None:
    """Compare each spare with the active node now, if that has not happened yet.

    A spare would compare itself within a minute, but until then its step would look open.
    """
    status = cluster.status()
    if not any(step.name is StepName.TWIN for step in status.steps):
        return
    for group in status.groups:
        # `proof` holds the results of the spare's tests.
        spares = [spare.node for spare in group.candidates if spare.proof and not spare.proof.compared]
        spare_test.compare_again(socket, group.name, spares)


def is_open(cluster: ControlClient, name: StepName) -> bool:
    return any(step.name is name and step.state is StepState.OPEN for step in cluster.status().steps)


def wait_until_done(cluster: ControlClient, name: StepName) -> bool:
    refresh(cluster)
    return wait_until(lambda: not is_open(cluster, name), REPORT_S, POLL_S)


def ca_is_elsewhere(state: ClusterState, otherwise: str) -> SetupError:
    """Return the error for a command that needs the CA. `otherwise` is the hint if no node is known to have it."""
    holders = nodes_with_ca(state)
    hint = f"Run this command on {holders[0]}" if holders else otherwise
    return SetupError("this needs the certificate authority (CA), which is not on this node", hint)
