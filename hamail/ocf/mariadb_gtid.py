"""MariaDB's transaction numbers, written `domain-server-sequence`, and what they prove.

Every run of a server gets a new random server id, so no number is ever given to two different transactions, not even
after a crash has cut some off the binary log or a machine was put back to a snapshot.
"""

import os
from typing import NamedTuple


class Gtid(NamedTuple):
    domain: int
    server: int
    sequence: int


def new_server_id() -> int:
    """From the upper half, where people do not choose theirs."""
    return int.from_bytes(os.urandom(4), "big") | 1 << 31


def parse(text: str) -> list[Gtid]:
    return [Gtid(*map(int, word.split("-"))) for word in text.split(",") if word.strip()]


def latest(*texts: str) -> str:
    """The last transaction of each domain."""
    ordered = sorted((gtid for text in texts for gtid in parse(text)), key=lambda gtid: gtid.sequence)
    last = {gtid.domain: gtid for gtid in ordered}
    return ",".join("-".join(map(str, gtid)) for gtid in sorted(last.values()))


def reached(position: str, goal: str) -> bool:
    """For two positions in the same history."""
    have = {gtid.domain: gtid.sequence for gtid in parse(position)}
    return all(have.get(gtid.domain, -1) >= gtid.sequence for gtid in parse(goal))


def part_of(position: str, history: str) -> bool:
    """Was a server with this history once at that position? `history` has the last transaction of each server id."""
    known = parse(history)
    own = parse(position)
    return bool(own) and all(any(k[:2] == gtid[:2] and k.sequence >= gtid.sequence for k in known) for gtid in own)
