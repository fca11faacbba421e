"""hamail's own agents check the mail servers and file systems that other agents run."""

import pytest
from msgspec.structs import replace

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.executor_messages import CheckSpare, GroupUp, HistoryNotice, ResourceFailed, SpareChecked
from hamail.executor import spare_test
from tests.unit.executor.world import root_folder, world, write_agent

pytestmark = pytest.mark.root

PARAMETERS = ("config_dir", "unit", "device", "directory", "fstype", "device_check", "claim")
# Logs each action, and ends with the code in the file PROVIDER.ACTION, if there is one.
AGENT = """#!/bin/sh
files={folder}/$OCF_RESOURCE_PROVIDER
if [ $1 = meta-data ]; then
    echo '<resource-agent name="x"><parameters>{parameters}</parameters><actions>'
    echo '<action name="monitor" timeout="60s" interval="30s" depth="10"/>'
    echo '<action name="prepare-storage" timeout="60s"/></actions></resource-agent>'
    exit
fi
echo $1 $OCF_CHECK_LEVEL >>$files.log
if [ -e $files.$1 ]; then
    read code <$files.$1
    echo "ocf-exit-reason:code-$code" >&2
    [ $code = 190 ] && echo "hamail-outage: mail"
    exit $code
fi
case $OCF_RESOURCE_PROVIDER.$1 in
heartbeat.start) : >$files.runs ;;
heartbeat.stop) rm -f $files.runs ;;
heartbeat.monitor) [ -e $files.runs ] || exit 7 ;;
esac
"""
POSTFIX = ResourceSpec(name="smtp", agent="heartbeat:postfix", monitor_interval_ms=3_600_000)
DISK = ResourceSpec(
    name="disk", agent="heartbeat:Filesystem", parameters={"device": "/dev/x", "directory": "/srv/x", "fstype": "xfs"}
)


@pytest.fixture
def folder():
    with root_folder() as made:
        text = AGENT.format(folder=made, parameters="".join(f'<parameter name="{name}"/>' for name in PARAMETERS))
        for agent in ("heartbeat:postfix", "heartbeat:Filesystem", "hamail:postfix", "hamail:filesystem"):
            write_agent(made / "agents", *agent.split(":"), text)
        yield made


def actions(folder, provider):
    log = folder / f"{provider}.log"
    return log.read_text().splitlines() if log.exists() else []


async def start_postfix(w):
    group = w.group(POSTFIX)
    assert (await w.clean(group)).ok
    assert w.start(group) == ""
    await w.wait_for(GroupUp)
    return w.driven("smtp")


async def test_what_hamails_agent_finds_is_reported_but_restarts_nothing(folder):
    async with world(folder) as w:
        postfix = await start_postfix(w)
        assert actions(folder, "hamail") == ["prepare-storage 0"]
        for code, cause, outage in ((190, "", "mail"), (1, "", ""), (7, "unwatched", ""), (126, "unwatched", "")):
            (folder / "hamail.monitor").write_text(f"{code}\n")
            await postfix.monitor_once()
            assert (postfix.trouble.cause, postfix.trouble.outage) == (cause, outage)
            assert f"code-{code}" in postfix.trouble.text
        (folder / "hamail.monitor").unlink()
        await postfix.monitor_once()
        assert postfix.trouble is None
        assert not any(isinstance(notice, ResourceFailed) for notice in w.notices)
    assert set(actions(folder, "hamail")) == {"prepare-storage 0", "monitor 0"}, "it never starts or stops anything"


async def test_a_storage_that_cannot_be_prepared_is_reported_and_does_not_keep_mail_down(folder):
    (folder / "hamail.prepare-storage").write_text("1\n")
    async with world(folder) as w:
        await start_postfix(w)
        await w.wait_for(HistoryNotice, lambda notice: "code-1" in notice.text)


async def test_the_other_agent_decides_whether_it_has_failed(folder):
    async with world(folder) as w:
        postfix = await start_postfix(w)
        (folder / "heartbeat.runs").unlink()
        await postfix.monitor_once()
        await w.wait_for(ResourceFailed)


async def test_only_hamails_agent_checks_thoroughly_before_a_move(folder):
    async with world(folder) as w:
        await start_postfix(w)
        assert w.ask(CheckSpare, groups=(), monitor_now=True, wait_s=60) == ""
        await w.wait_for(SpareChecked)
        assert "monitor 10" in actions(folder, "hamail") and "monitor 10" not in actions(folder, "heartbeat")


async def test_without_hamails_agent_it_starts_but_is_not_called_healthy(folder):
    (folder / "agents/hamail/postfix").unlink()
    async with world(folder) as w:
        postfix = await start_postfix(w)
        await postfix.monitor_once()
        assert postfix.trouble.cause == "unwatched"


async def test_a_spare_is_tested_by_hamails_agents_too_but_may_still_be_tried(folder, monkeypatch):
    known = folder / "filesystems"
    monkeypatch.setattr(spare_test, "KERNEL_FILE_SYSTEMS", known)
    async with world(folder) as w:

        async def faults():
            assert w.ask(CheckSpare, groups=(w.group(DISK, POSTFIX),)) == ""
            found = (await w.wait_for(SpareChecked)).faults["mail"]
            return [(fault.resource, fault.lasting) for fault in found if fault.resource]

        known.write_text("nodev\tproc\n\text4\n")
        assert await faults() == [("disk", False)]
        known.write_text("\txfs\n")
        assert await faults() == []
        (folder / "hamail.validate-all").write_text("2\n")
        assert await faults() == [("disk", False), ("smtp", False)]


@pytest.mark.parametrize(
    ("config_dir", "is_tested"), [("disk/postfix", False), ("link", False), ("linked-file", False), ("local", True)]
)
async def test_a_configuration_on_the_groups_storage_is_no_fault_of_a_spare(folder, config_dir, is_tested):
    (folder / "link").symlink_to(folder / "disk/postfix")
    (folder / "linked-file").mkdir()
    (folder / "linked-file/main.cf").symlink_to(folder / "disk/main.cf")
    (folder / "hamail.validate-all").write_text("2\n")
    disk = replace(DISK, parameters={"device": "LABEL=mail", "directory": f"{folder}/disk/"})
    postfix = replace(POSTFIX, parameters={"config_dir": f"{folder}/{config_dir}"}, after=("disk",))
    async with world(folder) as w:
        assert w.ask(CheckSpare, groups=(w.group(disk, postfix),)) == ""
        found = (await w.wait_for(SpareChecked)).faults["mail"]
        assert ("smtp" in [fault.resource for fault in found]) == is_tested
