"""The lab of the single server's page: n1 is an ordinary mail server, and root may log in from there to a bare n3."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.cluster.single import kit
from tests.lab import ordinary
from tests.lab.lab import Lab


@contextmanager
def up(lab: Lab) -> Iterator[None]:
    ordinary.up(lab, kit.SYSTEM_USERS, bare=True)
    kit.allow_ssh(lab, "n3")
    yield
