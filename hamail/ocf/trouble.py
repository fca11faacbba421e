"""The codes for the reasons why a running service can be degraded.

A monitor that exits with 190 (degraded) prints `hamail-cause: CODE` on standard output, with a CODE from this table. It
gives the details in an `ocf-exit-reason:` line. An action that fails may also print a `hamail-cause:` line. Decisions
depend only on the code, so that no program has to parse a sentence.
"""

import json
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Self

from hamail.ocf.codes import Code, Failure, Outage


@dataclass(frozen=True)
class Cause:
    """A reason why a service can be degraded. `sentence` describes it to the administrator."""

    sentence: str
    # True if the other node would have the same problem. This is ignored for a fault that names its `paths`.
    shared: bool


CAUSES = {
    "busy": Cause("it has more clients than it can serve at the same time", shared=True),
    "overloaded": Cause("the machine has too little memory, disk or processor time for it", shared=False),
    "logins-used-up": Cause("all its login processes are taken, so that nobody else can log in", shared=True),
    "storage-full": Cause("the mail storage is full", shared=True),
    "storage-nearly-full": Cause("the mail storage is nearly full", shared=True),
    "storage-errors": Cause("the file system of the mail storage has recorded errors", shared=True),
    "storage-shared": Cause("another machine writes to the mail storage at the same time", shared=True),
    "storage-held": Cause("something on this node may keep the mail storage from being unmounted", shared=False),
    "storage-claim": Cause("the claim on the mail storage would keep every node from starting it", shared=True),
    "storage-restored": Cause("the mail storage was restored, and IMAP UIDs may be used twice", shared=True),
    "superseded": Cause("another node has taken the storage over", shared=True),
    "storage-slow": Cause("the mail storage answers slowly", shared=True),
    "disk-full": Cause("a disk of this node is full", shared=False),
    "milter": Cause("a mail filter that it depends on does not answer", shared=False),
    "database": Cause("its user database or directory does not answer", shared=True),
    "resolver": Cause("no name server answers", shared=True),
    "temporary-failure": Cause("it refuses mail or logins for the moment, with a temporary error", shared=True),
    "refusing": Cause("it refuses the senders that it used to accept", shared=True),
    "restarting": Cause("it is being restarted, and not by hamail", shared=False),
    "stopped": Cause("an administrator has stopped it", shared=True),
    "paused": Cause("an administrator keeps its mail in the queue", shared=True),
    "starting": Cause("its start is slow, but is making progress", shared=True),
    "mail-outside": Cause("some mail is on this node's own disk, and would be missing after a move", shared=True),
    "open-relay": Cause("anybody can send mail through it without a login", shared=True),
    "stack-set-up": Cause("a setting of Docker or of a container could spoil a move", shared=True),
    "container": Cause("one of its containers, or Docker itself, does not work properly", shared=True),
    "configuration": Cause("its configuration is wrong", shared=False),
    "tls": Cause("its certificate, key or TLS settings do not work", shared=False),
    "permissions": Cause("it may not read or write a file that it needs", shared=False),
    "delivery": Cause("the program that should deliver its mail does not run", shared=False),
    "address-removed": Cause("another program on this node keeps removing its floating address", shared=False),
    "address-conflict": Cause("another machine has its floating address too", shared=True),
    "address-elsewhere": Cause("the hosting provider does not send its floating address to this node", shared=True),
    "provider": Cause("the hosting provider cannot be asked where its floating address is", shared=True),
    "name-moving": Cause("the name servers are still taking its new address", shared=True),
    "name-elsewhere": Cause("not all name servers point its name at this node", shared=True),
    "name-server": Cause("its name in the DNS cannot be changed or checked", shared=True),
    "link-down": Cause("its network interface has no link", shared=False),
    "unwatched": Cause("hamail cannot check whether it works", shared=False),
    "slow": Cause("it answers slowly, and no cause was found", shared=False),
}


class Trouble(Failure):
    """An exception that makes a monitor exit with 190 (degraded). The resource needs attention, but keeps running.

    `outage` is set if the fault shuts out all users, which makes the alert critical. In a spare's test, this exception
    means that the service would start, but would not serve all users.
    """

    def __init__(self, cause: str, reason: str, outage: Outage | None = None) -> None:
        super().__init__(Code.DEGRADED, reason, cause)
        assert cause in CAUSES, cause
        self.outage = outage

    @classmethod
    def in_server(cls, server: str, cause: str, detail: str, outage: Outage | None = None, *, effect: str = "") -> Self:
        """Return the trouble "SERVER runs, but EFFECT DETAIL". `effect` ends with a colon or a full stop.

        The summary leaves out the effect, because hamail words that itself when it reports an outage.
        """
        what = f"{effect} {detail}" if effect else detail
        trouble = cls(cause, f"{server} runs, but {what}", outage)
        trouble.summary = f"{server}: {detail}"
        return trouble


def combine(troubles: Sequence[Trouble], shown_max: int | None = None) -> Trouble:
    """Return one trouble that lists these, and has the cause and the outage of the first.

    Its findings let hamail see whether a spare has only faults that the active node has too.
    """
    reasons = list(dict.fromkeys(trouble.reason for trouble in troubles))
    combined = Trouble(troubles[0].cause, "; ".join(reasons[:shown_max]), troubles[0].outage)
    # A finding is a checksum that identifies one fault by its message.
    combined.findings = tuple(f"{zlib.crc32(ascii(reason).encode()):08x}" for reason in reasons)
    combined.paused = next((trouble.paused for trouble in troubles if trouble.paused), "")
    return combined


def encode(troubles: Iterable[Trouble]) -> str:
    """Return the troubles as text, so that a child process can return them or a note can keep them."""
    rows = [
        (
            trouble.cause,
            trouble.reason,
            trouble.outage,
            trouble.summary,
            trouble.findings,
            trouble.paths,
            trouble.paused,
        )
        for trouble in troubles
    ]
    return json.dumps(rows)


def decode(text: str) -> list[Trouble]:
    """Return the troubles that `encode` has turned into text."""
    troubles = []
    for cause, reason, outage, *more in json.loads(text):
        trouble = Trouble(cause, reason, Outage(outage) if outage else None)
        if more:  # A note that hamail 0.3.0 has written ends after the outage.
            trouble.summary, findings, trouble.paths, trouble.paused = more
            trouble.findings = tuple(findings)
        troubles.append(trouble)
    return troubles
