"""Tests this spare for hamaild, with a rehearsal or a comparison with the active node, and prints the result as JSON.

hamail-examine@.service runs this for one request, which arrives on standard input.

hamaild hangs up when a group may have to start on this node. The program then ends at once, and systemd kills the rest.

A rehearsal is a trial start of the services in a throwaway copy of this machine.
"""

import os
import resource
import sys
import threading

import msgspec
from msgspec.structs import replace

from hamail.admin import local_node
from hamail.admin.procedure.long_timeouts import machine_with_long_timeouts
from hamail.admin.rehearsal import second_docker, spare
from hamail.admin.troubleshooting_archive import Redactor
from hamail.admin.twin import regular
from hamail.api.client import ControlClient
from hamail.core.model.good_state import GoodState
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.rehearsals import ExaminationRequest, Finding, Verdict
from hamail.system.errors import HamailError, SetupError

REQUEST_BYTES_MAX = 4096


def _end_with_connection() -> None:
    """Block until hamaild hangs up, and then end the process."""
    os.read(sys.stdin.fileno(), 1)
    os._exit(0)


def _examine(request: ExaminationRequest) -> Finding:
    cluster = ControlClient()
    state = cluster.state()
    me = local_node.own_name()
    group = state.spec.groups.get(request.group)
    if group is None or me not in group.nodes or state.group(group.name).owner in (me, None):
        raise SetupError(f"{me} is not a spare of {request.group} now")
    if request.what == "compare":
        return regular.compare_with_active_node(machine_with_long_timeouts(), cluster, me, group.name)
    records = (record for record in cluster.status().good_states if record.group == group.name)
    if stack := GroupParts(group).stack:
        return second_docker.rehearse(stack)
    return spare.rehearse(machine_with_long_timeouts(), state, next(records, GoodState(group=group.name)))


def main() -> None:
    request = msgspec.json.decode(os.read(sys.stdin.fileno(), REQUEST_BYTES_MAX), type=ExaminationRequest)
    threading.Thread(target=_end_with_connection, daemon=True).start()  # noqa: TID251 - It must end with the process.
    try:
        finding = _examine(request)
    except (HamailError, OSError) as error:
        finding = Finding(verdict=Verdict.UNTESTED, why=str(error))
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    own_ms = round(sum(usage.ru_utime + usage.ru_stime for usage in usages) * 1000)
    why = Redactor(hide_addresses=False).redact(finding.why)  # A program's error may quote a database's password.
    finding = replace(finding, why=why, processor_ms=finding.processor_ms + own_ms)
    sys.stdout.buffer.write(msgspec.json.encode(finding) + b"\n")


if __name__ == "__main__":
    main()
