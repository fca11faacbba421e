"""Tells the other agents of a group where its far server is, so that they do not take its names from it.

A name that leads there was pointed by a takeover or by a person. This needs no answer from the far server, which a site
that has just returned does not have yet.
"""

import ipaddress
from collections.abc import Collection

from hamail.ocf import saved_state


def _note(group: str) -> str:
    return f"far-addresses-{group}"


def remember(group: str, public_addresses: str) -> None:
    text = " ".join(str(ipaddress.ip_address(word)) for word in public_addresses.split())
    if not text:
        forget(group)
    elif text != saved_state.read_note(_note(group)):
        saved_state.write_note(_note(group), text)


def forget(group: str) -> None:
    saved_state.delete_note(_note(group))


def lead_to_far_server(group: str, addresses: Collection[str]) -> bool:
    """True if one of a name's addresses is that of the group's far server."""
    return not set(saved_state.read_note(_note(group)).split()).isdisjoint(addresses)
