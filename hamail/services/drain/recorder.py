"""The drain's background process. It tells the former node's clients of the move, and lists this node's own.

A mail program in IDLE sends nothing, so it would otherwise wait on a dead connection for up to half an hour.
"""

import gc
import os
import signal
import time
from functools import partial
from pathlib import Path

from hamail.ocf.agent import Call
from hamail.ocf.saved_state import delete_note, find_background, read_note, start_background, write_note
from hamail.services.drain import firewall, former_clients, tools
from hamail.services.drain.client_list import RENEWAL_S, ClientList
from hamail.services.drain.connections import Ends, Finder
from hamail.system.processes import boottime_s, send_signal

LOOK_S = 0.25  # A new connection is on the list after about this time.
PAUSE_FACTOR = 30  # With very many clients, the pause is this many times the processor time of a look.
PROMPT_GAP_S = 0.6  # Linux answers only one prompt in half a second.
RETRY_S = 5  # The pause after a write has failed.


class Recorder:
    def __init__(self, call: Call, *, has_moved: bool) -> None:
        self._call = call
        self._finder = Finder(call.meta("hamail_addresses").split(), has_stack=firewall.has_stack(call))
        self._list = ClientList(Path(call.meta("hamail_mounts").splitlines()[0]))
        listed = self._list.read() if has_moved else {}
        # These stay on the list while they are being told, because this node may be lost too.
        self._inherited = {one: seen_s for one, seen_s in listed.items() if self._finder.is_ours(one)}
        self._former: list[Ends] = []
        self._began_s = self._prompt_at_s = self._renew_at_s = boottime_s()
        self._write_at_s = 0.0

    def tell(self) -> None:
        """Prompt the former clients if that is due. The pauses grow with the time since the move."""
        now_s = boottime_s()
        if not self._inherited or now_s < self._prompt_at_s:
            return
        self._prompt_at_s = now_s + max(PROMPT_GAP_S, (now_s - self._began_s) / 2)
        if now_s - self._began_s > former_clients.TELLING_S:
            self._inherited, self._former = {}, []
            firewall.forget_former_clients(self._call)
            return
        self._former = self._former or former_clients.prepare(self._call, self._finder, self._inherited)
        former_clients.prompt(self._former)

    def record(self) -> None:
        now_s = boottime_s()
        if now_s < self._write_at_s:
            return
        is_due = now_s >= self._renew_at_s or self._list.is_overgrown
        self._write_at_s = now_s + RETRY_S  # This stays only after an error.
        with tools.errors_in_journal("idle clients may not notice the next failover"):
            renew_at_s, self._renew_at_s = self._renew_at_s, now_s
            if is_due:
                self._list.replace(self._inherited | dict.fromkeys(self._finder.established(), int(time.time())))
                renew_at_s = now_s + RENEWAL_S
            self._list.add(self._finder.recent())
            self._write_at_s, self._renew_at_s = now_s, renew_at_s


def _run(call: Call, *, has_moved: bool) -> None:
    gc.freeze()  # A collection would copy the memory that this process shares with the agent server.
    recorder = Recorder(call, has_moved=has_moved)
    recorder.tell()
    os.setpriority(os.PRIO_PROCESS, 0, 0)  # The rest is less urgent than an agent's work.
    while True:
        recorder.tell()
        began_s = time.process_time()
        recorder.record()
        time.sleep(max(LOOK_S, PAUSE_FACTOR * (time.process_time() - began_s)))


def _note(call: Call) -> str:
    return f"{firewall.table_name(call)}.recorder"


def start(call: Call) -> None:
    """Start the process, if the group has a floating address and a storage that takes the list to the next node."""
    stop(call)
    if call.meta("hamail_addresses") and call.meta("hamail_mounts"):
        # After a restart of only the drain, the list has this node's own clients.
        has_moved = read_note(f"{_note(call)}.epoch") != str(call.epoch)
        write_note(f"{_note(call)}.epoch", str(call.epoch))
        start_background(_note(call), partial(_run, call, has_moved=has_moved))


def stop(call: Call) -> None:
    """Kill the process. It may be stuck on a broken storage, so this does not wait for its end."""
    if process := find_background(_note(call)):
        send_signal([process], signal.SIGKILL)
    delete_note(_note(call))
