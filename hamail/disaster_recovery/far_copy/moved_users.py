"""Gives the description of a user the paths that the mail has after a single server has become a pair."""

from collections.abc import Callable, Collection, Mapping

from msgspec.structs import replace

from hamail.services.dovecot.mailbox_paths import PLACES, PRIVATE_INDEXES
from hamail.services.dovecot.mailboxes.users import ATTACHMENTS, ATTRIBUTES, User

_IN_NAMESPACES = (*PLACES.values(), PRIVATE_INDEXES)


def with_moved_paths(user: User, moved: Callable[[str], str]) -> User:
    """`moved` returns the new path for an old one."""

    def in_settings(settings: Mapping[str, str], keys: Collection[str]) -> dict[str, str]:
        return {key: moved(value) if key in keys and value else value for key, value in settings.items()}

    return replace(
        user,
        home=moved(user.home),
        paths=list(map(moved, user.paths)),
        side_paths=list(map(moved, user.side_paths)),
        keys=list(map(moved, user.keys)),
        shared=list(map(moved, user.shared)),
        namespaces=[in_settings(space, _IN_NAMESPACES) for space in user.namespaces],
        public=[in_settings(space, _IN_NAMESPACES) for space in user.public],
        settings=in_settings(user.settings, (ATTACHMENTS, ATTRIBUTES)),
    )
