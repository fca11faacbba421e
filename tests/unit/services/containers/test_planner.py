"""What `init` and `join` plan for a server whose mail runs in containers."""

import json
import shutil
from typing import Any

import pytest

from hamail.admin.setup.stack_planner import StackPlanner, mail_ports_here
from hamail.services.docker import engine, places, rules
from hamail.services.mail.setup import MailPlan
from hamail.system.errors import SetupError
from tests.unit.services.containers.kit import DATA_ROOT, FLOATING, FLOATING_V6, MOUNT, PROJECT, DockerMachine

OF_RELEASE = {"cgroup-parent": engine.SLICE, "storage-driver": "overlay2"}  # What hamail 0.5.0 has written.
IMAGES = engine.USUAL_CONTAINERD_ROOT


def planner(machine: DockerMachine, *, is_first: bool = True, vip: str = f"{FLOATING}/24") -> StackPlanner:
    return StackPlanner(machine, MOUNT, (vip,), is_first=is_first)


def moves(plan: MailPlan) -> dict[str, str]:
    return {folder.path: folder.target for folder in plan.folders if folder.link}


def carry_out(machine: DockerMachine, plan: MailPlan) -> None:
    for change in plan.changes:
        machine.add_file(machine.name(change.path), change.new.encode("latin-1"))
    for path, target in moves(plan).items():
        machine.path(target).parent.mkdir(parents=True, exist_ok=True)
        machine.path(path).rename(machine.path(target))
        machine.add_link(path, target)
    machine.enabled_units -= set(plan.disable)


def test_docker_the_project_and_other_bound_folders_move(machine: DockerMachine):
    machine.add_container("smtp", ports=["25:25"], mounts=["queue:/queue", f"{PROJECT}/conf:/conf:ro"])
    machine.add_container("imap", ports=["993:993"], mounts=["/data/boxes:/mail", "/data/boxes/index:/index"])
    plan = planner(machine).plan()
    assert moves(plan) == {path: MOUNT + path for path in (DATA_ROOT, PROJECT, "/data/boxes")}
    assert all(folder.of_containers for folder in plan.folders)
    assert set(plan.disable) == set(engine.UNITS)
    assert len(plan.containers) == 2
    assert not plan.blockers and not plan.by_hand


def test_what_belongs_to_the_machine_neither_moves_nor_blocks(machine: DockerMachine):
    machine.add_file("/run/docker.sock")
    machine.add_file("/etc/localtime")
    machine.add_link("/var/run", "/run")
    mounts = ["/var/run/docker.sock:/api", "/etc/localtime:/etc/localtime", "/lib/modules:/lib/modules:ro"]
    machine.add_container("smtp", ports=["25:25"], mounts=[*mounts, "/etc/letsencrypt:/tls:ro", "/var/log/post:/log"])
    plan = planner(machine).plan()
    assert set(moves(plan)) == {DATA_ROOT, PROJECT}
    assert not plan.blockers


def test_a_data_folder_from_the_settings_moves_and_the_other_settings_stay(machine: DockerMachine):
    settings = {"data-root": "/data/engine", "log-driver": "journald"}
    machine.write_json(engine.SETTINGS, settings)
    machine.add_container("smtp", ports=["25:25"])
    plan = planner(machine).plan()
    assert set(moves(plan)) == {"/data/engine", PROJECT}
    (change,) = (change for change in plan.changes if change.path == machine.path(engine.SETTINGS))
    assert json.loads(change.new) == settings | OF_RELEASE | {"userland-proxy": False}


def test_a_project_in_a_folder_of_the_system_stays_with_a_remark(machine: DockerMachine):
    machine.add_container("smtp", ports=["25:25"], mounts=["/root/boxes:/mail"], project="/root")
    plan = planner(machine).plan()
    assert set(moves(plan)) == {DATA_ROOT, "/root/boxes"}
    assert any("/root" in remark for remark in plan.by_hand)
    assert not plan.blockers


@pytest.mark.parametrize(
    "options",
    [
        {"restart": "no"},
        {"restart": "on-failure"},
        {"driver": "zfs"},
        {"cgroup_parent": "own.slice"},
        {"labels": {"com.docker.swarm.task.id": "1"}},
        {"ports": ["192.0.2.11:993:993"]},
        {"ports": ["[2001:db8::11]:993:993"]},
        {"mounts": ["/etc/boxes:/mail"]},
    ],
    ids=str,
)
def test_a_container_that_could_not_move_is_a_blocker(machine: DockerMachine, options: dict[str, Any]):
    machine.add_container("smtp", ports=["25:25"])
    machine.add_container("culprit", **options)
    (blocker,) = planner(machine).plan().blockers
    assert options.get("driver", "culprit") in blocker


def test_a_folder_that_a_container_only_reads_stays_on_the_machine(machine: DockerMachine):
    machine.add_folder("/var/lib/mysql")
    machine.add_container("smtp", ports=["25:25"], mounts=["/var/lib/mysql:/watched:ro"])
    assert "/var/lib/mysql" not in [folder.path for folder in planner(machine).plan().folders]


@pytest.mark.parametrize(
    "options",
    [
        {"restart": "unless-stopped"},
        {"restart": "no", "is_running": False},
        {"cgroup_parent": engine.SLICE},
        {"ports": [f"{FLOATING}:993:993", "127.0.0.1:3306:3306", "0.0.0.0:80:80", "[::]:80:80"]},
    ],
    ids=str,
)
def test_a_container_that_can_move_is_no_blocker(machine: DockerMachine, options: dict[str, Any]):
    machine.add_container("smtp", ports=["25:25"])
    machine.add_container("other", **options)
    assert not planner(machine).plan().blockers


@pytest.mark.parametrize(("kind", "is_blocked"), [("nfs", True), ("none", True), ("tmpfs", False)])
def test_a_volume_with_its_data_elsewhere_is_a_blocker(machine: DockerMachine, kind: str, is_blocked: bool):
    machine.add_container("smtp", ports=["25:25"], mounts=["boxes:/mail"])
    machine.write_json(f"{DATA_ROOT}/volumes/boxes/opts.json", {"MountType": kind, "MountDevice": "/export/boxes"})
    assert bool(planner(machine).plan().blockers) == is_blocked


def test_a_volume_of_another_driver_is_a_blocker(machine: DockerMachine):
    machine.add_container("smtp", ports=["25:25"], mounts=["boxes:/mail"])
    shutil.rmtree(machine.path(f"{DATA_ROOT}/volumes/boxes"))
    (blocker,) = planner(machine).plan().blockers
    assert "boxes" in blocker


def test_a_stack_without_ipv6_gets_a_remark_and_no_floating_ipv6_address(machine: DockerMachine):
    machine.add_container("smtp", ports=["25:25"], has_ipv6=False)
    plan = planner(machine).plan()
    assert plan.by_hand and not plan.blockers
    assert planner(machine, vip=f"{FLOATING_V6}/64").plan().blockers


@pytest.mark.parametrize("is_first", [True, False])
def test_each_server_needs_the_programs_and_suitable_settings(machine: DockerMachine, is_first: bool):
    machine.missing_programs = {"nft"}
    machine.docker_command += " --data-root /data/engine"
    machine.write_json(engine.SETTINGS, {"live-restore": True})
    blockers = planner(machine, is_first=is_first).plan().blockers
    for cause in ("nftables", "data-root", "live-restore"):
        assert any(cause in blocker for blocker in blockers)


def test_a_joining_server_gets_the_settings_and_moves_nothing(machine: DockerMachine):
    plan = planner(machine, is_first=False).plan()
    assert machine.path(engine.SETTINGS) in {change.path for change in plan.changes}
    assert set(plan.disable) == set(engine.UNITS)
    assert not plan.folders and not plan.blockers


def test_a_joining_server_may_have_no_containers(machine: DockerMachine):
    machine.add_container("leftover", is_running=False, restart="no")
    (blocker,) = planner(machine, is_first=False).plan().blockers
    assert "leftover" in blocker


def test_nothing_is_left_to_do_after_the_plan_has_been_carried_out(machine: DockerMachine):
    machine.add_container("smtp", ports=["25:25"], mounts=["queue:/queue", f"{PROJECT}/boxes:/mail"])
    first_plan = planner(machine).plan()
    assert planner(machine).verify()
    carry_out(machine, first_plan)
    second_plan = planner(machine).plan()
    assert second_plan.is_empty and not second_plan.blockers and not second_plan.by_hand
    assert second_plan.linked == moves(first_plan)
    assert planner(machine).verify() == []


def test_damaged_settings_are_an_error_that_names_the_file(machine: DockerMachine):
    machine.add_file(engine.SETTINGS, b"{")
    with pytest.raises(SetupError, match=engine.SETTINGS):
        planner(machine).plan()


@pytest.mark.parametrize(
    ("ports", "expected"),
    [
        (["993:993", "25:2525", "80:80"], [25, 993]),
        (["993:993"], []),
        (["2525:25"], []),
        (["25:25/udp"], []),
        (["127.0.0.1:25:25"], []),
    ],
)
def test_a_stack_is_recognised_by_a_public_port_25(machine: DockerMachine, ports: list[str], expected: list[int]):
    machine.add_container("smtp", ports=ports)
    assert mail_ports_here(machine) == expected


def test_the_files_of_a_removed_docker_are_no_stack(machine: DockerMachine):
    machine.add_container("smtp", ports=["25:25"])
    machine.missing_programs = {engine.PROGRAM}
    assert mail_ports_here(machine) == []


@pytest.mark.parametrize("is_running", [True, False])
def test_beside_postfix_only_a_running_container_is_a_stack(machine: DockerMachine, is_running: bool):
    machine.missing_programs = set()
    machine.add_container("trial", ports=["25:25"], is_running=is_running, is_stopped_by_hand=not is_running)
    assert bool(mail_ports_here(machine)) == is_running


def test_beside_postfix_a_stopped_docker_is_ignored(machine: DockerMachine):
    machine.missing_programs = set()
    machine.is_docker_active = False
    machine.add_container("trial", ports=["25:25"])
    machine.add_file(engine.SETTINGS, b"{")
    assert mail_ports_here(machine) == []


def test_a_writable_file_that_would_stay_is_a_blocker(machine: DockerMachine):
    machine.add_file("/root/users.db")
    machine.add_container("smtp", ports=["25:25"], mounts=["/root/users.db:/db/users.db"])
    (blocker,) = planner(machine).plan().blockers
    assert "/root/users.db" in blocker


def test_a_project_that_is_added_later_is_left_behind(machine: DockerMachine):
    machine.add_container("smtp", ports=["25:25"])
    carry_out(machine, planner(machine).plan())
    machine.add_container("web", project="/opt/web", mounts=["/opt/web/conf:/conf:ro"])
    machine.add_container("wiki", project=f"{MOUNT}/wiki")
    assert places.projects_left_behind(machine, engine.read_containers(machine), [MOUNT]) == ["/opt/web"]


def planned_settings(machine: DockerMachine, plan: MailPlan) -> dict[str, Any]:
    return next(json.loads(change.new) for change in plan.changes if change.path == machine.path(engine.SETTINGS))


@pytest.mark.parametrize("root", [IMAGES, "/data/images"])
def test_containerds_store_moves_although_no_setting_names_it(machine: DockerMachine, root: str):
    machine.add_folder(root)
    machine.add_folder("/etc/systemd/system")
    if root != IMAGES:
        machine.add_file(engine.CONTAINERD_SETTINGS, f'version = 2\nroot = "{root}"\n'.encode())
    machine.enabled_units.add(engine.CONTAINERD)
    machine.add_container("smtp", ports=["25:25"], driver="overlayfs")
    plan = planner(machine).plan()
    assert set(moves(plan)) == {DATA_ROOT, root, PROJECT}
    assert engine.CONTAINERD in plan.disable and not plan.blockers
    carry_out(machine, plan)
    settings = engine.read_settings(machine)
    assert (settings["storage-driver"], settings["features"]) == ("overlayfs", {"containerd-snapshotter": True})
    assert not list(rules.problems_of_node(settings, engine.driver_of_pair(machine)))
    for change in ({"storage-driver": "overlay2"}, {"features": {"containerd-snapshotter": False}}, {"features": {}}):
        assert list(rules.problems_of_node(settings | change, engine.driver_of_pair(machine)))


@pytest.mark.parametrize(("links", "driver"), [([DATA_ROOT], "overlay2"), ([DATA_ROOT, IMAGES], "overlayfs")])
def test_a_joining_server_gets_the_store_of_the_first(machine: DockerMachine, links: list[str], driver: str):
    plan = StackPlanner(machine, MOUNT, (), is_first=False, links=links).plan()
    assert planned_settings(machine, plan)["storage-driver"] == driver


def test_a_joining_server_keeps_the_settings_of_an_older_pair(machine: DockerMachine):
    machine.write_json(engine.SETTINGS, OF_RELEASE)
    changes = planner(machine, is_first=False).plan().changes
    assert machine.path(engine.SETTINGS) not in [change.path for change in changes]


@pytest.mark.parametrize(
    ("settings", "options", "size"),
    [({}, "", "20m"), ({"log-opts": {"max-size": "1g"}}, "", "1g"), ({}, 'DOCKER_OPTS="--log-driver=syslog"', None)],
)
def test_logs_get_a_limit_unless_the_administrator_has_chosen(machine: DockerMachine, settings, options, size):
    machine.write_json(engine.SETTINGS, settings)
    machine.add_file("/etc/default/docker", options.encode())
    assert planned_settings(machine, planner(machine).plan()).get("log-opts", {}).get("max-size") == size


def test_an_option_for_the_proxy_is_a_blocker_because_docker_would_not_start(machine: DockerMachine):
    machine.docker_command += " --userland-proxy-path=/bin/proxy"
    assert not planner(machine).plan().blockers
    machine.docker_command += " --userland-proxy=true"
    assert planner(machine).plan().blockers


def test_a_container_that_has_had_a_signal_is_a_blocker(machine: DockerMachine):
    machine.add_container("smtp", ports=["25:25"], restart="unless-stopped", is_stopped_by_hand=True)
    assert len(planner(machine).plan().blockers) == 1


def test_certbots_folder_is_given_to_sync_if_a_container_reads_it(machine: DockerMachine):
    machine.add_file("/etc/hamail/sync.conf", b"add /etc/own\n")
    machine.add_container("smtp", ports=["25:25"], mounts=["/etc/letsencrypt/live:/tls:ro"])
    carry_out(machine, planner(machine).plan())
    assert set(machine.path("/etc/hamail/sync.conf").read_text().splitlines()) == {
        "add /etc/own",
        "add /etc/letsencrypt",
    }
    assert not planner(machine).verify()
