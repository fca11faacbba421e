"""Print, in a checkout of a release, the schema of what that release can read.

cd CHECKOUT_OF_THE_RELEASE && PYTHONPATH=. python .../tests/released/reads.py | xz -9e > .../VERSION-reads.json.xz
"""

import sys
from typing import Any

import msgspec

from hamail.core.model.executor_messages import AnyNotice, AnyRequest
from hamail.core.model.log_commands import AnyCommand
from hamail.core.model.peer_messages import AnyMessage
from hamail.core.model.state import ClusterState

KINDS = {
    "message": AnyMessage,
    "command": AnyCommand,
    "state": ClusterState,
    "request": AnyRequest,
    "notice": AnyNotice,
}


def bare(schema: Any) -> Any:
    if isinstance(schema, dict):
        return {k: bare(v) for k, v in schema.items() if not (k in ("description", "title") and isinstance(v, str))}
    return [bare(part) for part in schema] if isinstance(schema, list) else schema


def schema() -> dict[str, Any]:
    own, parts = msgspec.json.schema_components(KINDS.values(), ref_template="#/$defs/{name}")
    return bare({"$defs": parts | dict(zip(KINDS, own, strict=True))})


if __name__ == "__main__":
    sys.stdout.write(msgspec.json.encode(schema(), order="sorted").decode())
