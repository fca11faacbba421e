"""Shows a milter a harmless mail, as Postfix would. The mail never enters the queue, so nothing can be delivered."""

import struct
from collections.abc import Iterator
from email.utils import formatdate, make_msgid
from typing import NamedTuple

from hamail.services.postfix.dependency_probes import SMFIC_OPTNEG, SMFIC_QUIT, connect_to

REFUSALS = (b"r", b"d", b"t", b"y")  # Reject, discard, temporary failure, and a reply with an error code.
ACCEPT = b"a"
CONTINUE = b"c"
SKIP = b"s"
MACROS = b"D"  # A packet that defines macros gets no reply.


class MilterStep(NamedTuple):
    packet: bytes
    unwanted_flag: int = 0  # The flag with which a milter asks not to get this packet.
    unanswered_flag: int = 0  # The flag with which a milter announces that it will not answer it.


def accepts_mail(endpoint: str, host: str, recipient: str, seconds: float) -> bool:
    """Return whether the milter lets a mail from this machine pass. Raises OSError if it gives no verdict."""
    with connect_to(endpoint, seconds) as link, link.makefile("rb") as replies:

        def receive() -> bytes:
            length = int.from_bytes(replies.read(4))
            packet = replies.read(length)
            if not packet:
                raise ConnectionResetError
            return packet

        def receive_verdict() -> bytes:
            while True:  # Other replies report progress, or ask for a change to the mail.
                command = receive()[:1]
                if command in (ACCEPT, CONTINUE, SKIP, *REFUSALS):
                    return command

        link.sendall(SMFIC_OPTNEG)
        flags = int.from_bytes(receive()[9:13])  # The flags follow the command, the version and the actions.
        verdict = b""
        for step in _steps(host, recipient):
            if flags & step.unwanted_flag:
                continue
            link.sendall(struct.pack(">I", len(step.packet)) + step.packet)
            if flags & step.unanswered_flag or step.packet.startswith(MACROS):
                continue
            verdict = receive_verdict()
            if verdict == ACCEPT or verdict in REFUSALS:
                break
        link.sendall(SMFIC_QUIT)
    return verdict not in REFUSALS


def _steps(host: str, recipient: str) -> Iterator[MilterStep]:
    """Yield the packets of one SMTP session that delivers the mail."""

    def packet(command: str, *fields: str) -> bytes:
        return (command + "".join(f"{field}\0" for field in fields)).encode()

    sender = f"postmaster@{host}"
    headers = {
        "From": sender,
        "To": recipient,
        "Date": formatdate(),
        "Message-ID": make_msgid(domain=host),
        "Subject": "Check of the mail filter",
    }
    yield MilterStep(packet("DC", "j", host, "{daemon_name}", host, "_", "localhost [127.0.0.1]"))
    client = "4\0\0" + "127.0.0.1"  # The address family, the port and the address.
    yield MilterStep(packet("C", "localhost", client), unwanted_flag=0x1, unanswered_flag=0x1000)
    yield MilterStep(packet("H", host), unwanted_flag=0x2, unanswered_flag=0x2000)
    yield MilterStep(packet("DM", "i", "HAMAILCHECK", "{mail_addr}", sender))
    yield MilterStep(packet("M", f"<{sender}>"), unwanted_flag=0x4, unanswered_flag=0x4000)
    yield MilterStep(packet("DR", "{rcpt_addr}", recipient))
    yield MilterStep(packet("R", f"<{recipient}>"), unwanted_flag=0x8, unanswered_flag=0x8000)
    yield MilterStep(packet("T"), unwanted_flag=0x200, unanswered_flag=0x10000)
    for name, value in headers.items():
        yield MilterStep(packet("L", name, value), unwanted_flag=0x20, unanswered_flag=0x80)
    yield MilterStep(packet("N"), unwanted_flag=0x40, unanswered_flag=0x40000)
    yield MilterStep(
        b"Bhamail checks whether this filter still lets ordinary mail pass.\r\n",
        unwanted_flag=0x10,
        unanswered_flag=0x80000,
    )
    yield MilterStep(packet("E"))
