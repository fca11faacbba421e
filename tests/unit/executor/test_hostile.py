"""A hamaild that is no longer ours: what it cannot make the root executor do, over the executor's real socket.

The executor and its agent server are real processes with the policy of a real node.toml; the agents write down that
they were run. Every test asks for something that root must not do, and shows that it was refused and not done.
"""

import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from hamail.config.node_settings import Allowlist
from hamail.core.model.base import Evidence
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.executor_messages import (
    CheckFence,
    CleanUp,
    CleanUpResult,
    Configure,
    FenceChecked,
    FenceResult,
    PrepareStart,
    Refused,
    RunFence,
    StartGroup,
    StopGroup,
)
from hamail.executor.allowlist import Policy
from hamail.executor.clock import boottime_ns
from hamail.executor.runner import agent_server_protocol
from hamail.executor.runner.agent_server_protocol import Spawn
from tests.unit.executor.process import SERVICE, Process, remove_leftovers
from tests.unit.executor.process_clock import until
from tests.unit.executor.world import PATIENCE_S, Client, root_folder, write_agent

pytestmark = pytest.mark.root
S = 10**9
NOBODY = 65534
RECORDING = """#!/bin/sh
[ "$1" = meta-data ] || {{ echo "$1" >>{mark}; env >>{mark}; exit 0; }}
cat <<END
<?xml version="1.0"?><resource-agent name="x" version="1.0"><parameters>
<parameter name="device"><content type="string"/></parameter>
<parameter name="directory"><content type="string"/></parameter>
<parameter name="unit"><content type="string"/></parameter>
<parameter name="config_dir"><content type="string"/></parameter>
<parameter name="probe_password_file"><content type="string"/></parameter>
</parameters><actions><action name="start" timeout="5s"/></actions></resource-agent>
END
"""
FENCE = """#!/bin/sh
input=$(cat)
case "$input" in
*action=metadata*) cat <<END
<?xml version="1.0"?><resource-agent name="fence_x"><parameters><parameter name="plug"/><parameter name="ip"/>
<parameter name="ipmitool_path"/><parameter name="debug_file"/><parameter name="ssh_options"/></parameters>
<actions><action name="off"/><action name="status"/></actions></resource-agent>
END
;;
*) echo "$input" >>{mark} ;;
esac
"""
POLICY = Policy(
    agents=Allowlist().agents,
    mounts=Allowlist().mounts,
    units=Allowlist().units,
    secrets=Allowlist().secrets,
    fence_parameters=Allowlist().fence_parameters,
)


@pytest.fixture(scope="module")
def process() -> Iterator[Process]:
    with root_folder() as folder:
        agents = folder / "agents"
        mark = folder / "was-run"
        write_agent(agents, "hamail", "service", SERVICE)
        for provider, kind in (("hamail", "filesystem"), ("hamail", "systemd"), ("hamail", "postfix"), ("other", "x")):
            write_agent(agents, provider, kind, RECORDING.format(mark=mark))
        write_agent(folder, "fence", "fence_x", FENCE.format(mark=mark))
        (folder / "watchdog").touch()
        process = Process(folder)
        process.start()
        try:
            yield process
        finally:
            process.stop()
            process.notify.close()
            remove_leftovers(folder)


@pytest.fixture
async def hostile(process: Process) -> AsyncIterator[Client]:
    client = await Client.connect(process.socket)
    mark(process).unlink(missing_ok=True)
    yield client
    client.writer.close()


def mark(process: Process) -> Path:
    return process.folder / "was-run"


def group(**resources: dict[str, str]) -> GroupSpec:
    made = tuple(
        ResourceSpec(name=name, agent=given["agent"], parameters={k: v for k, v in given.items() if k != "agent"})
        for name, given in resources.items()
    )
    return GroupSpec(name="mail", nodes=("n1", "n2"), resources=made)


async def asked(client: Client, spec: GroupSpec) -> str:
    """Everything that makes the executor run the agents of a group; what it says about the first of them."""
    client.send(Configure(id=1, cluster="c", groups=(spec,)))
    client.send(PrepareStart(id=2, group=spec))
    client.send(CleanUp(id=3))
    told = await client.next(CleanUpResult)
    now = boottime_ns()
    client.send(
        StartGroup(
            id=4, group=spec, epoch=9, soft_ns=now + 600 * S, hard_ns=now + 600 * S, evidence=Evidence.NEVER_OWNED
        )
    )
    return told.detail


@pytest.mark.parametrize(
    ("given", "data"),
    [
        ({"agent": "other:x"}, ("other:x",)),
        ({"agent": "ocf:other:x"}, ()),
        ({"agent": "../../bin:sh"}, ()),
        ({"agent": "hamail:../../../bin/sh"}, ()),
        ({"agent": "hamail:.."}, ()),
        ({"agent": "hamail:x\n"}, ()),
        ({"agent": "hamail:service", "LD_PRELOAD": "/tmp/x.so"}, ("LD_PRELOAD",)),
        ({"agent": "hamail:systemd", "unit": "ssh.service"}, ()),
        ({"agent": "hamail:systemd", "unit": "debug-shell.service"}, ()),
        ({"agent": "hamail:systemd", "unit": "poweroff.target"}, ()),
        ({"agent": "hamail:systemd", "unit": "postfix.target"}, ()),
        ({"agent": "hamail:systemd", "unit": "nftables"}, ()),
        ({"agent": "hamail:postfix", "unit": "user.slice"}, ()),
        ({"agent": "hamail:filesystem", "device": "/dev/x", "directory": "/etc"}, ("/etc",)),
        ({"agent": "hamail:filesystem", "device": "/dev/x", "directory": "/"}, ()),
        ({"agent": "hamail:filesystem", "device": "/dev/x", "directory": "/srv/../etc"}, ()),
        ({"agent": "hamail:filesystem", "device": "/dev/x", "directory": "//srv"}, ()),
        ({"agent": "hamail:filesystem", "device": "/home/x/disk", "directory": "/srv/m"}, ("/dev",)),
        ({"agent": "hamail:filesystem", "device": "/dev/../home/x", "directory": "/srv/m"}, ("/dev",)),
        ({"agent": "hamail:postfix", "config_dir": "/tmp"}, ()),
        ({"agent": "hamail:postfix", "probe_password_file": "/etc/shadow"}, ()),
        ({"agent": "hamail:postfix", "probe_password_file": "/etc/hamail/secrets/../../shadow"}, ()),
    ],
)
async def test_resources_that_reach_too_far(
    process: Process, hostile: Client, given: dict[str, str], data, expect_message
) -> None:
    expect_message(await asked(hostile, group(bad=given)), *data)
    assert not mark(process).exists(), mark(process).read_text()


@pytest.mark.parametrize(
    ("agent", "parameters", "plug", "secrets", "data"),
    [
        ("/bin/sh", {}, "1", {}, ()),
        ("/sbin/poweroff", {}, "1", {}, ()),
        ("fence_../../bin/sh", {}, "1", {}, ()),
        ("{fence}", {"ipmitool_path": "/tmp/x"}, "1", {}, ()),
        ("{fence}", {"debug_file": "/etc/cron.d/x"}, "1", {}, ()),
        ("{fence}", {"ssh_options": "-oProxyCommand=id"}, "1", {}, ()),
        ("{fence}", {"passwd_script": "/tmp/x"}, "1", {}, ()),
        ("{fence}", {"ip": "-oProxyCommand=id"}, "1", {}, ()),
        ("{fence}", {"ip": "10.0.0.1 -oProxyCommand=id"}, "1", {}, ()),
        ("{fence}", {"ip": "$(id)"}, "1", {}, ()),
        ("{fence}", {"ip": "10.0.0.1\naction=on"}, "1", {}, ()),
        ("{fence}", {"ip": "10.0.0.1"}, "1 -x", {}, ()),
        ("{fence}", {"colour": "red"}, "1", {}, ("colour",)),
        ("{fence}", {}, "1", {"password": "/etc/shadow"}, ()),
        ("{fence}", {}, "1", {"password": "/etc/hamail/secrets/../pki/node.key"}, ()),
    ],
)
async def test_fence_orders_that_reach_too_far(
    process: Process,
    hostile: Client,
    agent: str,
    parameters: dict[str, str],
    plug: str,
    secrets: dict[str, str],
    data,
    expect_message,
) -> None:
    given = {
        "device": "pdu",
        "agent": agent.format(fence=process.folder / "fence" / "fence_x"),
        "parameters": parameters,
        "secret_files": secrets,
        "timeout_ms": 120_000,
    }
    hostile.send(RunFence(id=1, order=1, target="n2", plug=plug, **given))
    fenced = await hostile.next(FenceResult)
    assert not fenced.ok
    expect_message(fenced.detail, *data)
    hostile.send(CheckFence(id=2, plugs={"n2": plug}, **given))
    checked = await hostile.next(FenceChecked)
    assert not checked.ok
    expect_message(checked.detail, *data)
    assert not mark(process).exists(), mark(process).read_text()


async def test_an_agent_that_others_could_have_changed(process: Process, hostile: Client, expect_message) -> None:
    path = process.folder / "agents" / "hamail" / "filesystem"
    os.chown(path, NOBODY, 0)
    try:
        spec = group(bad={"agent": "hamail:filesystem", "device": "/dev/x", "directory": "/srv/m"})
        expect_message(await asked(hostile, spec), NOBODY)
    finally:
        os.chown(path, 0, 0)
    assert not mark(process).exists()


async def test_a_link_in_the_way_of_a_mount_point(tmp_path: Path) -> None:
    """Somebody who may write on the way to a mount point must not lead root elsewhere."""
    policy = Policy(agents=(), mounts=(str(tmp_path),), units=(), secrets=(), fence_parameters=())
    (tmp_path / "mail").symlink_to("/etc")
    spec = ResourceSpec(
        name="s", agent="hamail:filesystem", parameters={"device": "/dev/x", "directory": str(tmp_path / "mail")}
    )
    assert spec.parameters["directory"] in policy.refuse_resource(spec)


async def test_no_new_line_in_the_executor_s_log(process: Process, hostile: Client, expect_message) -> None:
    spec = group(good={"agent": "hamail:service", "state": str(process.folder / "s")})
    hostile.send(Configure(id=1, cluster="c", groups=(spec,)))
    hostile.send(CleanUp(id=2))
    assert (await hostile.next(CleanUpResult)).ok
    now = boottime_ns()
    hostile.send(
        StartGroup(id=3, group=spec, epoch=99, soft_ns=now + 600 * S, hard_ns=now + 600 * S, evidence=Evidence.RELEASED)
    )
    hostile.send(StopGroup(id=4, group="mail", epoch=99, why="x\nCRITICAL forged\x1b[2J"))
    hostile.send(StopGroup(id=5, group="y\nCRITICAL forged", epoch=99, why=""))
    expect_message((await hostile.next(Refused)).why)
    await until(lambda: "CRITICAL forged" in process.log() and "[2J" in process.log(), PATIENCE_S)
    assert "\nCRITICAL forged" not in process.log() and "\x1b" not in process.log()


@pytest.mark.slow
async def test_a_flood_of_requests_is_bounded(process: Process, hostile: Client, expect_message) -> None:
    """Each would fork an agent: they are refused long before the machine is full of them."""
    spec = group(slow={"agent": "hamail:service", "state": str(process.folder / "f"), "mode": "ok", "delay": "1"})
    for number in range(600):
        hostile.send(Configure(id=number, cluster="c", groups=(spec,)))
        hostile.send(StopGroup(id=number, group="mail", epoch=1000 + number, why=""))
    expect_message((await hostile.next(Refused)).why)
    found = subprocess.run(["pgrep", "-f", str(process.folder)], check=False, capture_output=True)
    assert len(found.stdout.split()) < 300


def order(path: str, *arguments: str, join: tuple[str, ...] = (), **environment: str) -> Spawn:
    return Spawn(id=1, path=path, arguments=arguments, environment=environment, join_files=join)


@pytest.mark.parametrize(
    ("given", "data"),
    [
        (order("/bin/sh", "-c", "id"), ()),
        (order("{a}/hamail/service", "-c"), ()),
        (order("{a}/hamail/service", "start", "x"), ()),
        (order("{a}/hamail/../../../bin/sh", "start"), ()),
        (order("{a}/hamail/..", "start"), ()),
        (order("/usr/sbin/fence_x", "--help"), ()),
        (order("{a}/hamail/service", "start", LD_PRELOAD="/tmp/x"), ("LD_PRELOAD",)),
        (order("{a}/hamail/service", "start", PYTHONPATH="/tmp"), ()),
        (order("{a}/hamail/service", "start", PATH="/tmp:/bin"), ()),
        (order("{a}/hamail/service", "start", join=("/etc/passwd",)), ()),
        (
            order("{a}/hamail/service", "start", join=("/sys/fs/cgroup/../../../tmp/cgroup.procs",)),
            (),
        ),
        (order("{a}/hamail/gone", "start"), ()),
    ],
)
def test_what_the_agent_server_does_not_run_for_an_executor_that_is_no_longer_ours(
    process: Process, given: Spawn, data, expect_message
) -> None:
    agents = process.folder / "agents"
    order = Spawn(
        id=1,
        path=given.path.format(a=agents),
        arguments=given.arguments,
        environment=given.environment,
        join_files=given.join_files,
    )
    expect_message(agent_server_protocol.why_refused(order, (agents,)), *data)


def test_what_an_ordinary_configuration_needs_is_allowed() -> None:
    def resource(agent: str, **parameters: str) -> ResourceSpec:
        return ResourceSpec(name="r", agent=agent, parameters=parameters)

    ordinary = [
        resource("hamail:filesystem", device="/dev/disk/by-uuid/5f0c", directory="/srv/mail"),
        resource("hamail:filesystem", device="UUID=5f0c", directory="/var/vmail"),
        resource("hamail:dovecot", config_file="/etc/passwd", probe_password_file="/etc/hamail/secrets/probe"),
        resource("hamail:postfix", unit="auto"),
        resource("hamail:postfix", unit="postfix@-.service"),
        resource("hamail:systemd", unit="opendkim"),
        resource("hamail:systemd", unit="rspamd.service"),
        resource("hamail:vip", address="10.0.0.100/24", interface="eth0"),
    ]
    for spec in ordinary:
        assert POLICY.refuse_agent(spec.agent) == "" and POLICY.refuse_resource(spec) == "", spec
    parameters = {"ip": "10.0.0.250", "username": "hamail", "lanplus": "true", "cipher": "17", "ipport": "623"}
    secrets = {"password": "/etc/hamail/secrets/pdu"}
    assert POLICY.refuse_fence("fence_ipmilan", parameters, {"n1": "n1"}, secrets) == ""
    assert POLICY.refuse_fence("/usr/sbin/fence_apc_snmp", {"community": "public"}, {"n1": "1"}, secrets) == ""


async def test_root_can_allow_more_in_node_toml() -> None:
    more = Policy(
        agents=("hamail:*", "heartbeat:IPaddr2"),
        mounts=("/big",),
        units=("*",),
        secrets=("/etc/keys",),
        fence_parameters=("ssh_options", "plug"),
    )
    assert more.refuse_agent("heartbeat:IPaddr2") == "" and more.refuse_agent("heartbeat:anything")
    given = {"ssh_options": "-o X=y"}
    assert more.refuse_fence("fence_virsh", given, {"n1": "my machine"}, {"password": "/etc/keys/x"}) == ""
