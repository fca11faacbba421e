"""The agent hamail:dns against Debian's BIND, Knot and PowerDNS, with Unbound as the clients' cache.

There is no cluster. The agent runs in this process, in the network namespace of n1 or n2, and the test plays executor.
"""

import io
import json
import os
import re
import shutil
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import count
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import dns.resolver
import msgspec
import pytest

from hamail.core.model.base import FIRST_MANUAL_EPOCH
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.resource_reports import LEASE_FILE_PREFIX, LeaseTerms
from hamail.executor.runner.agents import AgentContext, action_environment, exit_reason
from hamail.ocf import saved_state, unit_inhibit
from hamail.services.dns import agent, monitor, servers, updates, zone
from hamail.services.dns.settings import Guard, Settings
from hamail.services.vip.provider.api import ProviderError
from tests import ROOT
from tests.harness.labs import NAME as LAB
from tests.harness.needs import lacking
from tests.lab import features
from tests.lab.kernel import in_netns
from tests.lab.lab import top_folder
from tests.lab.names import NAME, SECOND_NAME, TTL_S, ZONE, NameServers
from tests.lab.switch import Addresses, Switch

GOOD, MOVING, ELSEWHERE, SERVER = "", "name-moving", "name-elsewhere", "name-server"
PAIRS = [("bind", "knot"), ("knot", "bind"), ("pdns", "knot")]
every_server = pytest.mark.parametrize("site", PAIRS, ids="-".join, indirect=True)


class Site:
    """The name servers, and two nodes that each have their own notes."""

    def __init__(self, names: NameServers, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.names, self.folder, self.patch, self.switch = names, folder, patch, names.switch
        self.public = {node: {names.v4(node), names.v6(node)} for node in ("n1", "n2")}
        self.file = folder / "credentials"
        self.file.touch(0o600)
        self.file.write_text(names.credentials())
        self.parameters = {"name": NAME, "ttl_s": str(TTL_S), "credentials_file": str(self.file)}
        self.epochs: dict[str, int] = {}
        self.cluster, self.reason, self.skipped_s = "lab", "", 0.0
        resolver = dns.resolver.Resolver(configure=False)
        resolver.nameservers = [names.v4("cache")]
        patch.setattr(dns.resolver, "default_resolver", resolver)
        patch.setattr(monitor, "boottime_s", lambda: 1000 + self.skipped_s)
        patch.setattr(unit_inhibit, "FOLDER", folder)

    @property
    def settings(self) -> Settings:
        return Settings.of(self.parameters)

    def on(self, node: str):
        return in_netns(f"/run/netns/{self.switch.namespace_of(node)}")

    def call(self, node: str, action: str = "monitor", later_s: float = 0) -> str:
        """Run an action when the agent's clock has advanced by `later_s`, and return the cause of its trouble."""
        self.skipped_s += later_s
        self.patch.setattr(saved_state, "RUN", self.folder / node)
        addresses = " ".join(f"{name}={one}" for name in self.public for one in sorted(self.public[name]))
        spec = ResourceSpec(name="name", agent="hamail:dns", parameters=self.parameters | {"addresses": addresses})
        context = AgentContext("mail", self.epochs.get(node, 0), "", self.cluster, node, resources=(spec.agent,))
        environment = action_environment(Path("dns"), spec, context, action, timeout_ms=60_000, interval_ms=10_000)
        with self.on(node), redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
            code = agent.AGENT.main(["dns", action], environment)
        cause, self.reason = out.getvalue().partition("hamail-cause: ")[2].strip(), exit_reason(err.getvalue())
        assert code == (190 if cause else 0), self.reason  # No other result may ever reach the group.
        return cause

    def start(self, node: str, epoch: int) -> str:
        self.epochs[node] = epoch
        assert self.call(node, "start") == MOVING
        return self.call(node)

    def settle(self, node: str) -> None:
        self.names.until(lambda: self.call(node) == GOOD or time.sleep(0.2))
        assert self.names.addresses(NAME, "ns1") == self.names.addresses(NAME, "ns2") == self.public[node]

    def move(self, node: str, epoch: int) -> None:
        assert self.start(node, epoch) in (MOVING, GOOD), self.reason
        self.settle(node)


@contextmanager
def boot(patch: pytest.MonkeyPatch, *kinds: str, hidden: bool = False) -> Iterator[Site]:
    if lacks := features.missing(top_folder()):
        lacking(f"a lab ({features.sentence(lacks)})")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/lib")))  # Only root may write above it.
        switch = Switch(f"hamail-{LAB}dns{os.getpid()}", Addresses(255))
        stack.callback(switch.down)
        stack.callback((names := NameServers(switch, folder)).down)
        switch.up()
        for node in ("n1", "n2"):
            switch.attach(node)
        yield Site(names.up(*kinds, hidden=hidden), folder, patch)


@pytest.fixture
def site(request, monkeypatch) -> Iterator[Site]:
    with boot(monkeypatch, *getattr(request, "param", ("knot", "knot"))) as booted:
        yield booted


@every_server
def test_the_names_follow_moves_and_a_former_owner_cannot_take_them_back(site: Site, request) -> None:
    names, site.parameters["name"] = site.names, f"{NAME.upper()}., {SECOND_NAME}"
    site.move("n1", 1)
    with site.on("n1"):
        seen_by_n1 = zone.read(site.settings)
    assert names.addresses(NAME, "cache") == site.public["n1"]
    site.public["n2"], began_s = {names.v4("n2")}, time.monotonic()  # The AAAA record of n1 must go.
    site.move("n2", 2)
    agreed_s = time.monotonic() - began_s
    names.until_points_at(site.public["n2"], "cache")
    print(f"\n{request.node.callspec.id}: all agree after {agreed_s:.1f} s, the cache after", end=" ")
    print(f"{time.monotonic() - began_s:.1f} s with a TTL of {TTL_S} s")

    assert site.call("n1", later_s=60) == ELSEWHERE
    with site.on("n1"), pytest.raises(ProviderError):  # It was paused between its read and its update.
        zone.claim(site.settings, Guard("lab", "mail", 1), ["192.0.2.1"], seen=seen_by_n1)
    assert names.addresses(NAME) == names.addresses(SECOND_NAME) == site.public["n2"]
    assert names.guard() == names.guard(SECOND_NAME) == {"cluster": "lab", "group": "mail", "epoch": "2"}


@every_server
def test_a_stale_secondary_and_a_dead_primary_are_named(site: Site) -> None:
    names = site.names
    site.move("n1", 1)
    site.switch.partition(["ns1"], ["ns2"])
    assert site.start("n2", 2) == MOVING
    assert site.call("n2", later_s=20) == ELSEWHERE and f"ns2.{ZONE}" in site.reason and "ns1" not in site.reason
    site.switch.heal()
    site.settle("n2")

    names.stop("ns1")
    assert site.call("n2", later_s=60) == GOOD  # One failed check is no reason for an alert.
    assert site.call("n2", later_s=20) == SERVER and names.v4("ns1") in site.reason
    assert site.call("n1", "validate-all") == SERVER
    assert site.start("n1", 3) == MOVING
    assert site.call("n1", later_s=20) == ELSEWHERE and names.v4("ns1") in site.reason
    names.start("ns1")
    site.settle("n1")


@every_server
def test_a_wrong_key_is_found_on_the_spare_and_alerts_at_once(site: Site) -> None:
    names, right = site.names, site.file.read_text()
    before = names.ask("@", "SOA")
    assert site.call("n2", "validate-all") == GOOD and names.ask("@", "SOA") == before
    for wrong in (right.replace(names.secret(), "c2VjcmV0"), right.replace("= hamail", "= nobody")):
        site.file.write_text(wrong)
        assert site.call("n2", "validate-all") == SERVER
        assert site.start("n2", 1) == ELSEWHERE and "c2VjcmV0" not in site.reason and not names.addresses()
        print(site.reason)
    site.file.write_text(right.replace(names.v4("ns1"), names.v6("ns1")))
    site.settle("n2")


def test_a_name_with_another_holder_waits_for_a_person(site: Site) -> None:
    site.move("n1", 7)
    others = (
        Guard("other", "mail", 1),
        Guard("lab", "web", 1),
        Guard("lab", "mail", 99),
        Guard("lab", "mail", far="x"),
    )
    site.parameters["name"] = f"{NAME} {SECOND_NAME}"
    for other in others:
        with site.on("n2"):
            zone.claim(msgspec.structs.replace(site.settings, names=(NAME,)), other, ["192.0.2.1"], force=True)
        site.names.until_points_at({"192.0.2.1"})
        assert site.start("n1", 8) == ELSEWHERE and other.holder in site.reason
        assert site.names.addresses() == {"192.0.2.1"} and site.names.addresses(SECOND_NAME) == site.public["n1"]
    with site.on("n2"):
        zone.claim(site.settings, Guard("lab", "mail"), force=True)
    site.settle("n1")


def test_a_takeover_by_hand_outranks_the_old_epoch_but_not_the_next(site: Site) -> None:
    site.move("n1", 7)
    site.move("n2", FIRST_MANUAL_EPOCH + 5)
    assert site.call("n1", later_s=60) == ELSEWHERE
    site.move("n1", 8)
    assert site.call("n2", later_s=60) == ELSEWHERE and site.names.addresses() == site.public["n1"]


def test_changes_by_hand_are_corrected_but_only_with_a_renewed_lease(site: Site, monkeypatch) -> None:
    site.move("n1", 1)
    site.names.add(NAME, "A", "192.0.2.1")
    lease = site.folder / f"{LEASE_FILE_PREFIX}mail"
    lease.write_bytes(msgspec.json.encode(LeaseTerms(epoch=1, requested_ns=0, absent={})))
    monkeypatch.setattr(monitor, "RENEWAL_S", 0.1)
    assert site.call("n1", later_s=30) == MOVING and "192.0.2.1" in site.names.addresses()
    lease.unlink()
    site.settle("n1")
    site.public["n1"], site.parameters["ttl_s"] = {"192.0.2.7"}, "7"  # A new configuration counts at once.
    site.settle("n1")
    site.parameters["ttl_s"] = "9"
    site.settle("n1")
    with site.on("n1"):
        assert zone.read(site.settings)[NAME].ttls_s == {9}


def test_aliases_and_wildcards(site: Site) -> None:
    site.names.add(SECOND_NAME, "CNAME", "mail")
    site.names.add("*", "TXT", '"v=spf1 -all"')
    site.move("n1", 1)
    assert site.names.addresses(SECOND_NAME) >= site.public["n1"]
    for name in (SECOND_NAME, "mail.example.org"):
        site.parameters["name"] = name
        assert site.call("n2", "validate-all") == SERVER and "CNAME" in site.reason
    site.parameters["name"] = f"www.{ZONE}"  # The key may not change this one.
    assert site.start("n1", 2) == ELSEWHERE


def test_a_hidden_primary_and_a_dead_resolver(monkeypatch) -> None:
    monkeypatch.setattr(updates, "TIMEOUT_S", 1.0)
    with boot(monkeypatch, "knot", "knot", hidden=True) as site:
        site.names.stop("cache")
        site.move("n1", 1)
        with site.on("n1"):
            assert list(servers.find(site.settings)) == [f"ns2.{ZONE}"]
        site.switch.isolate("ns1")
        assert site.start("n1", 2) == GOOD  # It remembers the servers, and all of them are right.
        assert site.call("n1", later_s=20) == SERVER


def test_a_server_that_cannot_be_asked_does_not_count_as_agreeing(site: Site) -> None:
    site.names.add("@", "NS", "ns1", "ns2", "ns.elsewhere.example.")
    site.start("n1", 1)
    site.names.until_points_at(site.public["n1"])
    assert site.call("n1", later_s=20) == ELSEWHERE and "ns.elsewhere.example" in site.reason
    site.parameters["name_servers"] = f"{site.names.v4('ns1')} {site.names.v6('ns2')}"
    assert site.call("n1") == GOOD


class Cloudflare(BaseHTTPRequestHandler):
    """The two calls of Cloudflare's API that the sample uses. The lab's primary serves the records."""

    numbers = count()

    def log_message(self, *_: object) -> None:
        pass

    def answer(self, code: int, result: object = None) -> None:
        self.send_response(code)
        self.end_headers()
        self.wfile.write(json.dumps({"success": code == 200, "result": result}).encode())

    def is_allowed(self) -> bool:
        return self.headers["Authorization"] == "Bearer right-token" and self.path.startswith("/zones/z1/dns_records")

    def do_GET(self) -> None:
        query, records = dict(parse_qsl(urlsplit(self.path).query)), self.server.records.values()
        found = [r for r in records if r["name"] == query["name.exact"] and query.get("type", r["type"]) == r["type"]]
        self.answer(200, found) if self.is_allowed() else self.answer(403)

    def do_POST(self) -> None:
        batch, records = json.loads(self.rfile.read(int(self.headers["Content-Length"]))), self.server.records
        if not self.is_allowed() or any(one["id"] not in records for one in batch["deletes"] + batch["patches"]):
            self.answer(400)
            return
        for one in batch["deletes"]:
            del records[one["id"]]
        for one in batch["patches"] + [one | {"id": str(next(self.numbers))} for one in batch["posts"]]:
            records[one["id"]] = one
        for kind in ("A", "AAAA"):
            self.server.names.add(NAME, kind, *(one["content"] for one in records.values() if one["type"] == kind))
        self.answer(200, {})


def test_the_sample_for_hosted_dns(site: Site, request) -> None:
    with site.on("ns1"):
        mock = HTTPServer((site.names.v4("ns1"), 80), Cloudflare)
    mock.records, mock.names = {}, site.names
    threading.Thread(target=mock.serve_forever, daemon=True).start()
    request.addfinalizer(lambda: (mock.shutdown(), mock.server_close()))
    program = Path(shutil.copy(ROOT / "etc/providers/cloudflare-dns", site.folder))
    site.parameters |= {"provider": "command", "command": str(program)}
    site.file.write_text(right := f"zone_id = z1\ntoken = right-token\nurl = http://{site.names.v4('ns1')}\n")

    assert site.call("n2", "validate-all") == SERVER  # The program is not in /etc/hamail/providers.
    site.patch.setattr(zone, "COMMAND_PATTERN", re.compile(re.escape(str(program))))
    assert site.call("n2", "validate-all") == GOOD and not mock.records
    site.move("n1", 1)
    with site.on("n1"):
        seen_by_n1 = zone.read(site.settings)
    site.public["n2"] = {site.names.v4("n2")}
    site.move("n2", 2)
    assert site.call("n1", later_s=60) == ELSEWHERE
    with site.on("n1"):
        with pytest.raises(ProviderError):
            zone.claim(site.settings, Guard("lab", "mail", 1), ["192.0.2.1"], seen=seen_by_n1)
        zone.claim(site.settings, far := Guard("lab", "mail", far="oslo"), ["192.0.2.9"], force=True)
        site.names.until_points_at({"192.0.2.9"})
        assert site.call("n2", later_s=60) == ELSEWHERE and far.holder in site.reason
        zone.claim(site.settings, Guard("lab", "mail", 2), force=True)
    site.settle("n2")

    site.file.write_text(right.replace("right", "wrong"))
    assert site.call("n1", "validate-all") == SERVER and "403" in site.reason
    site.file.write_text(right)
    program.chmod(0o777)
    assert site.call("n1", "validate-all") == SERVER
