"""A pair whose site is lost and returns, for the chapter about emergencies."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.cluster.far_copy import bare_far_kit
from tests.cluster.single.kit import allow_ssh
from tests.lab.cluster import NODES
from tests.lab.lab import Lab
from tests.lab.waiting import until
from tests.manual import labs
from tests.manual.reader import COMMAND_S, Reader

USER = "ann@example.test"


@contextmanager
def up(lab: Lab) -> Iterator[None]:
    """n4 is a far server with one mail, and all nodes of the main site are off."""
    labs.pair(lab, "openssh-server", newcomer=True, bare=("n4",))
    bare_far_kit.remove_hamail(lab.nodes["n4"])
    allow_ssh(lab, "n4")
    n1 = lab.nodes["n1"]
    n1.run(f"echo Subject: before | doveadm save -u {USER}")
    n1.run(f"hamailctl far add {lab.addresses.v4('n4')} --yes", timeout_s=COMMAND_S)
    until(lambda: "passed" in n1.run("hamailctl copies", check=False).stdout, "its regular test has succeeded")
    for name in ("n3", "n2", "n1"):
        lab.cut(name)
    yield


def bring_it_back(reader: Reader) -> None:
    """The far server gets a mail. The main site then returns with the group on n1, and keeps its ports closed."""

    def group() -> dict:
        return next(iter((reader.lab.status("n1") or {}).get("groups", ())), {})

    def is_whole(seen: dict) -> bool:
        return seen.get("phase") == "active" and all(candidate["eligible"] for candidate in seen["candidates"][:2])

    reader.step_run("n4", f"echo Subject: meanwhile | doveadm save -u {USER}")
    for name in NODES:
        reader.step_on(name)
    until(lambda: is_whole(group()), "mail runs")
    if group()["owner"] != "n1":
        reader.step_run("n1", "hamailctl switchover mail --to n1 --yes --force")
    for state in ("TAKEN OVER", "CLOSED"):
        reader.step_until("n1", state, "hamailctl copies")


def has_all_mail(reader: Reader) -> None:
    subjects = reader.step_run("n1", f"doveadm fetch -u {USER} hdr.subject mailbox INBOX").split()
    assert (subjects.count("before"), subjects.count("meanwhile")) == (1, 1), subjects
