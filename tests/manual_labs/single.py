"""The lab of docs/02-one-server.md: n1 is an ordinary mail server."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.cluster.single import kit
from tests.lab import ordinary
from tests.lab.lab import Lab


@contextmanager
def up(lab: Lab) -> Iterator[None]:
    ordinary.up(lab, kit.SYSTEM_USERS, bare=True)
    yield
