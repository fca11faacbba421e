"""The lab's power distribution unit: a small TCP server on the lab's network that really cuts and restores power.

One line a connection: `USER PASSWORD COMMAND [PLUG]`, answered by `ok [VALUE]` or `error REASON`. Its `mode` is read
from a file at each request, so that tests can make it slow, broken, silent or a liar.

Every mail node has two power supplies, a and b, and runs as long as one of them has power. Outlet `n1` feeds both,
`n1-a` and `n1-b` one each; `idle` feeds nothing, and is off unless somebody switches it on. Outlet `n1` is
reported as off whenever the node is dead. If `Lab.pdu_sees_machines` is false, it stays on until it is switched off.
Run as `python -m tests.lab --lab NAME serve-pdu`.
"""

import ctypes
import hmac
import json
import socket
import threading
import time
from enum import StrEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.lab.lab import Lab

PORT = 7999
USER = "hamail"
RECORD = "pdu.jsonl"  # what was asked and answered, for those who check it against what the kernel saw
LINE_BYTES = 1024
IDLE_TIMEOUT_S = 10.0
SUPPLIES = "ab"
IDLE = "idle"
TIDY_AFTER_S = 2.0
SLOW_S = 3.0
BACKLOG = 64
CLONE_NEWNET = 0x40000000


class Mode(StrEnum):
    OK = "ok"
    SLOW = "slow"  # does it after SLOW_S
    FAIL = "fail"  # refuses every command
    HANG = "hang"  # accepts and never answers
    LIE = "lie"  # acknowledges `off` and does nothing; its status stays truthful
    STUCK = "stuck"  # the relays of all supplies b do not switch
    LIAR = "liar"  # the same, and its status says off: nobody can stand that, so it serves to try out the checkers


def listen_in(namespace: str, address: tuple[str, int]) -> socket.socket:
    """A listening socket in another network namespace. Only the socket lives there: mounts and children stay here."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/self/ns/net") as home, open(f"/run/netns/{namespace}") as there:
        if libc.setns(there.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter network namespace {namespace}")
        try:
            listener = socket.create_server(address, backlog=BACKLOG)
        finally:
            libc.setns(home.fileno(), CLONE_NEWNET)
    return listener


class Pdu:
    def __init__(self, lab: "Lab") -> None:
        self.lab = lab
        self.password = lab.pdu_password_file.read_text().strip()
        self.record = open(lab.folder / RECORD, "a", buffering=1)
        self.outlets = {node: (node, SUPPLIES) for node in lab.plugs}
        self.outlets |= {f"{node}-{supply}": (node, supply) for node in lab.plugs for supply in SUPPLIES}
        self.dark: dict[str, set[str]] = {node: set() for node in lab.plugs}  # supplies without power
        self.life = {node: 0 for node in lab.plugs}  # the power-on of each node that `dark` is about
        self.idle_on = False
        self.relays = threading.Lock()

    def serve(self) -> None:
        address = (self.lab.addresses.v4("pdu"), PORT)
        with listen_in(self.lab.switch.namespace_of("pdu"), address) as listener:
            print(f"listening on {address[0]}:{PORT}", flush=True)
            while True:
                link, _ = listener.accept()
                threading.Thread(target=self._converse, args=(link,), daemon=True).start()

    def _converse(self, link: socket.socket) -> None:
        with link:
            link.settimeout(IDLE_TIMEOUT_S)
            try:
                line = link.makefile("r").readline(LINE_BYTES)
                started_s = time.monotonic()
                answer = self._answer(line)
                words = line.split()[2:]
                data = {"asks": link.getpeername()[0], "words": words, "answer": answer, "mode": self.lab.pdu_mode}
                record = {"t": time.monotonic_ns(), "src": "fence", "kind": "pdu", "data": data}
                self.record.write(json.dumps(record, separators=(",", ":")) + "\n")
                print(
                    f"{time.time():.3f} {' '.join(words)}: {answer} ({time.monotonic() - started_s:.3f} s)", flush=True
                )
                link.sendall(f"{answer}\n".encode())
            except OSError as error:
                print(f"connection: {error}", flush=True)

    def _answer(self, line: str) -> str:
        user, password, command, plug = (*line.split(), "", "", "", "")[:4]
        if user != USER or not hmac.compare_digest(password.encode(), self.password.encode()):
            return "error login denied"
        mode = self.lab.pdu_mode
        if mode is Mode.FAIL:
            return "error internal failure"
        if mode is Mode.HANG:
            time.sleep(3600)
        if mode is Mode.SLOW:
            time.sleep(SLOW_S)
        if command == "list":
            return f"ok {' '.join([*self.outlets, IDLE])}"
        if command not in ("status", "on", "off"):
            return f"error unknown command {command}"
        if plug not in (*self.outlets, IDLE):
            return f"error no plug {plug}"
        if mode is Mode.STUCK and command != "status" and plug.endswith("-b"):
            return "error the relay does not switch"
        try:
            return f"ok {self._idle(command) if plug == IDLE else self._switch(command, plug, mode)}".rstrip()
        except Exception as error:
            return f"error {type(error).__name__}: {error}".replace("\n", " ")

    def _idle(self, command: str) -> str:
        if command == "status":
            return "on" if self.idle_on else "off"
        self.idle_on = command == "on"
        return ""

    def _switch(self, command: str, outlet: str, mode: Mode) -> str:
        name, supplies = self.outlets[outlet]
        node, dark = self.lab.nodes[name], self.dark[name]
        with self.relays:
            if self.life[name] != node.generation:
                self.life[name] = node.generation
                dark.clear()  # the lab has switched it on by itself
            if command == "status":
                is_switched_off = dark.issuperset(supplies)
                if supplies == SUPPLIES:
                    off = not node.powered and (is_switched_off or self.lab.pdu_sees_machines)
                else:
                    off = is_switched_off
                return "off" if off or mode is Mode.LIAR else "on"
            if command == "on":
                dark.difference_update(supplies)
            elif mode in (Mode.LIE, Mode.LIAR):
                return ""
            else:
                dark.update(supplies)
            out = len(dark) == len(SUPPLIES)
        if out:
            # A real switch has nothing to tidy up, so the lab's tidying is not part of the time it takes.
            node.cut_power()
            threading.Timer(TIDY_AFTER_S, node.tidy, [node.generation]).start()
        elif command == "on":
            with self.relays:
                node.on(wait=False)
                self.life[name] = node.generation
        return ""
