"""One side of a session with a far server. `test_released_protocol.py` runs this with the source of either version.

names                  print the names of the requests that the far server answers
server FILE            check that the requests have the arguments in FILE, and answer with its results
client FILE COMMAND    send the requests in FILE to the server that COMMAND starts, and print the results
"""

import json
import sys
from pathlib import Path
from unittest.mock import MagicMock

import msgspec

from hamail.admin.ssh.session import Session, serve
from hamail.disaster_recovery.far_copy import protocol, server

REQUESTS = {handler.request.name: handler.request for handler in server.handlers(MagicMock(), MagicMock(), {})}


def has_all_of(received, sent):
    """One version may write out a default that the other one omits."""
    if isinstance(sent, dict):
        return all(key in received and has_all_of(received[key], value) for key, value in sent.items())
    if isinstance(sent, list):
        return len(received) == len(sent) and all(map(has_all_of, received, sent))
    return received == sent


def answering(request, sample):
    def answer(*arguments):
        assert has_all_of(json.loads(msgspec.json.encode(arguments)), sample["arguments"])
        return msgspec.convert(sample["result"], request.result_type)

    return request.answered_by(answer)


def run_server(file):
    samples = json.loads(Path(file).read_text())
    serve([answering(REQUESTS[name], sample) for name, sample in samples.items()], prefix=protocol.PREFIX)


def run_client(file, *command):
    results = {}
    with Session("oslo", [*command, "server", file], prefix=protocol.PREFIX) as session:
        for name, sample in json.loads(Path(file).read_text()).items():
            request = REQUESTS[name]
            results[name] = session.ask(request, *map(msgspec.convert, sample["arguments"], request.argument_types))
    print(msgspec.json.encode(results).decode())


def print_names():
    print(*sorted(REQUESTS))


if __name__ == "__main__":
    {"names": print_names, "server": run_server, "client": run_client}[sys.argv[1]](*sys.argv[2:])
