"""The program that answers another mail server over SSH: sshd runs it as the forced command of that server's key.

The program's argument is the name of the asking server, and each run answers one request. `handlers_for` knows
all kinds: sync, a backup's secret or script, `storage adopt --service`, and the comparison of the machines.

Without an argument, the program only completes a sync that a power cut has interrupted.

A forced command is the one program that sshd lets a key run. The comparison keeps a spare a "twin" of the active node,
which is then called the original (see `hamail.admin.twin`).
"""

import os
import sys
from functools import partial

from hamail.admin import local_node
from hamail.admin.procedure.long_timeouts import machine_with_long_timeouts
from hamail.admin.ssh import single
from hamail.admin.ssh.peers import require_mail_server
from hamail.admin.sync import admission, files, peers
from hamail.admin.sync.messages import SYNC
from hamail.admin.sync.server import Server
from hamail.api.client import ControlClient
from hamail.services.base.setup_host import Machine

# A comparison of the machines runs at this lower priority, because it reads many files on the node that serves users.
TWIN_NICENESS = 10


def main(peer: str = "") -> None:
    if not peer:
        files.finish(peers.JOURNAL)
        return
    single.serve_once(partial(handlers_for, peer))


def handlers_for(peer: str, request: bytes) -> list[single.Handler]:
    """Return the handlers that may fit a request of the mail server `peer`.

    Loading code takes longer than most answers, so the frequent requests load only their own.
    """
    handlers = [SYNC.answered_by(lambda message: _this_server(peer).answer(message))]
    if request.startswith(b"twin "):
        handlers += _twin_handlers(peer)
    elif not request.startswith(b"{"):  # Only sync has no prefix.
        handlers += _set_up_handlers(peer)
    return handlers


def _this_server(peer: str) -> Server:
    """Check that `peer` is an admitted mail server, and return this node's sync server."""
    client = ControlClient()
    server = Server(local_node.own_name(), client)
    admission.require_admitted(Machine(), client, peer, since=int(os.environ.get(peers.SINCE, "0")))
    require_mail_server(server.state.spec, peer)
    return server


def _twin_handlers(peer: str) -> list[single.Handler]:
    from hamail.admin.twin import regular
    from hamail.admin.twin.messages import SETTLE, Order, Question, Report
    from hamail.admin.twin.original import Original, twin_handlers

    def original(question: Question) -> Original:
        os.nice(TWIN_NICENESS)
        return Original(machine_with_long_timeouts(), _this_server(peer), peer, question.scope)

    def follow_order(order: Order) -> Report:
        return regular.settle(machine_with_long_timeouts(), _this_server(peer), order)

    # `twin_handlers` takes one check for requests that only list names, and one for the rest. Here they are equal.
    return [SETTLE.answered_by(follow_order), *twin_handlers(original, admit_to_look=original)]


def _set_up_handlers(peer: str) -> list[single.Handler]:
    from hamail.admin.setup import fence_agents
    from hamail.admin.storage import other_servers
    from hamail.disaster_recovery.backup.setting_up import handover, stack_script

    def receive_secret(request: handover.Handover) -> single.Outcome:
        server = _this_server(peer)
        return handover.receive(server.state.spec, server.name, request)

    def receive_script(request: stack_script.ScriptHandover) -> single.Outcome:
        server = _this_server(peer)
        return stack_script.receive(machine_with_long_timeouts(), server.state.spec, server.name, request)

    def install_fence_agents(request: fence_agents.WantedAgents) -> single.Outcome:
        _this_server(peer)
        return fence_agents.install(request)

    def adopt_service(request: other_servers.Adoption) -> single.Outcome:
        server = _this_server(peer)
        return other_servers.answer(machine_with_long_timeouts(), server.state, server.name, request)

    return [
        other_servers.ADOPT.answered_by(adopt_service),
        fence_agents.INSTALL.answered_by(install_fence_agents),
        handover.HANDOVER.answered_by(receive_secret),
        stack_script.SCRIPT_HANDOVER.answered_by(receive_script),
    ]


if __name__ == "__main__":
    main(*sys.argv[1:])
