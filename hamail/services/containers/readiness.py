"""The part of a start that follows Docker's: it lets the clients in as the mail server gets ready.

Readers get in when their port greets. Senders also wait for Postfix's back ends, and for a flush of the queue. The
start then lasts until the test mail is delivered. A port that stays silent does not fail the start, which would stop
the working ports too. The monitor reports it.
"""

import time
from contextlib import suppress

from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.saved_state import write_note
from hamail.ocf.trouble import Trouble
from hamail.services.containers import greetings, mail_queue, memory, monitor, recreation, round_trip
from hamail.services.docker import engine, mail_ports, running
from hamail.services.docker.engine import Container
from hamail.services.drain import firewall
from hamail.system.host import Host
from hamail.system.mail_client import NoAnswer
from hamail.system.patience import stretched_s
from hamail.system.processes import Process, boottime_s

POLL_S = 0.1
PROGRESS_EVERY_S = 5.0
ABSENT_S = 15.0  # A port is given up if no container has run for it this long.
# The ports get this many times as long as they took at the last good start, but at least PATIENCE_MIN_S.
PATIENCE_FACTOR = 4
PATIENCE_MIN_S = 40.0
BACK_ENDS_SHARE = 0.75  # Senders wait for the back ends during this part of that time.
DELIVERY_S = 30.0  # The longest wait for the test mail.
HOLD_MARGIN_S = 60  # The kernel ends the hold of new clients this long after `start_s`, even if the agent is killed.


def hold(call: Call, ports: list[int]) -> None:
    firewall.hold_until_greeting(call, ports, call.number("start_s") + HOLD_MARGIN_S)


def _report(call: Call, awaited: str) -> None:
    if call.remaining_s(0) < call.timeout_ms / 1000 - PROGRESS_EVERY_S:
        call.progress(f"waiting for {awaited}")


def wait(call: Call) -> None:
    """Raises Failure if no port greets, and Docker could not start a container here."""
    ports = mail_ports.parse(call.text("ports"))
    usual_s = memory.load(call).start_s
    patience_s = half_s = call.limit_s("start_s") / 2  # The other half is for recreated containers.
    if usual_s and not call.given("start_s"):
        patience_s = min(patience_s, max(PATIENCE_MIN_S, PATIENCE_FACTOR * usual_s))
    unfinished = recreation.finish(call)
    began_s = boottime_s()
    full = monitor.full_storage(call)
    silent = _wait_for_ports(call, ports, min(patience_s, ABSENT_S) if full else patience_s)
    # A container that Docker cannot start may only have met a fault of this node.
    if silent and not full and recreation.begin(call, [one for one in _publishers(silent) if not one.error]):
        call.progress("recreating the containers that do not greet")
        unfinished = recreation.finish(call)
        silent = _wait_for_ports(call, silent, min(2 * patience_s, half_s))  # Their set-up takes time.
    elif not silent and _publishers(ports):
        memory.change(call, start_s=round(boottime_s() - began_s, 1))
    if not silent:
        firewall.end_hold_until_served(call)
        if not _publishers(ports) or _wait_for_test_mail(call):
            write_note(monitor.SERVED)
        return
    errors = [monitor.why_silent(one) for one in _publishers(silent) if one.error]
    if errors and silent == ports:
        raise Failure(Code.GENERIC, "; ".join(errors))
    why = full or unfinished or "; ".join(map(monitor.why_silent, _publishers(silent)))
    call.warn(f"port {', '.join(map(str, silent))} does not greet: {why}")


def _publishers(ports: list[int]) -> list[Container]:
    """Return the containers that should serve these ports. A Docker on a new disk has none."""
    return [one for one in engine.read_containers(Host()) if one.is_in_use and any(map(one.publishes, ports))]


def _wait_for_ports(call: Call, ports: list[int], patience_s: float) -> list[int]:
    """Let the clients of each port in as soon as it is ready. Return the ports that should greet, but have not."""
    began_s = boottime_s()
    expected = memory.load(call).back_ends
    silent = list(ports)
    last_run_s = dict.fromkeys(ports, began_s)  # When a container last ran for each port that is still awaited.
    while last_run_s and boottime_s() - began_s < patience_s:
        processes = running.process_of_each_container()
        publishers = _publishers(silent)
        for port in list(last_run_s):
            own = [one for one in publishers if one.publishes(port)]
            if any(one.id in processes for one in own):
                last_run_s[port] = boottime_s()
                _report(call, f"{own[0].name} to greet on port {port}")
            elif all(one.error for one in own) or boottime_s() - last_run_s[port] > stretched_s(ABSENT_S):
                del last_run_s[port]
        # A back end that has been removed or is broken must not keep all senders out.
        is_patient = boottime_s() - began_s < patience_s * BACK_ENDS_SHARE
        # A connection while Dovecot is closed could make Postfix pause that port for a minute.
        is_early = is_patient and _lacks_back_ends(expected, processes)
        ready = [port for port in last_run_s if not (is_early and port in mail_ports.SENDING)]
        ready = [port for port in ready if _is_running(port, publishers, processes) and _greets(call, port)]
        if set(ready) & set(mail_ports.SENDING):
            if is_patient and _lacks_back_ends(expected, processes):  # Postfix has only just appeared.
                continue
            mail_queue.flush()
        for port in ready:
            del last_run_s[port]
            silent.remove(port)
        if ready:
            hold(call, silent)
        elif last_run_s:
            time.sleep(POLL_S)
    return [port for port in silent if _publishers([port])]


def _is_running(port: int, containers: list[Container], processes: dict[str, Process]) -> bool:
    """Another program of the machine may greet on the port of a container that does not run."""
    return any(one.publishes(port) and one.id in processes for one in containers)


def _greets(call: Call, port: int) -> bool:
    with suppress(NoAnswer):
        greetings.check(port, call.meta("hamail_addresses").split(), greetings.WAIT_S)
        return True
    return False


def _lacks_back_ends(expected: list[str] | None, processes: dict[str, Process]) -> bool:
    """`expected` is None at the first start. Only then are those back ends awaited that may be on other machines."""
    if expected is None:
        postfix = mail_queue.find_postfix()
        expected = postfix.back_ends if postfix and mail_queue.is_young() else []
    return not mail_queue.listeners(processes.values()).issuperset(expected)


def _wait_for_test_mail(call: Call) -> bool:
    """Return False if the test account's mail has not arrived in time. The monitor then goes on waiting for it."""
    began_s = flushed_s = boottime_s()
    while (waited_s := boottime_s() - began_s) < stretched_s(DELIVERY_S):
        _report(call, "the test mail to be delivered")
        try:
            round_trip.check(call)
            if not round_trip.is_awaited():
                return True
        except Trouble as trouble:
            if not trouble.outage:  # The test account is unusable, which says nothing about the stack.
                return True
        if boottime_s() - flushed_s > max(PROGRESS_EVERY_S, flushed_s - began_s):
            flushed_s = boottime_s()
            mail_queue.flush()
        time.sleep(2 * POLL_S + waited_s / 4)
    return False
