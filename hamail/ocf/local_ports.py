"""Whether an endpoint is on this node, and whether it is free."""

import ipaddress
import socket

from hamail.ocf.codes import Code, Failure
from hamail.ocf.greeting import POLITE_S, Dialogue, NoAnswer, Silence, split_endpoint


def port_is_free(endpoint: str, service: str) -> None:
    """Raises Failure where another program listens on this node: the service could not start here.

    An answer from an address that is not local comes from the active node.
    """
    if not endpoint.startswith("/") and not is_here(split_endpoint(endpoint)[0]):
        return
    try:
        Dialogue(endpoint, POLITE_S).close()
    except NoAnswer as error:
        if error.kind is not Silence.LATE:
            return
    raise Failure(Code.ARGUMENTS, f"{service} could not start here: another program listens at {endpoint}. Disable it")


def is_here(host: str) -> bool:
    """Does this node have an address of that name?"""
    try:
        wanted = {ipaddress.ip_address(found[4][0]) for found in socket.getaddrinfo(host, None)}
    except OSError:
        return False
    if any(ip.is_loopback for ip in wanted):
        return True
    from hamail.network.addresses import opened  # slow to import, but the agent server has it already

    with opened() as netlink:
        return any(present.address.ip in wanted for present in netlink.addresses())
