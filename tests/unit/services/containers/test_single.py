"""A single server whose mail runs in containers: finding them, keeping them stopped, and judging Docker's proxy."""

import os
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from hamail.admin.setup.single import stack
from hamail.services.containers import proxy_relay
from hamail.services.docker import api, engine, running, standstill
from hamail.system.errors import SetupError
from tests.unit.services.containers.kit import DockerMachine

ID = "a" * 64
IN_PROJECT = {"com.docker.compose.project": "post"}


@pytest.mark.parametrize(
    ("folder", "is_found"),
    [
        (f"system.slice/docker-{ID}.scope", True),
        (f"mailstack.slice/docker-{ID}.scope", True),
        (f"docker/{ID}", True),
        (f"own/parent/{ID}", True),
        (f"user.slice/user@1000.service/docker-{ID}.scope", False),
    ],
)
def test_containers_are_found_with_either_driver(tmp_path: Path, monkeypatch, folder: str, is_found: bool) -> None:
    (tmp_path / folder).mkdir(parents=True)
    (tmp_path / folder / "cgroup.procs").write_text(f"{os.getpid()}\n")
    monkeypatch.setattr(running, "CGROUP_ROOTS", (tmp_path / "missing", tmp_path))
    found = {identity: process.pid for identity, process in running.process_of_each_container().items()}
    assert found == ({ID: os.getpid()} if is_found else {})


class Killed(Exception):
    pass


class Docker:
    """Has a running container of each restart policy, and one that was stopped by hand."""

    def __init__(self, machine: DockerMachine) -> None:
        self._machine = machine
        self.policies = {"smtp": "always", "imap": "unless-stopped", "job": "no", "idle": "always"}
        self.running = {"smtp", "imap", "job"}
        self.requests_left = 100

    def containers(self) -> list[engine.Container]:
        for name, policy in self.policies.items():
            runs = name in self.running
            self._machine.add_container(name, restart=policy, is_running=runs, is_stopped_by_hand=not runs)
        return [container._replace(id=container.name) for container in engine.read_containers(self._machine)]

    def ask(self, _method: str, path: str, body: dict | None = None) -> None:
        self.requests_left -= 1
        if self.requests_left < 0:
            raise Killed
        _, _, name, action = path.partition("?")[0].split("/")
        if name not in self.policies:
            raise api.NotFound(name)
        if body:
            self.policies[name] = body["RestartPolicy"]["Name"]
        else:
            (self.running.add if action == "start" else self.running.discard)(name)


@pytest.fixture
def docker(machine: DockerMachine, tmp_path: Path, monkeypatch) -> Docker:
    docker = Docker(machine)
    monkeypatch.setattr(api, "ask", docker.ask)
    monkeypatch.setattr(running, "process_of_each_container", lambda: dict.fromkeys(docker.running))
    monkeypatch.setattr(standstill, "RECORD", tmp_path / "record")
    return docker


@pytest.mark.parametrize("requests", range(10))
def test_an_interrupted_standstill_ends_with_the_same_containers(docker: Docker, requests: int) -> None:
    before = dict(docker.policies), set(docker.running)
    docker.requests_left = requests
    with suppress(Killed):
        standstill.begin(docker.containers(), 10)
    docker.requests_left = 100
    standstill.begin(docker.containers(), 10)
    assert (set(docker.policies.values()), docker.running) == ({"no"}, set())
    standstill.end(start=True)
    assert (docker.policies, docker.running) == before
    assert not standstill.recorded()


def test_a_container_that_was_removed_meanwhile_is_skipped(docker: Docker) -> None:
    standstill.begin(docker.containers(), 10)
    del docker.policies["imap"]
    standstill.end(start=True)
    assert docker.running == {"smtp", "job"}


@pytest.mark.parametrize(
    ("mynetworks", "is_trusted"),
    [("", False), ("127.0.0.0/8 [::1]/128 172.19.0.0/16", False), ("172.16.0.0/12", True), ("cidr:/etc/trusted", True)],
)
def test_a_recipient_is_offered_only_if_the_bridge_may_be_trusted(mynetworks: str, is_trusted: bool) -> None:
    assert proxy_relay.may_trust(mynetworks, [IPv4Address("172.18.0.1")]) == is_trusted


@pytest.mark.parametrize("flaw", [{"restart": "no"}, {"mounts": ["/srv:/var/mail"]}])
def test_init_refuses_a_flaw_only_in_the_mail_server(machine: DockerMachine, flaw: dict) -> None:
    machine.add_container("smtp", ports=["25:25"], mounts=["/etc/letsencrypt:/certificates"], labels=IN_PROJECT)
    machine.add_container("web", project="/opt/web", **flaw)
    assert [container.name for container in stack.require_protectable(machine, [])] == ["smtp"]
    machine.add_container("imap", labels=IN_PROJECT, **flaw)
    with pytest.raises(SetupError):
        stack.require_protectable(machine, [])


def test_init_refuses_a_docker_that_would_not_start_at_boot(machine: DockerMachine) -> None:
    machine.add_container("smtp", ports=["25:25"])
    machine.enabled_units = {engine.SOCKET}
    with pytest.raises(SetupError):
        stack.require_protectable(machine, [])
