"""How Docker's settings and its files about containers are read, and which settings and places are allowed."""

import codecs
import json
from typing import Any

import pytest

from hamail.services.docker import engine, places, rules
from hamail.services.docker.settings import switch_proxy_off
from hamail.services.shared_settings.shared_files import comparable
from tests.unit.services.containers.kit import DATA_ROOT, PROJECT, DockerMachine


@pytest.mark.parametrize("content", [None, b"", b" \n", b"{}", b'{"data-root": ""}'])
def test_without_a_setting_the_data_is_in_the_usual_folder(machine: DockerMachine, content: bytes | None):
    if content is not None:
        machine.add_file(engine.SETTINGS, content)
    assert engine.data_root(machine) == DATA_ROOT


def test_settings_may_begin_with_a_byte_order_mark(machine: DockerMachine):
    machine.add_file(engine.SETTINGS, codecs.BOM_UTF8 + b'{"data-root": "/data/engine/"}')
    assert engine.data_root(machine) == "/data/engine"


@pytest.mark.parametrize("content", [b"{", b"[]", b'{"debug": true,}', b"\0\0\0\0", b'{"\xff": 1}'])
def test_damaged_settings_are_never_taken_for_empty_ones(machine: DockerMachine, content: bytes):
    machine.add_file(engine.SETTINGS, content)
    with pytest.raises(OSError, match=engine.SETTINGS):
        engine.read_settings(machine)


def test_a_container_is_read_with_its_ports_and_mounts(machine: DockerMachine):
    ports = ["25:2525", "[::1]:143:143", "443:443/udp", ":80"]
    machine.add_container("smtp", ports=ports, mounts=["queue:/queue", "/data/a:/a", "/data/b:/b:ro"])
    (container,) = engine.read_containers(machine)
    assert (container.name, container.project_folder, container.volumes) == ("smtp", PROJECT, ("queue",))
    assert {(port.address, port.number) for port in container.ports} == {("", 25), ("::1", 143)}
    assert {bind.source: bind.is_writable for bind in container.binds} == {"/data/a": True, "/data/b": False}


def test_a_container_may_have_null_for_what_it_lacks(machine: DockerMachine):
    folder = machine.add_container("plain")
    config = {"Name": "/plain", "Config": {"Labels": None}, "MountPoints": None, "NetworkSettings": {"Networks": None}}
    machine.write_json(f"{folder}/config.v2.json", config)
    machine.write_json(f"{folder}/hostconfig.json", {"PortBindings": None, "RestartPolicy": {"Name": ""}})
    (container,) = engine.read_containers(machine)
    assert not (container.ports or container.binds or container.is_in_use)


def test_a_container_that_is_just_being_created_is_left_out(machine: DockerMachine):
    machine.add_container("old")
    machine.path(f"{machine.add_container('new')}/hostconfig.json").unlink()
    assert [container.name for container in engine.read_containers(machine)] == ["old"]


def test_a_spare_has_no_containers(machine: DockerMachine):
    machine.path(DATA_ROOT).rmdir()
    machine.add_link(DATA_ROOT, f"/srv/mail{DATA_ROOT}")
    assert engine.read_containers(machine) == []


@pytest.mark.parametrize(
    ("restart", "is_stopped_by_hand", "starts"),
    [("always", True, True), ("unless-stopped", False, True), ("unless-stopped", True, False), ("no", False, False)],
)
def test_which_containers_start_with_docker(
    machine: DockerMachine, restart: str, is_stopped_by_hand: bool, starts: bool
):
    machine.add_container("smtp", restart=restart, is_running=False, is_stopped_by_hand=is_stopped_by_hand)
    (container,) = engine.read_containers(machine)
    assert container.starts_with_docker == starts


@pytest.mark.parametrize(
    "settings",
    [
        {"live-restore": True},
        {"iptables": False},
        {"userns-remap": "default"},
        {"exec-opts": ["native.cgroupdriver=cgroupfs"]},
        {"cgroup-parent": "own.slice"},
        {"storage-driver": "zfs"},
        {"storage-driver": "overlayfs"},
        {"features": {"containerd-snapshotter": True}},
        {"features": {"containerd-migration": True}},
        {"firewall-backend": "nftables"},
    ],
    ids=str,
)
def test_a_setting_that_rules_out_a_move_is_a_problem(settings: dict[str, Any]):
    assert len(list(rules.problems_of_settings(settings, "overlay2"))) == 1


def test_ordinary_settings_are_no_problem():
    settings = {"live-restore": False, "ipv6": True, "ip6tables": True, "exec-opts": ["native.cgroupdriver=systemd"]}
    assert not list(rules.problems_of_settings(settings, "overlay2"))


@pytest.mark.parametrize("path", ["/post", "/opt/post", "/root/post", "/home/ann/post", "/var/vmail"])
def test_a_folder_of_the_stack_can_move(path: str):
    assert places.can_move(path)


@pytest.mark.parametrize(
    "path", ["/", "/opt", "/home/ann", "/var/lib", "/etc/ssl", "/usr/share", "/lib64", "/run/a", "/var/lib/hamail"]
)
def test_a_folder_of_the_system_cannot_move(path: str):
    assert not places.can_move(path)


def test_only_the_topmost_folders_are_kept():
    assert places.topmost(["/opt/a/b", "/opt/a-b", "/opt/a", "/opt/ab"]) == ["/opt/a", "/opt/a-b", "/opt/ab"]


def test_a_bound_link_moves_the_folder_behind_it(machine: DockerMachine):
    machine.add_folder("/data/boxes")
    machine.add_link(f"{PROJECT}/boxes", "/data/boxes")
    machine.add_container("imap", mounts=[f"{PROJECT}/boxes:/mail"])
    assert places.folders_to_move(machine, engine.read_containers(machine)) == ["/data/boxes", PROJECT]


def test_each_server_needs_the_bound_files_that_do_not_move(machine: DockerMachine):
    machine.add_file("/data/key.pem")
    machine.add_container("smtp", mounts=["/data/key.pem:/key", "/etc/ssl:/ssl:ro", f"{PROJECT}/a:/a", "/run/b:/b"])
    containers = engine.read_containers(machine)
    moving = places.folders_to_move(machine, containers)
    assert places.bound_from_machine(machine, containers, moving) == ["/data/key.pem", "/etc/ssl"]


@pytest.mark.parametrize("indent", [None, 2])
def test_a_node_of_an_older_pair_switches_the_proxy_off_without_differing(machine: DockerMachine, indent: int | None):
    settings = {"log-opts": {"max-size": "1g"}, "cgroup-parent": engine.SLICE}
    old = json.dumps(settings, indent=indent).encode()
    machine.add_file(engine.SETTINGS, old)
    switch_proxy_off(machine)
    file = machine.path(engine.SETTINGS)
    assert engine.read_settings(machine) == settings | {"userland-proxy": False}
    assert comparable(file, file.read_bytes()) == comparable(file, old)


def test_a_proxy_that_was_switched_on_is_switched_off(machine: DockerMachine):
    machine.write_json(engine.SETTINGS, {"userland-proxy": True, "userland-proxy-path": "/bin/proxy"})
    switch_proxy_off(machine)
    assert engine.read_settings(machine) == {"userland-proxy": False, "userland-proxy-path": "/bin/proxy"}


def test_only_bridges_that_docker_has_created_are_its_own(machine: DockerMachine):
    networks = b'\0{"BridgeIfaceCreator":1,"BridgeName":"br-post"}\0{"BridgeIfaceCreator":2,"BridgeName":"br0"}'
    machine.add_file(f"{DATA_ROOT}/network/files/local-kv.db", networks)
    interfaces = ["eth0", "br0", "br-post", "docker0", "br-0123456789ab"]
    assert engine.bridges_among(machine, interfaces) == set(interfaces[2:])


def test_a_replaced_link_is_told_from_a_new_project(machine: DockerMachine):
    assert not places.remedy_for_replaced_link(machine, PROJECT, ["/srv/mail"])
    machine.add_folder(f"/srv/mail{PROJECT}")
    assert f"ln -s /srv/mail{PROJECT} {PROJECT}" in places.remedy_for_replaced_link(machine, PROJECT, ["/srv/mail"])
