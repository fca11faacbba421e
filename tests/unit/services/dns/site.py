"""Name servers that need no lab, and two nodes that run the agent hamail:dns against them.

The primary takes signed messages over TCP on the loopback interface, and applies updates as RFC 2136 describes.
Queries over UDP would need port 53, so they are answered in this process. tests/cluster/dns uses real servers.
"""

import base64
import copy
import io
import socket
import threading
from contextlib import redirect_stderr, redirect_stdout, suppress
from pathlib import Path

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.opcode
import dns.query
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import dns.resolver
import dns.rrset
import dns.tsig
import msgspec

from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.jobs import FarFacts
from hamail.executor.runner.agents import AgentContext, action_environment, exit_reason
from hamail.ocf import saved_state, unit_inhibit
from hamail.services.dns import agent, far_copy, monitor, settings
from hamail.services.dns.settings import Guard, Settings
from hamail.services.far.agent import CopierNote
from hamail.services.job import scheduler
from hamail.services.job.schedule import Job

GOOD = ""
MOVING = "name-moving"
ELSEWHERE = "name-elsewhere"
SERVER = "name-server"
ZONE = "example.test"
NAME = f"mail.{ZONE}"
SECOND_NAME = f"imap.{ZONE}"
SECRET = b"a secret for tests"
PRIMARY = "127.0.0.1"
SECONDARY = "127.0.0.2"
N1 = {"192.0.2.1", "2001:db8::1"}
N2 = {"198.51.100.2"}
FAR = {"203.0.113.9"}


class Zone:
    def __init__(self):
        self.records = {}  # The TTL and the values, by name and type.
        self.is_authoritative = True
        self.set(ZONE, "SOA", f"ns1.{ZONE}. root.{ZONE}. 1 1 1 1 1")
        self.set(ZONE, "NS", f"ns1.{ZONE}.", f"ns2.{ZONE}.")
        self.set(f"ns1.{ZONE}", "A", PRIMARY)
        self.set(f"ns2.{ZONE}", "A", SECONDARY)

    def set(self, name, kind, *values, ttl_s=60):
        self.records[name, kind] = (ttl_s, set(values))

    def values(self, name, kind):
        _, values = self.records.get((name, kind), (0, set()))
        return values

    def addresses(self, name=NAME):
        return self.values(name, "A") | self.values(name, "AAAA")

    def point(self, addresses, name=NAME):
        self.set(name, "A", *addresses)
        self.set(name, "AAAA")

    def guard(self, name=NAME):
        (text,) = self.values(f"_hamail.{name}", "TXT")
        return Guard.parse(text.strip('"'))

    def set_guard(self, guard, name=NAME):
        self.set(f"_hamail.{name}", "TXT", f'"{guard}"')

    def answer(self, query):
        reply = dns.message.make_response(query)
        if self.is_authoritative:
            reply.flags |= dns.flags.AA
        name, kind = _key_of(query.question[0])
        if self.values(name, "CNAME"):
            kind = "CNAME"
        source = name if self.values(name, kind) else f"*.{ZONE}"
        if self.values(source, kind):
            ttl_s, values = self.records[source, kind]
            reply.answer.append(dns.rrset.from_text_list(f"{name}.", ttl_s, "IN", kind, sorted(values)))
        return reply

    def update(self, message):
        """Apply an update, and return its result code."""
        for condition in message.prerequisite:
            present = self.values(*_key_of(condition))
            if condition.deleting == dns.rdataclass.NONE:
                if present:
                    return dns.rcode.YXRRSET
            elif not present or (condition and _texts_of(condition) != present):
                return dns.rcode.NXRRSET
        for change in message.update:
            name, kind = _key_of(change)
            if change.deleting:
                self.set(name, kind)
            else:
                self.set(name, kind, *self.values(name, kind), *_texts_of(change), ttl_s=change.ttl)
        return dns.rcode.NOERROR


def _key_of(records):
    return records.name.to_text(omit_final_dot=True), dns.rdatatype.to_text(records.rdtype)


def _texts_of(records):
    return {record.to_text() for record in records}


class Primary:
    def __init__(self):
        self.zone = Zone()
        self.changes = 0  # The updates that had more than prerequisites.
        self.is_down = False
        self.signs = True
        self.refusal = dns.rcode.NOERROR
        self._keyring = {dns.name.from_text("hamail"): dns.tsig.Key("hamail", SECRET)}
        self._listener = socket.create_server((PRIMARY, 0))
        self.port = self._listener.getsockname()[1]
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()

    def _serve(self):
        while True:
            try:
                link, _ = self._listener.accept()
            except OSError:
                return
            with link, suppress(EOFError, OSError, dns.exception.DNSException):
                while not self.is_down:
                    message, _ = dns.query.receive_tcp(link, keyring=self._keyring, one_rr_per_rrset=True)
                    dns.query.send_tcp(link, self._reply_to(message))

    def _reply_to(self, message):
        if message.opcode() == dns.opcode.QUERY:
            reply = self.zone.answer(message)
        else:
            reply = dns.message.make_response(message)
            reply.set_rcode(self.refusal or self.zone.update(message))
            if message.update:
                self.changes += 1
        if not self.signs:
            reply.tsig = None
        return reply


class Site:
    def __init__(self, folder, patch):
        self.folder = folder
        self.primary = Primary()
        self.zone = self.primary.zone
        self.secondary = self.zone  # It is None while that server is down.
        self.public = {"n1": N1, "n2": N2}
        self.parameters = {"name": NAME, "credentials_file": str(folder / "credentials")}
        self.agents = ("hamail:dns",)
        self.epochs = {}
        self.reason = ""
        self.now_s = 1000.0
        self._patch = patch
        secret = base64.b64encode(SECRET).decode()
        text = f"server = {PRIMARY}\nport = {self.primary.port}\nzone = {ZONE}\nkey = hamail\nsecret = {secret}\n"
        (folder / "credentials").write_text(text)
        patch.setattr(settings, "read_credentials", lambda file: Path(file).read_text())  # Only root's file would do.
        patch.setattr(dns.query, "udp_with_fallback", self._answer_over_udp)
        patch.setattr(dns.resolver, "resolve", _no_resolver)
        patch.setattr(dns.resolver, "zone_for_name", _no_resolver)
        patch.setattr(monitor, "boottime_s", lambda: self.now_s)
        patch.setattr(far_copy, "boottime_s", lambda: self.now_s)
        patch.setattr(unit_inhibit, "FOLDER", folder)

    @property
    def settings(self):
        return Settings.of(self.parameters)

    def _answer_over_udp(self, query, address, _timeout_s):
        zones = {PRIMARY: self.zone, SECONDARY: self.secondary}
        if zones.get(address) is None:
            raise dns.exception.Timeout
        return dns.message.from_wire(zones[address].answer(query).to_wire()), False

    def freeze_secondary(self):
        self.secondary = copy.deepcopy(self.zone)

    def call(self, node, action="monitor", later_s=0):
        """Run an action when the agent's clock has advanced by `later_s`, and return the cause of its trouble."""
        self.now_s += later_s
        self._patch.setattr(saved_state, "RUN", self.folder / node)
        words = [f"{name}={address}" for name, addresses in self.public.items() for address in sorted(addresses)]
        spec = ResourceSpec(
            name="name", agent="hamail:dns", parameters=self.parameters | {"addresses": " ".join(words)}
        )
        context = AgentContext("mail", self.epochs.get(node, 0), "", "lab", node, resources=self.agents)
        environment = action_environment(Path("dns"), spec, context, action, timeout_ms=60_000, interval_ms=10_000)
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(io.StringIO()) as errors:
            code = agent.AGENT.main(["dns", action], environment)
        cause = output.getvalue().partition("hamail-cause: ")[2].strip()
        self.reason = exit_reason(errors.getvalue())
        assert code == (190 if cause else 0), errors.getvalue()  # No other result may ever reach the group.
        return cause

    def start(self, node, epoch):
        """Start the resource, and return the result of its first monitor."""
        self.epochs[node] = epoch
        assert self.call(node, "start") == MOVING
        return self.call(node)

    def copier_reports(self, node, *, age_s=0, is_started=True, **facts):
        """Leave the notes that hamail:far and its copier leave on this node."""
        self._patch.setattr(saved_state, "RUN", self.folder / node)
        job = Job(group="mail", name="oslo", mounts=[])
        note = CopierNote(facts=FarFacts(**facts), at_s=self.now_s - age_s)
        scheduler.note_file(job, "far").write_bytes(msgspec.json.encode(note))
        if is_started:
            saved_state.write_note(scheduler.note(job, "up"))


def _no_resolver(*_, **__):
    raise dns.exception.Timeout
