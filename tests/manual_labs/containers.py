"""n1 serves mail from a Compose project with several containers, and hamail is not set up. n2 and n3 are bare."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.cluster.containers.stack_kit import Stack
from tests.lab import containers
from tests.lab.lab import Lab
from tests.manual.reader import Reader
from tests.profiles import administrator


@contextmanager
def up(lab: Lab) -> Iterator[None]:
    containers.up(lab, containers.SEVERAL)
    yield


def grow(reader: Reader) -> None:
    """Makes a pair of the single server."""
    Stack(reader.lab, containers.SEVERAL).make_pair()


def serving(reader: Reader, node: str) -> None:
    """Waits until the pair is healthy and accepts mail, with the suite on `node`."""
    Stack(reader.lab, containers.SEVERAL).wait_for_mail()
    administrator.wait_for_status(reader.lab, node)
