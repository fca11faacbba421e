"""Asks a stack's ports for their greetings. A bare connection proves nothing, because Docker's proxy accepts it."""

from collections.abc import Sequence

from hamail.services.docker import engine, mail_ports
from hamail.system import mail_client
from hamail.system.host import Host
from hamail.system.mail_client import MailSession, NoAnswer, NoAnswerKind

LOOPBACK = "127.0.0.1"
WAIT_S = 10.0  # postscreen lets a new client wait for 6 s.


def connect(port: int, floating: Sequence[str], seconds: float) -> MailSession:
    """Connect to a port at the loopback address, or else at another one to which it may be bound."""
    published = (one for container in engine.read_containers(Host()) for one in container.ports)
    bound = (one.address for one in published if one.number == port and one.address not in engine.ANY_ADDRESS)
    *earlier, last = (mail_client.join_endpoint(host, port) for host in dict.fromkeys((LOOPBACK, *floating, *bound)))
    with_tls = port in mail_ports.WITH_TLS
    for endpoint in earlier:
        try:
            return MailSession(endpoint, seconds, tls=with_tls)
        except NoAnswer as error:
            if error.kind is not NoAnswerKind.REFUSED:
                raise
    return MailSession(last, seconds, tls=with_tls)


def check(port: int, floating: Sequence[str], seconds: float) -> None:
    """Wait for the port's greeting, and say goodbye. Raises NoAnswer."""
    with connect(port, floating, seconds) as session:
        if port in mail_ports.SENDING:
            mail_client.expect_220(session)
            session.quit("QUIT")
        elif port in mail_ports.IMAP:
            mail_client.expect_imap_ok(session)
            session.quit("a LOGOUT")
        else:
            greeting = session.read_line()
            if not greeting.startswith("+OK"):
                raise NoAnswer(f"{session.endpoint} greets with {greeting[:120]!r} instead of +OK")
            session.quit("QUIT")
