"""Plans what `init` and `join` change on a server whose mail runs in containers.

Docker's data, the Compose projects and the bound folders move to the storage, and links take their place. On a spare
those links lead nowhere, so no container can run there. Functions raise SetupError.
"""

import json
from collections.abc import Collection, Iterator
from ipaddress import ip_interface
from pathlib import Path

from hamail.services.base.config_proposal import read_latin1
from hamail.services.base.file_transaction import write_config
from hamail.services.base.setup_host import Machine
from hamail.services.containers import greetings, network
from hamail.services.docker import engine, mail_ports, places, rules, settings, stray_mail
from hamail.services.docker.engine import Container
from hamail.services.mail.setup import FileChange, FolderMove, MailPlan
from hamail.services.postfix import commands as postfix_commands
from hamail.services.shared_settings import shared_files
from hamail.system.errors import SetupError
from hamail.system.host import is_below
from hamail.system.mail_client import NoAnswer
from hamail.system.processes import all_pids, find, name_of

UNITS_FOLDER = "/etc/systemd/system"
DOCKER_DROP_IN = """\
# Written by hamailctl. Docker's data is on the mail storage.
[Unit]
# Without the storage, a start is skipped, so that an upgrade of Docker's package succeeds on a spare.
ConditionPathIsDirectory={data_root}
# At a shutdown, hamail moves the mail before systemd stops anything.
Before=hamail-leave.service
# Without hamail, the storage is mounted at boot.
After=remote-fs.target
IgnoreOnIsolate=yes

[Service]
# hamail restarts Docker. systemd must not do so after hamail has killed it.
Restart=no
"""
CONTAINERD_DROP_IN = """\
# Written by hamailctl. containerd has Docker's images on the mail storage, so it runs only while Docker does.
[Unit]
ConditionPathIsDirectory={root}
StopWhenUnneeded=yes
Before=hamail-leave.service
After=remote-fs.target
IgnoreOnIsolate=yes
"""
SCOPE_DROP_IN = """\
# Written by hamailctl. At a shutdown, hamail moves the mail before systemd stops the containers.
[Unit]
Before=hamail-leave.service
"""
AFTER_STORAGE_DROP_IN = """\
# Written by hamailctl. Docker's data is on a disk that is mounted late in the boot.
[Unit]
After=remote-fs.target
"""
CERTBOT_FOLDER = "/etc/letsencrypt"
PACKAGES_OF_PROGRAMS = {"ip": "iproute2", "nft": "nftables"}


def _read_containers(machine: Machine) -> list[Container]:
    try:
        return engine.read_containers(machine)
    except OSError as error:
        raise SetupError(f"{error.filename} cannot be read: {error.strerror}") from None


def mail_ports_here(machine: Machine) -> list[int]:
    """Return the mail ports of this machine's stack, or [] unless a container receives the machine's mail."""
    if not machine.has_program(engine.PROGRAM):
        return []
    has_postfix = machine.has_program(postfix_commands.POSTCONF)
    if has_postfix and not machine.is_unit_active(engine.SERVICE):
        return []
    containers = _read_containers(machine)
    if has_postfix:  # A stopped container is probably left from a trial, and Postfix has the port.
        containers = [container for container in containers if container.is_running and not container.is_restarting]
    ports = mail_ports.offered_by(containers)
    return ports if mail_ports.SMTP in ports else []


def require_no_unrecognised_stack(machine: Machine) -> None:
    """Refuse if a machine without Postfix has containers, although none of them publishes port 25."""
    if any(name_of(pid) == "rootlesskit" for pid in all_pids()):
        raise SetupError("hamail cannot move the containers of a rootless Docker", "Use the system's Docker")
    containers = _read_containers(machine) if machine.has_program(engine.PROGRAM) else []
    if any(container.is_in_use for container in containers):
        raise SetupError(
            f"this server has no Postfix, and no container publishes port {mail_ports.SMTP} to other machines",
            'Publish it at all addresses, as in ports: ["25:25"]. network_mode: host is not supported',
        )


def require_greetings(machine: Machine, ports: list[int]) -> None:
    """Refuse if a published mail port is silent, because each start would wait for it."""
    if not machine.is_unit_active(engine.SERVICE):
        return
    errors = []
    for port in ports:
        try:
            greetings.check(port, machine.addresses(), greetings.WAIT_S)
        except NoAnswer as error:
            errors.append(error.reason)
    if errors:
        hint = "Remove the unused ports from the Compose file. Ports that expect a PROXY header are not supported"
        raise SetupError("not all published mail ports greet; nothing was changed", hint, tuple(errors))


def storage_driver(machine: Machine) -> str:
    """Return the driver of the stack's images. Docker 29 chooses one by what it finds, so its containers tell best."""
    drivers = [container.storage_driver for container in _read_containers(machine) if container.is_in_use]
    drivers.append(engine.read_settings(machine).get("storage-driver", ""))
    return next((driver for driver in drivers if driver in engine.STORAGE_DRIVERS), engine.driver_of_pair(machine))


def restore_docker_unit(machine: Machine, *, needs_storage: bool) -> None:
    """Finish a rollback, which has removed hamail's drop-in. Docker's data may have stayed on the storage."""
    if needs_storage:
        for unit in engine.units_with(storage_driver(machine))[1:]:  # The socket needs no storage.
            write_config(machine.path(f"{UNITS_FOLDER}/{unit}.d/after-storage.conf"), AFTER_STORAGE_DROP_IN)
    machine.systemd.reload_unit_files(check=False)


def _with_forwarded_ipv6(machine: Machine, containers: list[Container]) -> list[Container]:
    """Ignore the containers' IPv6 addresses unless Docker forwards port 25 to them. Before version 27, it may not."""
    if not any(container.is_running and container.has_ipv6 for container in containers):
        return containers
    nat_rules = machine.run(["ip6tables", "--table", "nat", "--list-rules", "DOCKER"]).stdout
    if f"--dport {mail_ports.SMTP} " in nat_rules:
        return containers
    return [container._replace(has_ipv6=False) for container in containers]


class StackPlanner:
    """Plans the changes for a stack. `vips` are the floating addresses with their prefix lengths.

    A joining server has no containers. It gets its `links` from the first server's list, and they show the image store.
    """

    def __init__(
        self, machine: Machine, mount: str, vips: tuple[str, ...], *, is_first: bool, links: Collection[str] = ()
    ) -> None:
        self._machine = machine
        self._mount = mount.rstrip("/")
        self._floating = [str(ip_interface(vip).ip) for vip in vips]
        self._is_first = is_first
        self._driver = engine.CONTAINERD_DRIVER if engine.containerd_root(machine) in links else storage_driver(machine)

    def plan(self) -> MailPlan:
        machine = self._machine
        containers = _with_forwarded_ipv6(machine, _read_containers(machine))
        changes = tuple(self._file_changes())
        enabled_units = tuple(filter(machine.is_unit_enabled, engine.units_with(self._driver)))
        reasons = [f"{machine.name(change.path)}: {self._purpose_of(change.path)}" for change in changes]
        if enabled_units:
            reasons.append(f"{', '.join(enabled_units)}: started by hamail, no longer at boot")
        folders = self._folders(containers) if self._is_first else []
        return MailPlan(
            changes=changes,
            disable=enabled_units,
            reasons=tuple(reasons),
            by_hand=tuple(self._remarks(containers, folders)),
            folders=tuple(map(self._move_of, folders)),
            blockers=tuple(dict.fromkeys(self._blockers(containers, folders))),
            linked=self._existing_links(containers),
            containers=tuple(map(_describe, containers)),
        )

    def verify(self, decided: Collection[str] = (), running: Collection[str] | None = None) -> list[str]:
        """Return a message for each change that is not in effect. The arguments are those of `MailPlanner.verify`."""
        problems = [f"not in effect: {self._machine.name(change.path)}" for change in self._file_changes()]
        outside = (folder for folder in self._data_folders() if not self._is_on_storage(folder))
        return [*problems, *(f"{folder} is not on the storage" for folder in outside)]

    def _data_folders(self) -> list[str]:
        return [self._machine.real_path(folder) for folder in engine.data_folders(self._machine, self._driver)]

    def _options(self) -> str:
        return settings.options_of(self._machine, self._machine.systemd.values(engine.SERVICE, "ExecStart"))

    def _is_on_storage(self, real_path: str) -> bool:
        return is_below(real_path, self._mount)

    def _purpose_of(self, file: Path) -> str:
        if file == self._machine.path(engine.SETTINGS):
            return "one control group proves the containers' stop, no proxy can hide a sender, and new logs are limited"
        if file == self._machine.path(str(shared_files.RULES)):
            return "a certificate that certbot renews on either server reaches the other"
        return "hamail starts Docker, and moves it before a shutdown"

    def _file_changes(self) -> Iterator[FileChange]:
        machine = self._machine
        present = engine.read_settings(machine)
        texts = {
            f"{UNITS_FOLDER}/{engine.SERVICE}.d/hamail.conf": DOCKER_DROP_IN.format(
                data_root=engine.data_root(machine)
            ),
            f"{UNITS_FOLDER}/docker-.scope.d/hamail.conf": SCOPE_DROP_IN,
        }
        if self._driver == engine.CONTAINERD_DRIVER:
            texts[engine.CONTAINERD_DROP_IN] = CONTAINERD_DROP_IN.format(root=engine.containerd_root(machine))
        wanted = settings.with_needed(present, self._driver)
        # A joining server may have got the file from an older pair, and must not differ from that.
        is_of_pair = not self._is_first and present | {settings.PROXY: False} == wanted
        if "cgroup-parent" not in present:
            wanted = settings.with_log_limit(wanted, self._options())
        if wanted != present and not is_of_pair:
            texts[engine.SETTINGS] = json.dumps(wanted, indent=2) + "\n"
        texts |= self._rule_for_certificates()
        for name, text in texts.items():
            path = machine.path(name)
            old_text = read_latin1(path) if path.exists() else ""
            if old_text != text:
                yield FileChange(path=path, old=old_text, new=text)

    def _rule_for_certificates(self) -> dict[str, str]:
        """Return sync's rules with one for certbot's folder, if the containers read it."""
        sources = (bind.source for container in _read_containers(self._machine) for bind in container.binds)
        file = self._machine.path(str(shared_files.RULES))
        text = read_latin1(file) if file.exists() else ""
        if CERTBOT_FOLDER in text or not any(is_below(source, CERTBOT_FOLDER) for source in sources):
            return {}
        return {str(shared_files.RULES): f"add {CERTBOT_FOLDER}\n{text}"}

    def _folders(self, containers: list[Container]) -> list[str]:
        return places.topmost([*self._data_folders(), *places.folders_to_move(self._machine, containers)])

    def _move_of(self, folder: str) -> FolderMove:
        is_stored = self._is_on_storage(folder)
        is_data_root = any(is_below(data, folder) for data in self._data_folders())
        return FolderMove(
            path=folder,
            target=folder if is_stored else self._mount + folder,
            what="Docker's images, containers and volumes" if is_data_root else "files of the containers",
            link=not is_stored,
            of_containers=True,
        )

    def _existing_links(self, containers: list[Container]) -> dict[str, str]:
        """Return the links that already lead from a path of the stack to the storage, as after `dissolve`."""
        machine = self._machine
        named = {bind.source for container in containers for bind in container.binds}
        named.update(engine.data_folders(machine, self._driver))
        named.update(container.project_folder for container in containers if container.project_folder)
        on_the_way = {str(step) for path in named for step in (Path(path), *Path(path).parents)}
        links = (path for path in on_the_way if machine.path(path).is_symlink() and not self._is_on_storage(path))
        moving = self._folders(containers) if self._is_first else []
        targets = {link: machine.real_path(link) for link in sorted(links)}
        return {link: target for link, target in targets.items() if any(is_below(target, top) for top in moving)}

    def _blockers(self, containers: list[Container], folders: list[str]) -> Iterator[str]:
        machine = self._machine
        yield from rules.problems_of_settings(engine.read_settings(machine), self._driver)
        for program in (engine.PROGRAM, *network.PROGRAMS):
            if not machine.has_program(program):
                yield f"{program} is missing: apt install {PACKAGES_OF_PROGRAMS.get(program, 'docker.io')}"
        if "--data-root" in self._options():
            yield f'Docker\'s unit names its data folder. Move that to "data-root" in {engine.SETTINGS}'
        if settings.PROXY_OPTION.search(self._options()):
            yield f"Docker has the option --{settings.PROXY}. Remove it, because hamail sets it in {engine.SETTINGS}"
        if not self._is_first:
            if containers:
                yield f"this server has containers of its own, such as {containers[0].name}. Remove them first"
            return
        for container in (container for container in containers if container.is_in_use):
            yield from rules.problems_of_container(container, self._floating)
            yield from filter(None, [rules.problem_of_restart_policy(container)])
            yield from filter(None, [rules.problem_of_ipv6(container, self._floating)])
            yield from self._data_left_behind(container, folders)

    def _data_left_behind(self, container: Container, folders: list[str]) -> Iterator[str]:
        machine = self._machine
        staying = places.bound_from_machine(machine, [container], folders)
        for bind in container.binds:
            source = bind.source
            if source in staying and bind.is_writable and places.may_hold_data(source, machine.path(source)):
                yield f"{container.name} can write to {source}, which cannot move. Put it into the project, or add :ro"
        for volume in container.volumes:
            if place := engine.foreign_place_of_volume(machine, volume):
                yield f"the volume {volume} keeps its data in {place}. Use a plain volume or a bound folder"
        if process := container.is_running and find(container.pid):
            yield from stray_mail.mail_without_volume(container, process)

    def _remarks(self, containers: list[Container], folders: list[str]) -> Iterator[str]:
        machine = self._machine
        projects = {container.project_folder for container in containers if container.project_folder}
        for project in sorted(projects):
            if not any(is_below(machine.real_path(project), folder) for folder in folders):
                yield f"{project} cannot move, so copy its Compose file to the other server, or give it its own folder"
        smtp_containers = [container for container in containers if container.publishes(mail_ports.SMTP)]
        if any(container.is_running and not container.has_ipv6 for container in smtp_containers):
            yield (
                "the stack has no IPv6, so no client will reach it that way. Docker's proxy is switched off, because "
                "it lets anybody relay. Remove any AAAA record of the mail server, or enable IPv6 in the stack"
            )


def _describe(container: Container) -> str:
    """Return a line such as "smtp: volume queue, parts of /opt/mail, /etc/localtime (read-only)"."""
    mounts = [f"volume {name}" for name in container.volumes]
    project = container.project_folder
    in_project = [bind for bind in container.binds if project and is_below(bind.source, project)]
    if in_project:
        mounts.append(f"parts of {project}")
    for bind in (bind for bind in container.binds if bind not in in_project):
        mounts.append(bind.source if bind.is_writable else f"{bind.source} (read-only)")
    return f"{container.name}: {', '.join(mounts) or 'no mounts'}"
