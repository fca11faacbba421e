"""Decides whether the main site's mail ports are open, so that users never work in two places.

`MainSite.follow` is the rule. The copier applies it to each answer of the far server. A site that returns applies it
before its services start, by running this module: a single server from a unit at boot, and a pair from the start of
its storage. That needs neither hamaild nor a configuration, and without an answer the site serves.
"""

import os
import sys
import time
from contextlib import suppress
from pathlib import Path

from hamail.admin.mail_store.store import Store
from hamail.admin.ssh.session import Refusal, SessionRequest
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.far_copy import link, protocol
from hamail.disaster_recovery.far_copy.containers import folders as stack_folders
from hamail.disaster_recovery.far_copy.held_queue import HeldQueue
from hamail.disaster_recovery.far_copy.protocol import StoreRecord
from hamail.disaster_recovery.far_copy.state import write_file
from hamail.services.base import flag_files
from hamail.services.base.listen_addresses import is_loopback, split_listener
from hamail.services.base.setup_host import Machine
from hamail.services.docker import mail_ports
from hamail.services.dovecot import settings as dovecot
from hamail.services.far import ports
from hamail.services.far.ports import Closure, MailPorts, Reason
from hamail.services.postfix import settings as postfix
from hamail.system import programs
from hamail.system.errors import HamailError

AT_BOOT = "far-copies"  # For each group that systemd starts at boot, this folder has a file that names its far folder.
CONNECT_S = 8  # A failed connection is tried again for this long, because the network may just be coming up.
ANSWER_S = 20.0  # The time limit for the whole question.
RETRY_S = 1.0


class MainSite:
    """A group's ports and queue on its active node. The methods raise HamailError or OSError, and can be repeated."""

    def __init__(self, machine: Machine, folder: Path, group: str) -> None:
        self._machine = machine
        self._group = group
        self.closure = Closure(machine, folder)
        self.queue = HeldQueue(machine, folder)

    @classmethod
    def of(cls, store: Store, machine: Machine) -> "MainSite":
        return cls(machine, link.folder_path(store), store.group.name)

    @property
    def is_closed(self) -> bool:
        return ports.are_closed(self._machine, self._group)

    def follow(self, answer: StoreRecord) -> None:
        """Close the ports if the far server serves, and open them if it is a mere copy.

        They stay as they are while a takeover or a merge is between the two.
        """
        mode = answer.facts.mode
        if mode.serves:
            self.closure.close(Reason.TAKEOVER)
        elif mode.has_taken_over or mode.is_in_takeover or answer.handover:
            self.closure.keep()
        else:
            self.open()

    def open(self) -> None:
        self.closure.open(self._group)
        self.queue.release()


def ports_of_postfix(store: Store, machine: Machine) -> set[int]:
    numbers = set()
    for folder in store.configs("postfix"):
        for service in postfix.read_master_cf(machine.ask, folder):
            host, port = split_listener(service.name)
            if service.kind == "inet" and not is_loopback(host):
                numbers.add(postfix.port_number(port))
    return numbers - {0}


def _ports_of_dovecot(store: Store, machine: Machine) -> set[int]:
    config = dovecot.read_settings(machine.ask, store.configs("dovecot")[0], *dovecot.LISTENER_KEYS)
    return {port for host, port in dovecot.bound_addresses(config) if not is_loopback(host)}


def _ports_of_stack(store: Store, _: Machine) -> set[int]:
    """Return the ports of the containers that have a mail port, but not those of a web site, as for new accounts."""
    serving = (one for one in stack_folders.containers_of(store.group) if any(map(one.publishes, mail_ports.ALL)))
    return {port.number for container in serving for port in container.ports} - {80, 443}


def find_ports(store: Store, machine: Machine) -> MailPorts:
    """Return the ports of Postfix and Dovecot, and the standard ones, at which a proxy may listen.

    If other groups may have mail servers on this machine, only what is known to be this group's is closed.
    """
    numbers: set[int] = set()
    for find in (_ports_of_stack,) if store.is_stack else (ports_of_postfix, _ports_of_dovecot):
        with suppress(HamailError):  # A service whose settings are broken does not keep the other's ports open.
            numbers |= find(store, machine)
    addresses = GroupParts(store.group).floating_addresses if store.other_mounts else []
    if addresses or not store.other_mounts or not numbers:
        numbers.update(mail_ports.ALL)
    server = link.far_server_of(store)
    return MailPorts(
        group=store.group.name,
        server=server,
        numbers=sorted(numbers),
        addresses=addresses,
        are_forwarded=store.is_stack,
    )


def _file_at_boot(group: str) -> Path:
    return flag_files.PERSISTENT_FOLDER / AT_BOOT / group


def prepare_question(store: Store, machine: Machine) -> None:
    """Record all that the question needs. Only a single server asks at boot, because a pair has no storage then."""
    folder = link.own_folder(store)
    Closure(machine, folder).describe(find_ports(store, machine))
    file = _file_at_boot(store.group.name)
    if not any(disk.is_plain for disk in GroupParts(store.group).file_systems):
        file.unlink(missing_ok=True)
    elif programs.read_head(file) != str(folder):
        write_file(file, str(folder).encode())


def forget_far_server(store: Store, machine: Machine) -> None:
    """Serve again, and no longer ask at boot."""
    _file_at_boot(store.group.name).unlink(missing_ok=True)
    MainSite.of(store, machine).open()


def _answer_of(folder: Path, server: str) -> StoreRecord:
    began_s = time.monotonic()
    while True:
        spent_s = time.monotonic() - began_s
        request = SessionRequest[[], StoreRecord](
            protocol.BEGIN.name, limit_s=ANSWER_S - spent_s, answer_bytes_max=protocol.SHORT_BYTES
        )
        try:
            with link.connect_from(folder, server, f"ConnectTimeout={CONNECT_S}") as session:
                return session.ask(request)
        except HamailError as error:
            if isinstance(error, Refusal) or time.monotonic() + RETRY_S - began_s >= CONNECT_S:
                raise
        time.sleep(RETRY_S)


def ask(machine: Machine, folder: Path) -> str:
    """Ask the far server, and close or open the ports. Return a sentence for the log."""
    closure = Closure(machine, folder)
    known = closure.ports
    site = MainSite(machine, folder, known.group)
    with suppress(OSError):
        closure.note_listening()
    try:
        answer = _answer_of(folder, known.server)
    except HamailError as error:
        site.open()
        return f"The mail ports are open, because the far server has not answered: {error}"
    site.follow(answer)
    if site.is_closed:
        return f"The mail ports are closed, because {known.server} has taken over. Run: hamailctl far merge"
    return f"The mail ports are open, because {known.server} does not serve."


def main(verb: str, *named_folders: str) -> int:
    """Run "ask" for these folders, or else for those of a single server. "open" serves again without a question."""
    os.environ["PATH"] = programs.SYSTEM_PATH
    machine = Machine()
    at_boot = {file.name: programs.read_head(file) for file in (flag_files.PERSISTENT_FOLDER / AT_BOOT).glob("*")}
    try:
        if verb == "open":
            for group, folder in at_boot.items():
                MainSite(machine, Path(folder), group).open()
            return 0
        for folder in named_folders or at_boot.values():
            sys.stderr.write(f"{ask(machine, Path(folder))}\n")
    except (HamailError, OSError) as error:
        sys.stderr.write(f"The mail ports stay as they are: {error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
