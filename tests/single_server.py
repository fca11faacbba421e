"""A single server for tests without a lab, and the words that it must never show."""

import re

from msgspec.structs import replace

from hamail.config.cluster import parse_cluster
from hamail.core.model.cluster_spec import RequiredProof
from hamail.core.model.status import Status

SOURCE = """
[cluster]
name = "post"
[nodes.n1]
address = "127.0.0.1"
[groups.mail]
nodes = ["n1"]
[groups.mail.resources.storage]
agent = "hamail:filesystem"
parameters = { directory = "/" }
[groups.mail.resources.dovecot]
agent = "hamail:dovecot"
after = ["storage"]
[groups.mail.resources.postfix]
agent = "hamail:postfix"
after = ["dovecot"]
"""
SPEC = parse_cluster(SOURCE, "the test")
_PAIR_WORDS = re.compile(
    r"\b(spares?|standby|fenc\w+|watchdog|witness|drain|twin|rehears\w+|switch ?over|fail ?overs?|floating|majority"
    r"|coordinator|split brain|leases?|(?:both|other|another|every|all) (?:nodes?|mail servers?)|move[sd]?"
    r"|storage (?:adopt|grow))\b",
    re.IGNORECASE,
)


def pair_words(text: str) -> list[str]:
    """Return the words in the text that make sense only in a pair."""
    return _PAIR_WORDS.findall(" ".join(text.split()))


def alone(status: Status) -> Status:
    """Return the status of a sample pair as that of a single server, which is its node n1."""
    node = next(replace(node, watchdog="none", fence_devices={}) for node in status.nodes if node.name == "n1")
    groups = tuple(
        replace(
            group,
            requires=RequiredProof.NOTHING.value,
            nodes=("n1",),
            addresses=(),
            successors=(),
            moved_from=None,
            candidates=tuple(candidate for candidate in group.candidates if candidate.node == "n1"),
        )
        for group in status.groups
    )
    return replace(status, node="n1", coordinator=status.coordinator and "n1", nodes=(node,), groups=groups)
