"""What a node has worked out about its Postfix and Dovecot, beyond single settings.

Released versions refuse facts with unknown fields. So a survey travels as JSON in one more entry of
`ProgramFacts.settings`, and nodes of those versions send none.
"""

from collections.abc import Mapping
from typing import TypeVar

import msgspec
from msgspec import Struct

from hamail.model.reason import Reason

KEY = "hamail_survey"
PATHS_MAX = 30
T = TypeVar("T")


class Sender(Struct, frozen=True, kw_only=True):
    """An SMTP client in master.cf. `bound`: each address family that it uses -> its source address, or ""."""

    name: str
    bound: dict[int, str]
    enforced: bool
    outside: bool = True
    local: bool = False


class InstanceSurvey(Struct, frozen=True, kw_only=True):
    folder: str = "/etc/postfix"
    queue: str  # after following links
    stored: bool = False
    interfaces: str
    reachable: bool
    bound: tuple[str, ...] = ()  # listeners on an address that only one machine has
    senders: tuple[Sender, ...] = ()
    peers: dict[str, bool] = {}  # local filter or socket -> whether it is there


class DovecotSurvey(Struct, frozen=True, kw_only=True):
    """Lists of paths end after PATHS_MAX."""

    stored: tuple[str, ...] = ()  # mail folders that lead to the storage
    outside: tuple[str, ...] = ()  # those that do not
    unread: dict[str, bool] = {}  # outside, and not used by Dovecot -> whether there is mail in it
    links: dict[str, str] = {}  # to the storage, except for those of system users
    needed: tuple[str, ...] = ()  # the links through which mail is reached
    obstacles: tuple[Reason, ...] = ()
    unknown: Reason | None = None  # why there may be more folders
    listed: bool = True  # False: a user database could not be listed, as always on the spare
    people: dict[str, str] = {}  # system users with mail -> uid:gid
    rules: dict[str, str] = {}  # ~/.forward and the like -> digest
    bound: tuple[str, ...] = ()  # addresses of single listeners
    proxied: bool = False
    lock_name: str = ""
    syncs_mbox: bool | None = None  # None: it uses no mbox


def packed(survey: DovecotSurvey | list[InstanceSurvey]) -> dict[str, str]:
    return {KEY: msgspec.json.encode(survey).decode()}


def unpacked(settings: Mapping[str, str], kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(settings.get(KEY, ""), type=kind)
    except msgspec.DecodeError:
        return None
