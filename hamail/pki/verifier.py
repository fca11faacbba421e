"""Checks the signatures of revocations in a child process.

hamaild needs this a few times in its life, and cryptography would take a quarter of its memory. It cannot import it
when the time comes either: an upgrade may have replaced the files by then.
"""

import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from hamail.model.ids import NodeName

KEPT = "revoked"  # in hamaild's own folder: it cannot write `ca.pem`, and must still know after a restart
STATEMENT_BYTES_MAX = 8192
STATEMENTS_MAX = 4  # that are looked at in one text
BEGIN, END = "-----BEGIN HAMAIL REVOCATIONS-----", "-----END HAMAIL REVOCATIONS-----"
COMMAND = (sys.executable, "-I" if sys.flags.isolated else "-P", "-m", "hamail.pki.revocations")
TIMEOUT_S = 30.0

Said = dict[str, dict[NodeName, int]]  # statement -> what it says


def verify(texts: Sequence[str], cluster: str, authorities: str) -> Said | None:
    """The statements in `texts` that one of the authorities (PEM) has signed; None if `authorities` is damaged.

    Blocks. Raises OSError when there is no answer.
    """
    question = msgspec.json.encode((texts, cluster, authorities))
    try:
        done = subprocess.run(COMMAND, input=question, stdout=subprocess.PIPE, timeout=TIMEOUT_S, check=True)
        said: Said | None = msgspec.json.decode(done.stdout, type=Said | None)
    except (subprocess.SubprocessError, msgspec.DecodeError) as error:
        raise OSError(f"revocations cannot be checked: {error}") from error
    return said


def merged(several: Iterable[Mapping[NodeName, int]]) -> dict[NodeName, int]:
    """Nothing that was revoked comes back."""
    below: dict[NodeName, int] = {}
    for one in several:
        for node, number in one.items():
            below[node] = max(number, below.get(node, 0))
    return below
