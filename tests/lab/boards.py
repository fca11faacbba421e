"""Management boards that Debian's fence agents can talk to: OpenIPMI's `ipmi_sim`, and sushy-tools' Redfish emulator.

Both switch their server through a hook, a program with the interface of ipmi_sim's `chassis_control`. It is called as
`HOOK set power 0`, `HOOK set power 1` or `HOOK get power`, and answers the last with `power:0` or `power:1`.
"""

import re
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.lab import pdu
from tests.lab.image import SOURCE
from tests.lab.lab import Lab

USER = "hamail"
READER = "reader"  # An IPMI account that may not switch the power.
PASSWORD = "it's-n0t-shown"
IPMI_PORT = 623
REDFISH_PORT = 443
START_S = 120.0
POLL_S = 0.1
# Debian 13 has a package for each agent, which depends on the agent's tools.
AGENT_PACKAGES = {
    12: ("fence-agents", "ipmitool", "snmp"),
    13: ("fence-agents-ipmilan", "fence-agents-redfish", "fence-agents-apc-snmp"),
}

IPMI_SETTINGS = """\
name "board"
set_working_mc 0x20
startlan 1
  addr {address} {port}
  priv_limit admin
  allowed_auths_admin md5
  allowed_auths_operator md5
  allowed_auths_user md5
  guid 0123456789abcdef0123456789abcdef
endlan
chassis_control "{hook}"
user 2 true "{user}" "{password}" admin 10 md5
user 3 true "{reader}" "{password}" user 10 md5
"""
IPMI_CONTROLLER = """\
mc_setbmc 0x20
mc_add 0x20 0 no-device-sdrs 1 1 1 0x9f 1 1
mc_enable 0x20
"""
PDU_HOOK = """\
#!/bin/bash
ask() {{
    exec 3<>/dev/tcp/{address}/{port}
    echo "{user} {password} $1 {node}" >&3
    cat <&3
}}
case "$*" in
"get power") ask status | sed 's/^ok on$/power:1/; s/^ok off$/power:0/' ;;
"set power 0") ask off >/dev/null ;;
"set power 1") ask on >/dev/null ;;
esac
"""


def parameters_in_manual(agent: str) -> dict[str, str]:
    """Return the parameters of the manual's example for this agent."""
    chapter = (SOURCE / "docs/05-storage-and-fencing.md").read_text()
    for block in re.findall(r"```toml\n(.*?)```", chapter, re.DOTALL):
        for device in tomllib.loads(block).get("fencing", {}).values():
            if device["agent"] == agent:
                return {key: "true" if value is True else str(value) for key, value in device["parameters"].items()}
    raise LookupError(f"the manual has no example for {agent}")


def write_program(path: Path, text: str) -> Path:
    path.write_text(text)
    path.chmod(0o700)
    return path


def hook_for_node(lab: Lab, node: str) -> Path:
    """Write a hook that switches a node of the lab. It must run in the PDU's namespace, and the PDU records its use."""
    password = lab.pdu_password_file.read_text().strip()
    text = PDU_HOOK.format(address=lab.addresses.v4("pdu"), port=pdu.PORT, user=pdu.USER, password=password, node=node)
    return write_program(lab.folder / f"board-hook-{node}", text)


@contextmanager
def ipmi_board(namespace: str, folder: Path, address: str, hook: Path) -> Iterator[None]:
    """Run an IPMI board in the network namespace with this path. `folder` is created for its files."""
    folder.mkdir()
    accounts = {"user": USER, "reader": READER, "password": PASSWORD}
    (folder / "lan.conf").write_text(IPMI_SETTINGS.format(address=address, port=IPMI_PORT, hook=hook, **accounts))
    (folder / "controller").write_text(IPMI_CONTROLLER)
    command = ["ipmi_sim", "-n", "-c", folder / "lan.conf", "-f", folder / "controller", "-s", folder]
    with _serving(namespace, command, f"{address}:{IPMI_PORT}", folder / "log"):
        yield


@contextmanager
def redfish_board(namespace: str, folder: Path, address: str, hook: Path) -> Iterator[None]:
    """Run a Redfish board like `ipmi_board`. Its certificate is self-signed, as it is when a board is delivered."""
    folder.mkdir()
    certify = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    certify += ["-subj", "/CN=board", "-keyout", "key.pem", "-out", "certificate.pem"]
    subprocess.run(certify, cwd=folder, check=True, capture_output=True)
    command = [sys.executable, "-m", "tests.lab.redfish_emulator", folder, address, hook]
    with _serving(namespace, command, f"{address}:{REDFISH_PORT}", folder / "log"):
        yield


@contextmanager
def _serving(namespace: str, command: Sequence[str | Path], endpoint: str, log: Path) -> Iterator[None]:
    """Start a server, and wait until it listens. It ends with the block, or if this process is killed."""
    enter = ["nsenter", f"--net={namespace}"]
    with log.open("w") as output:
        server = subprocess.Popen(
            [*enter, "setpriv", "--pdeathsig=KILL", *command],
            cwd=SOURCE,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    try:
        deadline_s = time.monotonic() + START_S
        while not subprocess.check_output([*enter, "ss", "-Hltun", "src", endpoint]):
            if server.poll() is not None or time.monotonic() > deadline_s:
                raise RuntimeError(f"the board at {endpoint} did not start:\n{log.read_text()}")
            time.sleep(POLL_S)
        yield
    finally:
        server.kill()
        server.wait()
