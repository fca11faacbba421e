"""Answers one request of the node that is named as the argument. sshd runs this as the forced command of its key.

`hamailctl backup setup` also hands over its secret in this way.
Without an argument, this only completes a sync that a power cut has interrupted.
"""

import sys

import msgspec

from hamail.admin import local_node
from hamail.admin.backup import setup as backup_setup
from hamail.admin.sync import files, peers
from hamail.admin.sync.server import Answer, Request, Server
from hamail.api.client import ControlClient
from hamail.system.errors import HamailError


def main(peer: str = "") -> None:
    if not peer:
        files.finish(peers.JOURNAL)
        return
    try:
        server = Server(local_node.own_name(), ControlClient())
        peers.require_mail_server(server.state.spec, peer)
        if (request := sys.stdin.buffer.read()).startswith(backup_setup.PREFIX):
            answer = backup_setup.receive(server.state.spec, server.name, request)
        else:
            answer = server.answer(msgspec.json.decode(request, type=Request))
    except (HamailError, OSError, msgspec.DecodeError) as error:
        answer = Answer(error=str(error))
    sys.stdout.buffer.write(b"\n" + msgspec.json.encode(answer))


if __name__ == "__main__":
    main(*sys.argv[1:])
