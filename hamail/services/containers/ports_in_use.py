"""Finds the programs of a spare that would keep Docker from publishing a stack's ports."""

from collections.abc import Collection

from hamail.ocf.codes import Outage
from hamail.ocf.trouble import Trouble
from hamail.services.base import tcp_sockets
from hamail.services.docker import mail_ports


def require_free(ports: Collection[int]) -> None:
    """Raise Trouble if anything listens on one of these ports. Even the loopback address counts for Docker."""
    taken = sorted({one.port for one in tcp_sockets.find(tcp_sockets.LISTENING)}.intersection(ports))
    if taken:
        text = f"another program listens on port {', '.join(map(str, taken))}, so a container could not start"
        outage = Outage.MAIL if set(taken) & set(mail_ports.SENDING) else Outage.LOGIN
        raise Trouble("configuration", f"{text}. To find it, run: ss -ltnp sport = :{taken[0]}", outage)
