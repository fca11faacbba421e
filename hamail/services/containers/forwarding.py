"""Notices that a firewall has removed Docker's rules for a running container. Only a restart of Docker restores them.

The silent ports would lead to that restart too, but only after the minutes that the suite's own watchdog gets.
"""

import shutil

from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import run
from hamail.ocf.saved_state import delete_note, read_note, write_note
from hamail.services.docker import engine, mail_ports, running
from hamail.system.host import Host
from hamail.system.programs import SYSTEM_PATH
from hamail.system.waiting import wait_until

PROGRAM_S = 5.0
RETURN_S = 2.0  # After a reload of firewalld, Docker adds its rules again without a restart.
POLL_S = 0.5
_FORWARDED = "containers-forwarded"  # This note has the processes to which port 25 was last seen to be forwarded.


def forget() -> None:
    delete_note(_FORWARDED)


def require_rules() -> None:
    """Raise Failure if port 25 was forwarded to a container that still runs, and no longer is."""
    if not wait_until(_is_intact, RETURN_S, POLL_S):
        raise Failure(Code.GENERIC, "Docker's rules for its ports are gone, as after the reload of a firewall")


def _is_intact() -> bool:
    """False only if rules that were seen before are gone. A Docker that does not use iptables is never judged."""
    iptables = shutil.which("iptables", path=SYSTEM_PATH)
    if not iptables:
        return True
    listing = run([iptables, "--wait", "1", "--table", "nat", "--list-rules"], PROGRAM_S)
    receivers = _receiving_processes()  # They are read after the rules, which Docker removes when a container ends.
    if listing.code or not receivers:
        return True
    if forwards_smtp(listing.stdout):
        write_note(_FORWARDED, receivers)
        return True
    return read_note(_FORWARDED) != receivers


def forwards_smtp(nat_rules: str) -> bool:
    """True if this listing of iptables sends outside connections to Docker's chain, and that forwards port 25."""
    lines = nat_rules.splitlines()
    reaches_chain = any(line.startswith("-A PREROUTING ") and line.endswith("-j DOCKER") for line in lines)
    has_port = any(line.startswith("-A DOCKER ") and f"--dport {mail_ports.SMTP} " in line for line in lines)
    return reaches_chain and has_port


def _receiving_processes() -> str:
    """Identify the first process of each running container that publishes port 25."""
    receivers = {container.id for container in engine.read_containers(Host()) if container.publishes(mail_ports.SMTP)}
    processes = (process for identity, process in running.process_of_each_container().items() if identity in receivers)
    return " ".join(sorted(f"{process.pid}:{process.start_ticks}" for process in processes))
