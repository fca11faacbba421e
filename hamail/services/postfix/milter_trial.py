"""Shows a milter a harmless mail, as Postfix would. The mail never enters the queue, so nothing can be delivered."""

import struct
from collections.abc import Iterator
from email.utils import formatdate, make_msgid

from hamail.services.postfix.dependency_probes import SMFIC_OPTNEG, SMFIC_QUIT, connect_to

REFUSALS = (b"r", b"d", b"t", b"y")  # Reject, discard, temporary failure, and a reply with an error code.
ACCEPT = b"a"
CONTINUE = b"c"
SKIP = b"s"


def accepts_mail(endpoint: str, host: str, recipient: str, seconds: float) -> bool:
    """Return whether the milter lets a mail from this machine pass. Raises OSError if it gives no verdict."""
    with connect_to(endpoint, seconds) as link, link.makefile("rb") as replies:

        def receive() -> bytes:
            if not (packet := replies.read(int.from_bytes(replies.read(4)))):
                raise ConnectionResetError
            return packet

        link.sendall(SMFIC_OPTNEG)
        flags = int.from_bytes(receive()[9:13])
        verdict = b""
        for packet, unwanted, unanswered in _steps(host, recipient):
            if flags & unwanted:
                continue
            link.sendall(struct.pack(">I", len(packet)) + packet)
            if flags & unanswered or packet.startswith(b"D"):
                continue
            while (verdict := receive()[:1]) not in (ACCEPT, CONTINUE, SKIP, *REFUSALS):
                pass  # The milter reports progress, or asks for a change to the mail.
            if verdict == ACCEPT or verdict in REFUSALS:
                break
        link.sendall(SMFIC_QUIT)
    return verdict not in REFUSALS


def _steps(host: str, recipient: str) -> Iterator[tuple[bytes, int, int]]:
    """Yield each packet, with the flags by which a milter says that it does not want it, and will not answer it."""

    def packet(command: str, *fields: str) -> bytes:
        return (command + "".join(f"{field}\0" for field in fields)).encode()

    sender = f"postmaster@{host}"
    headers = {"From": sender, "To": recipient, "Date": formatdate(), "Message-ID": make_msgid(domain=host)}
    yield packet("DC", "j", host, "{daemon_name}", host, "_", "localhost [127.0.0.1]"), 0, 0
    yield packet("C", "localhost", "4\0\0" + "127.0.0.1"), 0x1, 0x1000  # The address family, the port and the address.
    yield packet("H", host), 0x2, 0x2000
    yield packet("DM", "i", "HAMAILCHECK", "{mail_addr}", sender), 0, 0
    yield packet("M", f"<{sender}>"), 0x4, 0x4000
    yield packet("DR", "{rcpt_addr}", recipient), 0, 0
    yield packet("R", f"<{recipient}>"), 0x8, 0x8000
    yield packet("T"), 0x200, 0x10000
    for name, value in (headers | {"Subject": "Check of the mail filter"}).items():
        yield packet("L", name, value), 0x20, 0x80
    yield packet("N"), 0x40, 0x40000
    yield b"Bhamail checks whether this filter still lets ordinary mail pass.\r\n", 0x10, 0x80000
    yield packet("E"), 0, 0
