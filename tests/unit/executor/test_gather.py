"""The executor's look at its machine: in a child that may hang, and without a word of hamaild in it."""

import asyncio
import sys
from pathlib import Path

import msgspec
import pytest

from hamail.config.node_settings import Allowlist
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.executor_messages import FactsGathered, GatherFacts
from hamail.core.model.machine_facts import FACTS_BYTES_MAX, MachineFacts
from hamail.executor import inspection
from hamail.executor.allowlist import ALLOW_ALL, Policy
from hamail.executor.inspection import FactGatherer, allowed_resources
from tests.unit.executor.gather_kit import told
from tests.unit.executor.process_clock import virtual_clock  # noqa: F401

POLICY = Policy(**msgspec.structs.asdict(Allowlist()))


def python(script: str) -> tuple[str, ...]:
    return (sys.executable, "-c", script)


def resource(name: str, agent: str, **parameters: str) -> ResourceSpec:
    return ResourceSpec(name=name, agent=agent, parameters=parameters)


def group(*resources: ResourceSpec) -> GroupSpec:
    return GroupSpec(name="mail", nodes=("n1",), resources=resources)


@pytest.mark.slow
async def test_the_real_look() -> None:
    notices: list[FactsGathered] = []
    gatherer = FactGatherer(ALLOW_ALL, notices.append)
    assert gatherer.begin([group(resource("fs", "hamail:filesystem", device="/dev/nothing", directory="/srv"))]) == ""
    found = await told(gatherer, notices)
    assert found.facts is not None and not found.problem
    assert found.facts.hostname and "root" not in found.facts.users
    assert not found.facts.storage["mail/fs"].present


def test_the_request_has_no_argument() -> None:
    assert GatherFacts.__struct_fields__ == ("id",)


async def test_asking_again_is_one_look() -> None:
    notices: list[FactsGathered] = []
    script = f"import sys; sys.stdin.read(); sys.stdout.buffer.write({msgspec.msgpack.encode(MachineFacts())!r})"
    gatherer = FactGatherer(ALLOW_ALL, notices.append, python(script))
    for _ in range(5):
        assert gatherer.begin([]) == ""
    await told(gatherer, notices)
    await asyncio.sleep(0.05)
    assert len(notices) == 1
    assert gatherer.begin([]) == ""  # within FRESH_S: the same once more, without a child
    gatherer._command = ("/nonexistent",)
    assert (await told(gatherer, notices, 2)).facts == MachineFacts()


@pytest.mark.parametrize(
    "script",
    [
        "import time; time.sleep(60)",
        f"print('x' * {FACTS_BYTES_MAX + 9})",
        "import sys; sys.exit(3)",
        "print('this is no answer')",
    ],
)
async def test_a_child_that_misbehaves(script: str, monkeypatch: pytest.MonkeyPatch, expect_message) -> None:
    monkeypatch.setattr(inspection, "TIMEOUT_S", 0.5)
    notices: list[FactsGathered] = []
    gatherer = FactGatherer(ALLOW_ALL, notices.append, python(script))
    gatherer.begin([])
    found = await told(gatherer, notices)
    assert found.facts is None
    expect_message(found.problem)
    await asyncio.sleep(0.01)  # the child is reaped while the loop still runs


async def test_what_the_node_does_not_allow_is_not_looked_at(tmp_path: Path, expect_message) -> None:
    """A hostile hamaild names what it likes as a mount point or a device: root looks only where it may act."""
    groups, refused = allowed_resources(
        [
            group(
                resource("good", "hamail:filesystem", device="/dev/lun", directory="/srv/mail"),
                resource("etc", "hamail:filesystem", device="/dev/lun", directory="/etc"),
                resource("file", "hamail:filesystem", device="/etc/shadow", directory="/srv/x"),
                resource("other", "heartbeat:Filesystem", device="/dev/sda1", directory="/root"),
                resource("config", "hamail:postfix", config_dir=str(tmp_path / "mine")),
            )
        ],
        POLICY,
    )
    assert [r.name for r in groups[0].resources] == ["good"]
    assert len(refused) == 4
    expect_message(refused, "allow.mounts")
