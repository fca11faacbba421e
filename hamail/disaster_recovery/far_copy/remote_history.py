"""The far server's history as the main site reaches it, over a session."""

from hamail.admin.ssh.session import Session, UnknownRequest
from hamail.disaster_recovery.far_copy import protocol
from hamail.disaster_recovery.far_copy.history.format import Change, State
from hamail.disaster_recovery.far_copy.history.messages import Heads, Part, Proposal, Receipt, Replaced, ReplacedQuery
from hamail.disaster_recovery.far_copy.merging.heartbeat import SharedSession
from hamail.system.errors import SetupError


class RemoteHistory:
    """A `Destination`. The methods raise HamailError."""

    def __init__(self, session: Session | SharedSession) -> None:
        self.session = session

    def heads(self) -> Heads:
        try:
            return self.session.ask(protocol.HEADS)
        except UnknownRequest:
            reason = f"hamail on {self.session.server} keeps no history yet, so you must upgrade it there"
            raise SetupError(reason) from None

    def admit(self, paths: list[str]) -> dict[str, str]:
        return self.session.ask(protocol.ADMIT, paths)

    def files(self, unit: str, number: int, after: str) -> list[Change]:
        return self.session.ask(protocol.FILES, unit, number, after)

    def states(self, unit: str, after: int) -> list[State]:
        return self.session.ask(protocol.STATES, unit, after)

    def replaced(self, query: ReplacedQuery, start: int) -> list[Replaced]:
        return self.session.ask(protocol.REPLACED, query, start)

    def attachments(self, unit: str, names: list[str]) -> list[Change]:
        return self.session.ask(protocol.ATTACHMENTS, unit, names)

    def read(self, ranges: list[tuple[str, int]]) -> list[bytes | None]:
        return self.session.ask(protocol.READ, ranges)

    def lacks(self, names: list[str]) -> list[str]:
        return self.session.ask(protocol.LACKS, names)

    def put(self, parts: list[Part]) -> None:
        self.session.ask(protocol.PUT, parts)

    def commit(self, proposals: list[Proposal]) -> list[Receipt]:
        return self.session.ask(protocol.COMMIT, proposals)
