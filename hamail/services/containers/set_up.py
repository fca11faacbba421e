"""Checks that Docker and its containers are still set up so that they can move."""

from collections.abc import Iterator

from hamail.ocf import systemd_units
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import require_program
from hamail.ocf.trouble import Trouble
from hamail.services.containers import network
from hamail.services.docker import engine, places, rules
from hamail.services.docker.engine import Container
from hamail.services.shared_settings import digests
from hamail.system import mounts
from hamail.system.host import Host, is_below
from hamail.system.text.shell import shell_words


def require(call: Call) -> None:
    """Raise Failure unless Docker could run the stack on this node, and hamail could prove its stop."""
    for program in (engine.PROGRAM, *network.PROGRAMS):
        require_program(program)
    host = Host()
    try:
        settings = engine.read_settings(host)
        folders = engine.data_folders(host, engine.driver_of_pair(host))
    except OSError as error:
        raise Failure(Code.INSTALLED, f"{error.filename} cannot be read: {error.strerror}") from None
    if settings.get("cgroup-parent") != engine.SLICE:
        raise Failure(Code.INSTALLED, f'{engine.SETTINGS} needs "cgroup-parent": "{engine.SLICE}"')
    mount_points = call.meta("hamail_mounts").splitlines()
    for folder in folders:
        if mount_points and not any(is_below(host.real_path(folder), host.real_path(top)) for top in mount_points):
            raise Failure(Code.INSTALLED, f"Docker's data folder {folder} does not lead to the storage")


def validate(call: Call) -> None:
    digests.record_for_stack(call)
    require(call)
    driver = engine.driver_of_pair(Host())
    for problem in rules.problems_of_node(engine.read_settings(Host()), driver):
        raise Failure(Code.INSTALLED, problem)
    for unit in engine.units_with(driver):
        state = systemd_units.query_state(unit)
        if state.load != "loaded":
            raise Failure(Code.INSTALLED, f"systemd has no unit {unit} on this node ({state.load})")
        if systemd_units.boot_state(unit) == "enabled":
            call.warn(f"{unit} is enabled, so it would also start at boot. Run: systemctl disable {shell_words(unit)}")
    if systemd_units.query_state(engine.CONTAINERD).load == "masked":
        raise Failure(Code.INSTALLED, "containerd.service is masked")


def storage_mounts(call: Call) -> list[mounts.Mount]:
    return list(filter(None, map(mounts.mounted_at, call.meta("hamail_mounts").splitlines())))


def troubles(call: Call, containers: list[Container]) -> Iterator[Trouble]:
    """Yield what has been changed since `init` in a way that would spoil the next move."""
    floating = call.meta("hamail_addresses").split()
    problems = list(rules.problems_of_node(engine.read_settings(Host()), engine.driver_of_pair(Host())))
    for container in (container for container in containers if container.is_in_use):
        problems += rules.problems_of_container(container, floating)
        problems.append(rules.problem_of_ipv6(container, floating))
        if container.ports or (container.project and not container.is_one_off):  # Others are short jobs.
            problems.append(rules.problem_of_restart_policy(container))
    lasting = [container for container in containers if container.starts_with_docker]
    mount_points = call.meta("hamail_mounts").splitlines()
    for project in places.projects_left_behind(Host(), lasting, mount_points):
        remedy = places.remedy_for_replaced_link(Host(), project, mount_points)
        problems.append(remedy or f"the project in {project} would not move. Start it from the storage")
    data = mounts.mount_of(engine.data_root(Host()))
    if data is None or data.device not in {mount.device for mount in storage_mounts(call)}:
        yield Trouble("mail-outside", f"Docker's data in {engine.data_root(Host())} is not on the storage")
    elif engine.MOUNT_OPTION not in data.super_options:
        problems.append(f"a power cut could damage a new image. Add {engine.MOUNT_OPTION} to the storage's options")
    for problem in filter(None, problems):
        yield Trouble("stack-set-up", problem)
