"""A fence device is asked before a cluster relies on it, with a real agent in a process of its own."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from hamail.admin.setup import fence_test
from hamail.admin.setup.answers import FenceAnswers
from hamail.admin.setup.config_template import cluster_toml
from hamail.admin.setup.fence_test import FenceTestResult
from hamail.config.cluster import parse_cluster
from hamail.system.errors import SetupError
from tests.unit.admin.setup.kit import answers

AGENT = """#!/usr/bin/env python3
import sys
given = dict(line.rstrip("\\n").split("=", 1) for line in sys.stdin)
if given["action"] == "metadata":
    print('<resource-agent><parameters><parameter name="plug"/></parameters><actions><action name="off"/>'
          '<action name="status"/></actions></resource-agent>')
elif given["password"] != "canary":
    sys.exit("login with " + given["password"] + " denied")
else:
    sys.exit(2 if given["plug"] == "7" else 0)
"""


@pytest.fixture
def agent(tmp_path: Path) -> str:
    file = tmp_path / "fence_x"
    file.write_text(AGENT)
    file.chmod(0o755)
    return str(file)


def device(agent: str, *plugs: str, password: str = "canary") -> FenceAnswers:
    return FenceAnswers(name="pdu", agent=agent, targets={"n1": plugs}, parameters={}, typed={"password": password})


def test_it_tells_what_is_off(agent: str, expect_message) -> None:
    trial = fence_test.query_device(device(agent, "1", "7"))
    assert trial == FenceTestResult(off={"n1": ("7",)})
    expect_message(fence_test.wrong_power_state_error("n1", trial), "7", "n1")
    assert fence_test.wrong_power_state_error("n2", trial) == ""


def test_a_wrong_password_shows_at_once_and_is_not_repeated(agent: str, expect_message) -> None:
    why = fence_test.query_device(device(agent, "1", password="hunter2")).why
    assert "denied" in why and "hunter2" not in why
    expect_message(why, "n1")


@pytest.mark.slow
def test_an_agent_that_is_not_there(tmp_path: Path, expect_message) -> None:
    expect_message(fence_test.query_device(device("fence_not_here", "1")).why, "fence_not_here")
    assert fence_test.query_device(device(str(tmp_path / "fence_gone"), "1")).why


def test_what_is_wrong_is_said_before_anything_is_written(tmp_path: Path, agent: str, expect_message) -> None:
    (remark,) = fence_test.fence_warnings_for_init(answers(tmp_path, fences=(device(agent, "7"),)), "n1")
    expect_message(remark, "pdu", "7", "n1")


def test_a_secret_that_cannot_be_read(agent: str) -> None:
    with pytest.raises(SetupError, match="No such file"):
        fence_test.query_device(
            FenceAnswers(name="pdu", agent=agent, targets={}, parameters={}, secrets={"password": "/nowhere"})
        )


def test_a_password_file_saved_on_windows(tmp_path: Path) -> None:
    (fence,) = answers(tmp_path).fences
    for encoding in ("utf-8-sig", "utf-16"):
        Path(fence.secrets["password"]).write_bytes("canary\r\n".encode(encoding))
        assert fence_test.read_secrets(fence) == {"password": "canary"}


def test_a_joining_node_tests_the_devices_that_it_would_use(tmp_path: Path, agent: str, expect_message) -> None:
    given = answers(tmp_path)
    spec = parse_cluster(cluster_toml(given), "made")
    plugs, files = {"n1": "1", "n2": "7"}, given.fences[0].secrets
    spec.fencing["pdu"] = replace(spec.fencing["pdu"], agent=agent, targets=plugs, secret_files=files, parameters={})
    expect_message(fence_test.warnings_after_join(spec, "n2")[0], "7", "n2")
    Path(files["password"]).unlink()
    assert "No such file" in fence_test.warnings_after_join(spec, "n2")[0]
    assert fence_test.warnings_after_join(spec, "n3") == ()
