"""Real name servers for the lab: the primary `ns1`, the secondary `ns2`, and Unbound as the clients' `cache`.

Each is a host of its own on the lab's switch, so `switch.drop("ns1", "ns2")` makes the secondary stale. The programs
come from a layer of the lab's images, and nothing is installed on this machine. `Lab.down` removes them too.

    names = NameServers(lab.switch, lab.folder).up()    # after lab.up
    names.install(lab.nodes["n1"].root)                 # the credentials file, and the resolver
    names.add("@", "MX", "10 n1", "10 n2")
    names.addresses(NAME, "cache")
"""

import base64
import ipaddress
import os
import sqlite3
import subprocess
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import dns.exception
import dns.message
import dns.name
import dns.query
import dns.rcode
import dns.reversename
import dns.tsig
import dns.update

from tests.lab.cgroup import HIERARCHIES, Cgroup
from tests.lab.image import Images
from tests.lab.kernel import in_netns
from tests.lab.lab import LabError, top_folder
from tests.lab.node import ENVIRONMENT
from tests.lab.switch import Switch

ZONE = "example.test"
NAME, SECOND_NAME = f"mail.{ZONE}", f"imap.{ZONE}"  # hamail's key may change these two.
ZONES = (ZONE, "88.10.in-addr.arpa", "8.8.d.f.ip6.arpa")
AUTHORITATIVE = ("ns1", "ns2")
TTL_S = 5
CREDENTIALS = "/etc/hamail/secrets/dns"
RESOURCE = f"""
[groups.mail.resources.name]
agent = "hamail:dns"
parameters = {{ name = "{NAME}", ttl_s = {TTL_S}, credentials_file = "{CREDENTIALS}" }}
"""
START_S = 60.0
POLL_S = 0.05

# The server sees its folder as /tmp.
ENTER = """set -e
mount -t overlay layer -o ro,lowerdir="$LOWER" "$FOLDER/root"
mount --bind "$FOLDER" "$FOLDER/root/tmp"
mount --rbind /dev "$FOLDER/root/dev"
mount -t proc proc "$FOLDER/root/proc"
exec chroot "$FOLDER/root" /bin/sh -e -c "cd /tmp; . ./start"
"""


class NameServers:
    """Any process can use servers that another one has started, because all that they need is in `folder`."""

    def __init__(self, switch: Switch, folder: Path) -> None:
        self.switch, self.folder = switch, folder / "names"
        self.v4 = switch.addresses.v4

    def v6(self, host: str) -> str:
        """Return the host's IPv6 address as a name server spells it."""
        return str(ipaddress.ip_address(self.switch.addresses.v6(host)))

    def up(self, primary: str = "bind", secondary: str = "bind", hidden: bool = False) -> "NameServers":
        """The primary is "bind", "knot" or "pdns", and the secondary one of the first two. `hidden`: see `_zone`."""
        self.folder.mkdir(parents=True, exist_ok=True)
        layers = Images(top_folder() / "images", print).name_servers()
        (self.folder / "layers").write_text(":".join(map(str, layers)))
        for key in ("hamail", "admin"):
            (self.folder / key).write_bytes(base64.b64encode(os.urandom(32)))
        for host, kind in (("ns1", primary), ("ns2", secondary), ("cache", "unbound")):
            self.switch.attach(host)
            (self.folder / host / "root").mkdir(parents=True)
            files = {zone: self._zone(zone, hidden) for zone in ZONES if host == "ns1"}
            for name, text in (files | getattr(self, f"_{kind}")(host)).items():
                (self.folder / host / name).write_text(text)
            self.start(host)
        return self

    def start(self, host: str) -> None:
        group = Cgroup(f"{self.switch.prefix}-{host}")
        group.create()
        enter = "".join(f"echo $$ >{root}/{group.name}/cgroup.procs; " for root in HIERARCHIES)
        private = ["nsenter", f"--net={self._netns(host)}", "unshare", "--mount", "--propagation", "private"]
        where = {"LOWER": (self.folder / "layers").read_text(), "FOLDER": str(self.folder / host)}
        with (log := self.folder / f"{host}.log").open("ab") as output:
            subprocess.run(
                ["setsid", "--fork", "sh", "-e", "-c", f'{enter}exec "$@"', "-", *private, "sh", "-c", ENTER],
                env=ENVIRONMENT | where,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                check=True,
            )
        try:
            self.until(lambda: all(self.ask(f"{zone}.", "SOA", host) for zone in ZONES), START_S)
        except LabError:
            raise LabError(f"{host} did not start:\n{log.read_text()[-3000:]}") from None

    def stop(self, host: str) -> None:
        """Kill the server. Its host stays, so it refuses connections; `switch.isolate` makes it silent instead."""
        group = Cgroup(f"{self.switch.prefix}-{host}")
        group.kill()
        group.remove()

    def down(self) -> None:
        for host in (*AUTHORITATIVE, "cache"):
            self.stop(host)

    # For the nodes

    def secret(self, key: str = "hamail") -> str:
        return (self.folder / key).read_text()

    def credentials(self) -> str:
        return f"server = {self.v4('ns1')}\nzone = {ZONE}\nkey = hamail\nsecret = {self.secret()}\n"

    def install(self, root: Path, resolver: bool = True) -> None:
        """Write the credentials file into a node's root. With `resolver`, the node also asks the cache."""
        file = root / CREDENTIALS.lstrip("/")
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        file.touch(0o600)
        file.write_text(self.credentials())
        if resolver:
            (root / "etc/resolv.conf").unlink(missing_ok=True)
            (root / "etc/resolv.conf").write_text(f"nameserver {self.v4('cache')}\n")

    # From outside hamail. A name without a final dot may leave out the zone.

    def ask(self, name: str, kind: str, host: str = "ns1") -> set[str] | None:
        """Return the records as text, or None if the server gives no answer. No fault of the switch hinders this."""
        query = dns.message.make_query(_full(name), kind)
        try:
            with in_netns(self._netns(host)):
                reply = dns.query.udp(query, self.v4(host), 0.5)
        except (dns.exception.Timeout, OSError):
            return None
        if reply.rcode() not in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN):
            return None
        return {str(record).strip('"') for found in reply.answer for record in found}

    def addresses(self, name: str = NAME, host: str = "ns1") -> set[str]:
        return {address for kind in ("A", "AAAA") for address in self.ask(name, kind, host) or ()}

    def guard(self, name: str = NAME) -> dict[str, str]:
        """Return the words of the name's guard on the primary, such as {"cluster": "lab", "epoch": "2"}."""
        return dict(word.split("=") for text in self.ask(f"_hamail.{name}", "TXT") for word in text.split())

    def add(self, name: str, kind: str, *values: str) -> None:
        """Replace the records of this name and type, as an administrator would. No values: delete them."""
        full = _full(name)
        zone = next(zone for zone in ZONES if full.is_subdomain(dns.name.from_text(zone)))
        update = dns.update.UpdateMessage(zone, keyring=dns.tsig.Key("admin", self.secret("admin")))
        update.delete(full, kind)
        for value in values:
            update.add(full, TTL_S, kind, value)
        with in_netns(self._netns("ns1")):
            if code := dns.query.tcp(update, self.v4("ns1"), 20).rcode():
                raise LabError(f"the primary refuses {name} {kind}: {dns.rcode.to_text(code)}")

    def add_ptr(self, address: str, name: str) -> None:
        self.add(str(dns.reversename.from_address(address)), "PTR", str(_full(name)))

    def until(self, condition: Callable[[], object], seconds: float = 30) -> float:
        """Wait for the condition, and return how many seconds that took."""
        began_s = time.monotonic()
        while not condition():
            if time.monotonic() - began_s > seconds:
                said = {host: self.addresses(NAME, host) for host in (*AUTHORITATIVE, "cache")}
                raise LabError(f"waited {seconds:.0f} s in vain; {NAME} is {said}")
            time.sleep(POLL_S)
        return time.monotonic() - began_s

    def until_points_at(self, wanted: set[str], *hosts: str, seconds: float = 30) -> float:
        """Wait until NAME has exactly these addresses on these hosts, by default on both authoritative servers."""
        return self.until(lambda: all(self.addresses(NAME, h) == wanted for h in hosts or AUTHORITATIVE), seconds)

    def _netns(self, host: str) -> str:
        return f"/run/netns/{self.switch.namespace_of(host)}"

    # The files of each kind of server. docs/reference/addresses.md shows the same settings for the key `hamail`.

    def _zone(self, zone: str, hidden: bool) -> str:
        """A `hidden` primary is not in the NS records. A secondary that has missed a change asks again after 5 s."""
        lines = [f"$ORIGIN {zone}.", f"$TTL {TTL_S}", f"@ SOA ns1.{ZONE}. root.{ZONE}. 1 5 5 86400 1"]
        lines += [f"@ NS {host}.{ZONE}." for host in AUTHORITATIVE[hidden:]]
        for host in (*AUTHORITATIVE, "n1", "n2", "n3") if zone == ZONE else ():
            lines += [f"{host} A {self.v4(host)}", f"{host} AAAA {self.v6(host)}"]
        return "\n".join(lines) + "\n"

    def _bind(self, host: str) -> dict[str, str]:
        grants = "".join(f"grant hamail name {n}. A AAAA; grant hamail name _hamail.{n}. TXT; " for n in _GRANTED)
        role = f"type primary; update-policy {{ {grants}grant admin zonesub ANY; }};"
        role = role if host == "ns1" else f"type secondary; primaries {{ {self.v4('ns1')}; }};"
        notify = f"explicit; also-notify {{ {self.v4('ns2')}; }}" if host == "ns1" else "no"
        text = f"""options {{ directory "/tmp"; pid-file none; session-keyfile none; listen-on {{ any; }};
            listen-on-v6 {{ any; }}; recursion no; dnssec-validation no; notify {notify}; allow-transfer {{ any; }};
            min-refresh-time 5; min-retry-time 5; max-cache-size 2m; }}; controls {{ }};\n"""
        text += "".join(f'key {k} {{ algorithm hmac-sha256; secret "{self.secret(k)}"; }};\n' for k in _KEYS)
        text += "".join(f'zone {zone} {{ file "{zone}"; {role} }};\n' for zone in ZONES)
        return {"conf": text, "start": "exec named -g -n 1 -c /tmp/conf"}

    def _knot(self, host: str) -> dict[str, str]:
        role = "notify: peer" if host == "ns1" else "master: peer"
        keys = "".join(f"  - id: {k}\n    algorithm: hmac-sha256\n    secret: {self.secret(k)}\n" for k in _KEYS)
        text = f"""server:
    rundir: /tmp
    listen: [ {self.v4(host)}, {self.v6(host)} ]
    udp-workers: 1
    tcp-workers: 1
    background-workers: 1
database:
    storage: /tmp
key:
{keys}remote:
  - id: peer
    address: {self.v4("ns2" if host == "ns1" else "ns1")}
acl:
  - id: hamail
    key: hamail
    action: update
    update-type: [A, AAAA, TXT]
    update-owner: name
    update-owner-match: equal
    update-owner-name: [{", ".join(f"{n}., _hamail.{n}." for n in _GRANTED)}]
  - id: admin
    key: admin
    action: update
  - id: copy
    address: 10.88.0.0/16
    action: [transfer, notify]
template:
  - id: default
    storage: /tmp
    file: "%s"
    acl: [hamail, admin, copy]
    {role}
zone:
"""
        return {"conf": text + "".join(f"  - domain: {zone}\n" for zone in ZONES), "start": "exec knotd -c /tmp/conf"}

    def _pdns(self, host: str) -> dict[str, str]:
        layer = Path((self.folder / "layers").read_text().split(":")[0])
        with closing(sqlite3.connect(self.folder / host / "db")) as database:
            schema = (layer / "usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql").read_text()
            database.executescript(f"PRAGMA synchronous = OFF; {schema}")
        settings = f"""launch=gsqlite3 gsqlite3-database=/tmp/db gsqlite3-dnssec=yes socket-dir=/tmp primary=yes
            local-address={self.v4(host)},{self.v6(host)} security-poll-suffix= allow-axfr-ips=10.88.0.0/16
            only-notify= also-notify={self.v4("ns2")} dnsupdate=yes allow-dnsupdate-from=0.0.0.0/0,::/0"""
        steps = [f"import-tsig-key {key} hmac-sha256 {self.secret(key)}" for key in _KEYS]
        for zone in ZONES:
            steps += [f"load-zone {zone} {zone}", f"set-kind {zone} primary", f"set-meta {zone} NOTIFY-DNSUPDATE 1"]
            steps.append(f"set-meta {zone} TSIG-ALLOW-DNSUPDATE hamail admin")
        once = "".join(f"pdnsutil --config-dir=/tmp {step}; " for step in steps)
        start = f"[ -e loaded ] || {{ {once}: >loaded; }}; exec pdns_server --config-dir=/tmp"
        return {"pdns.conf": "\n".join(settings.split()) + "\n", "start": start}

    def _unbound(self, host: str) -> dict[str, str]:
        """It knows only the lab's zones, and says that no other name exists."""
        text = f"""server:
            interface: {self.v4(host)}
            access-control: 0.0.0.0/0 allow
            username: ""
            chroot: ""
            pidfile: ""
            use-syslog: no
            module-config: "iterator"
            infra-host-ttl: 5
            local-zone: "." static\n"""
        text += "".join(f'local-zone: "{zone}." transparent\n' for zone in ZONES)
        stubs = "".join(f"stub-addr: {self.v4(server)}\n" for server in AUTHORITATIVE)
        text += "".join(f"stub-zone:\nname: {zone}\n{stubs}" for zone in ZONES)
        return {"conf": text, "start": "exec unbound -d -c /tmp/conf"}


_KEYS, _GRANTED = ("hamail", "admin"), (NAME, SECOND_NAME)


def _full(name: str) -> dns.name.Name:
    return dns.name.from_text(name, dns.name.root if name.endswith(ZONE) else dns.name.from_text(ZONE))
