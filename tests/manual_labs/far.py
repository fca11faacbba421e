"""The far server for docs/03-far-server.md."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.cluster.far_copy import bare_far_kit
from tests.cluster.single.kit import allow_ssh
from tests.lab.lab import Lab
from tests.manual import labs
from tests.manual.reader import Reader
from tests.manual_labs import protect

_messages: dict[str, Path] = {}  # by the lab's name


@contextmanager
def up(lab: Lab) -> Iterator[None]:
    """A pair with a channel, and n4 with only Debian and SSH."""
    labs.pair(lab, "openssh-server", newcomer=True, bare=("n4",))
    bare_far_kit.remove_hamail(lab.nodes["n4"])
    allow_ssh(lab, "n4")
    lab.run("n1", "echo Subject: hello | doveadm save -u ann@example.test")
    with protect.surroundings(lab) as _messages[lab.name]:
        bare_far_kit.add_channel(lab, lab.nodes["n1"])
        yield


def cut_the_link_until_it_is_reported(reader: Reader) -> None:
    lab = reader.lab
    sent = (_messages[lab.name], lab.addresses.v4("n4"))
    bare_far_kit.expect_kinds(*sent, "test")
    bare_far_kit.set_alert_after(lab.nodes["n1"], lab.nodes["n4"], 30)
    lab.partition("n4", ["n1", "n2", "n3"])
    alert = bare_far_kit.expect_kinds(*sent, "test", "alert")
    shown = " ".join(reader.block.replace("10.0.0.14", sent[1]).split())
    assert " ".join(alert["text"].split()).startswith(shown)
    lab.heal()
    bare_far_kit.expect_kinds(*sent, "test", "alert", "resolved")
