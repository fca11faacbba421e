"""Sends a command to the cluster through a hamaild that has only just started."""

from hamail.api.client import ControlClient, ControlError
from hamail.core.model.api_requests import CopyRequest, NodeRequest
from hamail.system.waiting import wait_until

READY_TIMEOUT_S = 60
RETRY_S = 1.0


def send_when_ready(cluster: ControlClient, request: CopyRequest | NodeRequest) -> str:
    """Repeat a command until hamaild has caught up and the group is active. Return the last error, or ""."""
    last_error = ""

    def is_accepted() -> bool:
        nonlocal last_error
        try:
            cluster.send_order(request)
        except ControlError as error:
            last_error = "; ".join((error.reason, *error.reasons))
            return False
        return True

    return "" if wait_until(is_accepted, READY_TIMEOUT_S, RETRY_S) else last_error
