"""Checks the signatures of certificate revocations in a child process, so that hamaild need not load `cryptography`."""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from hamail.core.model.base import NodeName
from hamail.entry_points import EntryPoint
from hamail.system import memory_footprint

# The file in hamaild's own folder where it stores certificate revocations, because it cannot write to `ca.pem`.
REVOCATIONS_FILE = "revoked"
STATEMENT_BYTES_MAX = 8192
STATEMENTS_MAX = 4  # At most this many revocation statements are read from one text.
BEGIN = "-----BEGIN HAMAIL REVOCATIONS-----"
END = "-----END HAMAIL REVOCATIONS-----"

# Maps the text of each verified revocation statement to its content: each node's lowest valid certificate number.
VerifiedStatements = dict[str, dict[NodeName, int]]


def verify(texts: Sequence[str], cluster: str, authorities: str) -> VerifiedStatements | None:
    """Return the revocation statements in `texts` that are signed by one of the CAs in `authorities` (PEM).

    Return None if `authorities` cannot be parsed. The call blocks. Raises OSError if the child process does not answer.
    """
    answer = memory_footprint.run_in_child(
        EntryPoint.VERIFY_REVOCATIONS, msgspec.json.encode((texts, cluster, authorities))
    )
    statements: VerifiedStatements | None = msgspec.json.decode(answer, type=VerifiedStatements | None)
    return statements


def merge_revocations(several: Iterable[Mapping[NodeName, int]]) -> dict[NodeName, int]:
    """Merge several lists of revocations, each of which maps a node to its lowest valid certificate number.

    The highest number is kept for each node, so that a revoked certificate stays revoked.
    """
    below: dict[NodeName, int] = {}
    for revocations in several:
        for node, number in revocations.items():
            below[node] = max(number, below.get(node, 0))
    return below
