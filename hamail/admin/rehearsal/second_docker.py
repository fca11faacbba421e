"""The rehearsal of a stack: a second Docker starts a container, and publishes the stack's ports to it.

The stack's own images are on the storage, so the container runs one of the machine's programs. That Docker has its own
network, processes, control groups and /run, and keeps its data in memory. So it cannot disturb a real start.
"""

import json
import os
import socket
import subprocess
import sys
import tarfile
from functools import partial
from pathlib import Path

import msgspec

from hamail.admin.rehearsal import memory, sandbox
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.rehearsals import Finding, Verdict
from hamail.entry_points import EntryPoint
from hamail.services.docker import blueprint, engine, mail_ports
from hamail.system import programs
from hamail.system.errors import HamailError, SetupError
from hamail.system.host import Host
from hamail.system.patience import stretched_s
from hamail.system.waiting import wait_until

FOLDER = Path("/run/hamail-second-docker")
CGROUPS = Path("/sys/fs/cgroup")
STEP_S = 120.0
ANSWER_S = 10.0
POLL_S = 0.2
IMAGE = "hamail-rehearsal"
INNER_PORT = 2525
GREETING = "ready"
SERVER = ("/usr/bin/systemd-socket-activate", f"--listen=0.0.0.0:{INNER_PORT}", "--accept", "--inetd")
# These replace the machine's settings. Each would lead to the storage, to the real Docker, or to the real systemd.
OWN_SETTINGS = {
    "data-root": str(FOLDER / "data"),
    "exec-root": str(FOLDER / "exec"),
    "pidfile": str(FOLDER / "pid"),
    "hosts": [f"unix://{engine.API_SOCKET}"],
    "cgroup-parent": "/containers",
    "exec-opts": ["native.cgroupdriver=cgroupfs"],
    "log-driver": "none",
    "log-opts": {},
}
# These name things that the private network or the private /run lacks.
LEFT_OUT = ("containerd", "bridge", "ip", "metrics-addr", "authorization-plugins")


def rehearse(stack: ResourceSpec) -> Finding:
    """Raises HamailError or OSError if there is no result."""
    ports = mail_ports.parse(stack.parameters["ports"])
    memory.require_room_for([])
    memory.limit_own_service()
    command = [*sandbox.COMMAND, "--net", "--cgroup", *EntryPoint.SECOND_DOCKER.child(*map(str, ports))]
    return msgspec.json.decode(programs.run(command, 4 * STEP_S).check().stdout, type=Finding)


def _become_private() -> None:
    if os.getpid() != 1:  # `sandbox.COMMAND` makes this process the first one of a new PID namespace.
        raise SetupError("the test has no namespaces of its own")
    sandbox.mount("tmpfs", Path("/run"), "tmpfs", options="mode=0755,size=64m")
    sandbox.mount("sysfs", Path("/sys"), "sysfs")
    sandbox.mount("cgroup2", CGROUPS, "cgroup2")
    (CGROUPS / "test").mkdir()  # A control group with processes cannot pass its controllers on.
    (CGROUPS / "test/cgroup.procs").write_text("0")
    programs.run(["ip", "link", "set", "lo", "up"], STEP_S).check()
    (FOLDER / "image").mkdir(parents=True)


def _start_docker() -> None:
    settings = {name: value for name, value in engine.read_settings(Host()).items() if name not in LEFT_OUT}
    (FOLDER / "daemon.json").write_text(json.dumps(settings | OWN_SETTINGS))
    with (FOLDER / "log").open("wb") as log:
        command = [engine.PROGRAM, "--config-file", str(FOLDER / "daemon.json")]
        docker = subprocess.Popen(command, stdout=log, stderr=log, env=programs.CLEAN_ENVIRONMENT)

    def has_started_or_ended() -> bool:
        is_up = Path(engine.API_SOCKET).exists() and not programs.run([blueprint.CLIENT, "version"], STEP_S).code
        return is_up or docker.poll() is not None

    if not wait_until(has_started_or_ended, STEP_S, POLL_S):
        raise programs.TimedOut("Docker has not started in time")
    if docker.poll() is not None:
        last_line = (FOLDER / "log").read_text(errors="replace").strip().rpartition("\n")[2]
        raise SetupError(f"Docker does not start: {last_line}")


def _docker(*words: str) -> None:
    done = programs.run([blueprint.CLIENT, *words], STEP_S)
    if done.code:
        raise SetupError(f"Docker cannot run a container: {done.stderr.strip().splitlines()[0]}")


def _run_container(ports: list[int]) -> None:
    """The image has only the links to /usr, which the container gets from the machine."""
    with tarfile.open(FOLDER / "image.tar", "w") as archive:
        for link in filter(Path.is_symlink, Path("/").glob("lib*")):
            archive.add(link)
    _docker("import", str(FOLDER / "image.tar"), IMAGE)
    published = (f"--publish={port}:{INNER_PORT}" for port in ports)
    _docker("run", "--detach", "--volume=/usr:/usr:ro", *published, IMAGE, *SERVER, "/usr/bin/echo", GREETING)


def _answers(port: int) -> bool:
    try:
        with socket.create_connection(("127.0.0.1", port), stretched_s(ANSWER_S)) as connection:
            return connection.recv(len(GREETING)) == GREETING.encode()
    except OSError:
        return False


def _require_answers(ports: list[int]) -> None:
    for port in ports:
        if not wait_until(partial(_answers, port), ANSWER_S, POLL_S):
            raise SetupError(f"Docker does not forward port {port} to its container")


def _test(ports: list[int]) -> Finding:
    steps: list[str] = []
    try:
        _start_docker()
        steps.append("started a second Docker")
        _run_container(ports)
        steps.append("ran a small container in place of the stack, whose images are on the storage")
        _require_answers(ports)
        steps.append(f"reached it on port {', '.join(map(str, ports))}")
    except SetupError as error:
        return Finding(verdict=Verdict.FAILED, why=error.reason, steps=tuple(steps), shuts_out_users=True)
    return Finding(verdict=Verdict.PASSED, steps=tuple(steps), has_served_mail=True)


def main() -> None:
    try:
        _become_private()
        finding = _test(list(map(int, sys.argv[1:])))
    except (HamailError, OSError) as error:
        finding = Finding(verdict=Verdict.UNTESTED, why=f"a second Docker cannot be tried: {error}")
    sys.stdout.buffer.write(msgspec.json.encode(finding))


if __name__ == "__main__":
    main()
