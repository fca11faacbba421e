"""Runs a stack on a far server.

While that server is a copy, it has none of the stack's containers, so neither a boot nor Docker can start one that
writes into the tree. Wherever a native server stops a program to shut clients out, rules of nftables do that here.
"""

import json
import math
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor  # noqa: TID251 - There is no event loop, and every result is read.
from contextlib import suppress

from msgspec.structs import replace

from hamail.disaster_recovery.far_copy.containers.folders import containers_of
from hamail.disaster_recovery.far_copy.containers.images import Images
from hamail.disaster_recovery.far_copy.mail_services import MailServices, drop_in_file, needs_for_mail
from hamail.disaster_recovery.far_copy.protocol import FarPlan
from hamail.disaster_recovery.far_copy.state import FarState, remove_file, write_file
from hamail.services import dovecot_commands
from hamail.services.containers import greetings
from hamail.services.docker import api, blueprint, engine, inside, mail_ports, places, running
from hamail.services.docker.blueprint import Blueprint, SavedContainer
from hamail.services.docker.engine import Container
from hamail.services.far import ports
from hamail.system import processes, programs
from hamail.system.errors import HamailError, SetupError
from hamail.system.waiting import wait_until

START_S = 360.0  # The longest wait for the mail ports after the containers have started.
SETTLING_S = 120.0  # Filters and databases may come up this long after their containers.
TRIAL = "hamail-far-trial"  # The name of the container with which Docker is tested.
QUEUE_MANAGERS = ("qmgr", "oqmgr")


def services_of(state: FarState) -> MailServices:
    """Return the far server's mail services."""
    return services_for(state, state.plan)


def services_for(state: FarState, plan: FarPlan) -> MailServices:
    return StackServices(state) if plan.is_stack else MailServices(state)


def _bindings(container: SavedContainer) -> Iterator[dict[str, str]]:
    """Yield where the machine publishes the container's TCP ports."""
    for port, bindings in (container.request["HostConfig"].get("PortBindings") or {}).items():
        yield from (one for one in bindings or () if port.endswith("/tcp") and one["HostPort"].isdecimal())


def _bound_sources(container: SavedContainer) -> Iterator[str]:
    settings = container.request["HostConfig"]
    yield from (bind.partition(":")[0] for bind in settings.get("Binds") or () if bind.startswith("/"))
    yield from (mount["Source"] for mount in settings.get("Mounts") or () if mount["Type"] == "bind")


class StackServices(MailServices):
    """The far server's containers."""

    def __init__(self, state: FarState) -> None:
        super().__init__(state)
        self._images = Images(state)
        self._temporary_file = state.folder / "temporary-containers"  # They lack their restart policies.

    # Setting up

    def check(self, plan: FarPlan) -> None:
        if not self._state.plan_file.exists() and engine.read_containers(self._machine):
            raise SetupError("it has containers of its own, and the far copy needs its Docker", "Use another server")

    def hold_back(self, plan: FarPlan) -> None:
        write_file(drop_in_file(self._state, engine.SERVICE), needs_for_mail(plan).encode(), 0o644)
        self._machine.systemd.reload_unit_files()
        self._configure_docker(plan)

    def enable(self) -> None:
        self._machine.systemd.enable(engine.SERVICE, now=True)

    def follow_plan(self, plan: FarPlan) -> None:
        self._configure_docker(plan)
        self._store.choose_programs()
        # A takeover raises the UIDs before any container runs.
        inside.remembered("dovecot-version", lambda: plan.dovecot)

    def _configure_docker(self, plan: FarPlan) -> None:
        present = engine.read_settings(self._machine)
        if present | plan.docker != present:
            self._machine.systemd.stop(*engine.UNITS, check=False)
            text = json.dumps(present | plan.docker, indent=2)
            write_file(self._machine.path(engine.SETTINGS), f"{text}\n".encode(), 0o644)

    def stand_by(self) -> None:
        self._start_docker()

    def give_back(self, *, is_serving: bool) -> None:
        if not is_serving:
            self.retire()
        self.admit_clients()
        drop_in_file(self._state, engine.SERVICE).unlink(missing_ok=True)
        self._machine.systemd.reload_unit_files()

    # Starting and stopping

    def _start_docker(self) -> None:
        if not self._machine.is_unit_active(engine.SERVICE):
            self._machine.systemd.reset_failed(*engine.UNITS, check=False)
            self._machine.systemd.start(engine.SERVICE)

    def _containers(self) -> list[Container]:
        names = {container.name for container in self._images.blueprint.containers}
        named = (container for container in engine.read_containers(self._machine) if container.name in names)
        return list({container.id: container for container in (*containers_of(self._store.group), *named)}.values())

    def _stop_all(self) -> list[Container]:
        containers = self._containers()
        if containers:
            self._start_docker()
            self._signal_queue_manager(signal.SIGCONT)
            with ThreadPoolExecutor(len(containers)) as pool:
                list(pool.map(_stop, containers))
        return containers

    def stop(self) -> None:
        """Stop the containers. Those of a mere copy, which somebody has made by hand, are removed."""
        if self._temporary_file.exists() or self._state.does_tree_follow:
            self.retire()
        else:
            self._stop_all()

    def retire(self) -> None:
        for container in self._stop_all():
            with suppress(api.NotFound):
                api.ask("DELETE", f"/containers/{container.id}?force=true")
        self.admit_clients()
        remove_file(self._temporary_file)

    def guard_copy(self) -> None:
        if self._state.is_mere_copy and self._containers():
            with self._state.locked():
                if self._state.is_mere_copy:
                    self.retire()
                    raise SetupError("hamail has removed the containers that were started here before a takeover")

    def allow_logins(self) -> None:
        """The containers need no other settings for that."""

    def start(self) -> None:
        """Start the containers. In a takeover, clients are let in only after the test, so that no mail bounces."""
        self._start_docker()
        state = self._state
        if not any(container.is_running for container in self._containers()):
            self._shut_out_clients()
        self._start_containers(self._described())
        if not state.takeover_file.exists() or state.names_allowed_file.exists():
            self.admit_clients()

    def open_mailboxes(self) -> None:
        described = self._described()
        for container in described.containers:
            container.request["HostConfig"]["RestartPolicy"] = {"Name": "no"}  # A boot must not open their ports.
        write_file(self._temporary_file, b"")
        self._start_docker()
        self._shut_out_clients()
        self._start_containers(described)

    def start_dovecot(self, how: str = "start") -> None:
        self._wait_until_up(self._described())

    def _described(self) -> Blueprint:
        described = self._images.blueprint
        if not described.containers:
            raise SetupError("the main site has not sent its containers yet")
        return described

    def _start_containers(self, described: Blueprint) -> None:
        blueprint.create_missing(described)
        blueprint.start(described)
        names = {container.name for container in described.containers}
        for container in self._containers():  # The administrator may have added some since the takeover.
            if container.name not in names and container.restart_policy in ("always", "unless-stopped"):
                api.ask("POST", f"/containers/{container.id}/start")
        os.sync()
        self._wait_until_up(described)

    def _wait_until_up(self, described: Blueprint) -> None:
        """Wait for Dovecot and the mail ports. If they stay down, the caller's next step names the cause."""
        numbers = {int(one["HostPort"]) for saved in described.containers if saved.runs for one in _bindings(saved)}
        awaited = mail_ports.one_of_each_service([number for number in mail_ports.ALL if number in numbers])

        def is_up() -> bool:
            try:
                dovecot_commands.installation()
                while awaited:
                    greetings.check(awaited[-1], (), greetings.WAIT_S)
                    awaited.pop()
            except HamailError:
                return False
            return True

        wait_until(is_up, START_S, poll_s=0.5)

    def _shut_out_clients(self) -> None:
        """Close all published ports, because a webmail would still change the mailboxes."""
        numbers = {int(one["HostPort"]) for saved in self._images.blueprint.containers for one in _bindings(saved)}
        numbers.update(port.number for container in self._containers() for port in container.ports)
        closed = ports.MailPorts(group=self._store.group.name, server="", numbers=sorted(numbers), are_forwarded=True)
        ports.install_rules(self._machine, closed, math.inf)

    def is_starting(self) -> bool:
        """The oldest container counts, because one that keeps ending is always young."""
        ages = map(running.age_s, running.process_of_each_container().values())
        return max(ages, default=math.inf) < SETTLING_S

    def admit_clients(self) -> None:
        ports.remove_rules(self._machine, self._store.group.name)

    def close(self) -> None:
        """Shut clients out, and let the queue be delivered. Then halt Postfix's deliveries, as its stop would."""
        self._shut_out_clients()
        self._wait_for_quiet_queues()
        self._signal_queue_manager(signal.SIGSTOP)

    def _signal_queue_manager(self, number: signal.Signals) -> None:
        ids = {container.id for container in self._containers()}
        found = (pair for name in QUEUE_MANAGERS for pair in running.containers_with(name))
        processes.send_signal([process for container, process in found if container.id in ids], number)

    # The regular test

    def obstacles(self) -> Iterator[str]:
        """Yield what would keep the containers from starting. None of them runs, and no mail folder is mounted."""
        self._start_docker()
        described = self._described()
        if not programs.is_installed("nft"):
            yield "nftables is not installed"
        if missing := [image.name for image in described.images if not blueprint.local_id(image)]:
            yield f"it lacks the image {', '.join(missing)}"
            return
        for source in sorted({source for container in described.containers for source in _bound_sources(container)}):
            is_needed = not places.holds_no_data(source) and not self._store.places.holds(os.path.realpath(source))
            if is_needed and not os.path.exists(source):  # noqa: PTH110 - It never raises.
                yield f"it lacks {source}, which a container mounts"
        blueprint.create_missing(replace(described, containers=[]))
        if not any(container.is_running for container in self._containers()):
            _try_container(described)


def _stop(container: Container) -> None:
    with suppress(api.NotFound):
        api.ask("POST", f"/containers/{container.id}/stop", limit_s=api.ANSWER_S + max(0, container.stop_s))


def _try_container(described: Blueprint) -> None:
    """Run `true` in the image that receives mail, with the ports of all containers. Raises HamailError."""
    bindings = [one for container in described.containers if container.runs for one in _bindings(container)]
    by_port = {f"{number}/tcp": [binding] for number, binding in enumerate(bindings, 1)}
    serving = (one for one in described.containers if any(int(b["HostPort"]) in mail_ports.ALL for b in _bindings(one)))
    request = {
        "Image": next(serving, described.containers[0]).image.id,
        "Entrypoint": ["true"],
        "ExposedPorts": {port: {} for port in by_port},
        "HostConfig": {"PortBindings": by_port, "CapDrop": ["ALL"], "AutoRemove": True},
    }
    with suppress(api.NotFound):
        api.ask("DELETE", f"/containers/{TRIAL}?force=true&v=true")
    api.ask("POST", f"/containers/create?name={TRIAL}", request)
    try:
        api.ask("POST", f"/containers/{TRIAL}/start")
    except api.DockerError as error:
        if "executable file not found" not in str(error):  # An image need not have that program.
            raise SetupError(f"its Docker cannot start a container with the stack's ports: {error}") from None
    finally:
        wait_until(lambda: not api.find(f"/containers/{TRIAL}/json"), api.ANSWER_S)
