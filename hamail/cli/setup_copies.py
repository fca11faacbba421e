"""After a join: seed the new server's databases, and report that its copies are being made."""

import time

from hamail.cli.app import App
from hamail.control.client import ControlError
from hamail.model.order_requests import CopyRequest
from hamail.setup.databases import NEED_A_SEED, Replicated
from hamail.setup.migration.record import Record

PATIENCE_S = 60  # until hamaild is up, has caught up, and the group is active
POLL_S = 1.0


def begin(app: App, record: Record, started: bool) -> list[str]:
    """Returns what went wrong."""
    troubles = []
    for one in (one for one in record.databases if one.database.kind in NEED_A_SEED):
        command = f"hamailctl copies seed {one.group} {one.node} {one.database.name}"
        if not started:
            app.say(f"Once hamail runs here, fetch the data of {one.database.title}: {command}", "bold")
        elif why := _seed(app, one):
            troubles.append(f"{one.database.title} has no copy here yet ({why}). Run: {command}")
    if started and not troubles and (record.drbd or record.databases):
        app.say("The first copy is made while mail runs. Until it is complete, this server cannot take over.", "bold")
        app.say("To follow it: hamailctl copies")
    return troubles


def _seed(app: App, one: Replicated) -> str:
    order = CopyRequest(group=one.group, node=one.node, resource=one.database.name, what="seed")
    end_s = time.monotonic() + PATIENCE_S
    while True:
        try:
            app.client.order(order)
        except ControlError as error:
            if time.monotonic() > end_s:
                return "; ".join((error.error, *error.reasons))
            time.sleep(POLL_S)
        else:
            return ""
