"""Collect the facts that the doctor can get on this machine alone, before hamaild runs."""

import errno
import socket
import time

import msgspec

from hamail.core.model.cluster_spec import ClusterSpec
from hamail.core.model.machine_facts import FACTS_BYTES_MAX, MachineFacts
from hamail.core.model.node_report import NodeReport
from hamail.entry_points import EntryPoint
from hamail.system import patience
from hamail.system.programs import ProgramError, run

INSPECTION_TIMEOUT_S = patience.HANG_S
CONNECT_TIMEOUT_S = 2.0


def inspect_machine(spec: ClusterSpec) -> NodeReport:
    """Collect this machine's facts for the doctor, without hamail's daemons. Without root, some may be missing."""
    request = msgspec.msgpack.encode(tuple(spec.groups.values()))
    facts = None
    problem = ""
    try:
        done = run(EntryPoint.INSPECT.child("--all"), INSPECTION_TIMEOUT_S, stdin=request)
        facts = msgspec.msgpack.decode(done.check().data[:FACTS_BYTES_MAX], type=MachineFacts)
    except (ProgramError, msgspec.MsgspecError) as error:
        problem = f"this machine cannot be inspected: {error}"
    return NodeReport(at_ms=time.time_ns() // 1_000_000, machine=facts, machine_problem=problem)


def try_connect(address: str, port: int) -> str:
    """Try a TCP connection. Return "" on success, "refused" if it is refused, and otherwise an error message."""
    try:
        with socket.create_connection((address, port), CONNECT_TIMEOUT_S):
            return ""
    except ConnectionRefusedError:
        return "refused"
    except TimeoutError:
        return f"no answer within {CONNECT_TIMEOUT_S:g} s"
    except OSError as error:
        name = errno.errorcode.get(error.errno or 0, "")
        return f"cannot be reached ({error.strerror or name or error})"
