"""A mock of four providers' APIs, after their published descriptions. They share one floating address.

Each API is below its own path: /hetzner-cloud, /hetzner-robot, /ovh and /aws-route, named like the examples in
etc/providers, whose server names and placeholder credentials it accepts. Hetzner Cloud's is also at its real path, /v1.
"""

import base64
import hashlib
import hmac
import json
import re
import ssl
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, quote

from tests import ROOT

EXAMPLES = ROOT / "etc/providers"
ADDRESS, ROUTED = "203.0.113.10", "192.168.77.10"
SERVERS = {
    "hetzner-cloud": {"n1": "4711", "n2": "4712", "stranger": "4799"},
    "hetzner-robot": {"n1": "198.51.100.11", "n2": "198.51.100.12", "stranger": "198.51.100.99"},
    "ovh": {"n1": "ns3011111.ip-198-51-100.eu", "n2": "ns3022222.ip-198-51-100.eu", "stranger": "vps-99.vps.ovh.net"},
    "aws-route": {"n1": "eni-0a1b2c3d4e5f60011", "n2": "eni-0a1b2c3d4e5f60012", "stranger": "eni-99"},
}
TOKEN = "API-TOKEN-WITH-READ-AND-WRITE"
ROBOT_LIMITS = {"GET /failover": 100, "POST /failover": 50, "GET /server": 200}  # in an hour
OVH_AHEAD_S = 1000  # its clock is not ours
Answer = tuple[int, object]


def example_credentials(name: str) -> str:
    """As the comment of the example shows them."""
    return "".join(re.findall(r"(?m)^#     (\w+ = .*\n)", (EXAMPLES / f"{name}.toml").read_text()))


def certificate(folder: Path, host: str) -> Path:
    """Self-signed; its key is beside it."""
    words = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=provider -keyout provider.key -out provider.pem".split()
    name = f"IP:{host}" if host[0].isdigit() else f"DNS:{host}"
    subprocess.run([*words, "-addext", f"subjectAltName={name}"], cwd=folder, check=True, capture_output=True)
    return folder / "provider.pem"


@dataclass
class Move:
    to: str
    due_s: float
    fails: bool
    over: bool = False


class Provider:
    """Tests set the attributes. `pause` lets time pass inside a request."""

    def __init__(self, host: str = "127.0.0.1", tls: Path | None = None, port: int = 0) -> None:
        self.clock: Callable[[], float] = time.monotonic
        self.pause: Callable[[float], None] = time.sleep
        self.on_move: Callable[[str], None] = lambda _node: None
        self.at = ""
        self.cloud_address = ADDRESS
        self.main_ips = dict(SERVERS["hetzner-robot"])
        self.move_s = 0.0
        self.read_only = self.moves_fail = self.filters_packets = False
        self.broken: Answer | None = None  # every request gets this
        self.limited = 0  # Hetzner Cloud refuses this many more requests as too frequent.
        self.silent = ""  # requests with this method take effect, but get no answer
        self.used: Counter[str] = Counter()  # of Robot's limits
        self.requests: list[str] = []
        self.moves: list[Move] = []
        self._lock, self._closed = threading.RLock(), threading.Event()
        self._server = ThreadingHTTPServer((host, 0), _Handler, bind_and_activate=False)
        self._server.socket.bind((host, port))  # server_bind would look the host's name up
        self._server.server_activate()
        self._server.provider = self
        self.url = f"http{'s' if tls else ''}://{host}:{self._server.socket.getsockname()[1]}"
        if tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(tls, tls.with_suffix(".key"))
            self._server.socket = context.wrap_socket(self._server.socket, True, do_handshake_on_connect=False)
        self._server.handle_error = lambda *_: None  # clients hang up, and refuse certificates
        self._server.service_actions = self.settle
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()

    def close(self) -> None:
        self._closed.set()
        self._server.shutdown()
        self._server.server_close()

    def begin(self, node: str, after_s: float | None = None) -> int:
        """Also for what others order. Returns the number of the task."""
        with self._lock:
            self.moves.append(Move(node, self.clock() + (self.move_s if after_s is None else after_s), self.moves_fail))
            self.settle()
            return len(self.moves)

    def settle(self) -> None:
        with self._lock:
            for move in (move for move in self.moves if not move.over and move.due_s <= self.clock()):
                if not move.fails:
                    self.on_move(move.to)
                    self.at = move.to
                move.over = True

    @property
    def locked(self) -> bool:
        return not all(move.over for move in self.moves)

    def answer(self, request: BaseHTTPRequestHandler, body: str) -> Answer | None:
        _, name, path = request.path.split("/", 2)
        self.requests.append(f"{request.command} /{path}")
        self.settle()
        api = {"hetzner-cloud": _cloud, "v1": _cloud, "hetzner-robot": _robot, "ovh": _ovh, "aws-route": _aws}[name]
        found = self.broken or api(self, request, f"{request.command} /{path}", body)
        if request.command == self.silent:
            self._closed.wait()
            return None
        return found


class _Handler(BaseHTTPRequestHandler):
    def serve(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        if found := self.server.provider.answer(self, body):
            data = (found[1] if isinstance(found[1], str) else json.dumps(found[1])).encode()
            self.send_response(found[0])
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

    do_GET = do_POST = do_PUT = serve

    def log_message(self, *_: object) -> None:
        pass


def _node(api: str, server: object) -> str:
    return next((node for node, name in SERVERS[api].items() if name == str(server)), "")


def _error(status: int, code: str, message: str) -> Answer:
    return status, {"error": {"code": code, "message": message}}


def _cloud(p: Provider, request: BaseHTTPRequestHandler, asked: str, body: str) -> Answer:
    if request.headers["Authorization"] != f"Bearer {TOKEN}":
        return _error(401, "unauthorized", f"unable to authenticate {request.headers['Authorization']}")
    if p.read_only and request.command != "GET":
        return _error(403, "token_readonly", "the token is only allowed to perform GET requests")
    if p.limited:
        p.limited -= 1
        return _error(429, "rate_limit_exceeded", "limit reached")
    ours = {"id": 42, "ip": p.cloud_address, "server": int(SERVERS["hetzner-cloud"][p.at]) if p.at else None}
    if asked.startswith("GET /floating_ips?"):
        first, other = asked.endswith("page=1"), {"id": 41, "ip": "2001:db8:1::/64", "server": None}
        return 200, {"floating_ips": [other if first else ours], "meta": {"pagination": {"next_page": first and 2}}}
    if asked.startswith("GET /servers?"):
        ids = SERVERS["hetzner-cloud"]
        servers = [{"id": int(ids[node]), "public_net": {"ipv4": {"ip": ip}}} for node, ip in p.main_ips.items()]
        return 200, {"servers": servers, "meta": {"pagination": {"next_page": None}}}
    if asked == "PUT /floating_ips/42":
        return 200, {"floating_ip": ours}
    if asked == "POST /floating_ips/42/actions/assign":
        server = json.loads(body)["server"]
        if not isinstance(server, int) or not (node := _node("hetzner-cloud", server)):
            return _error(404, "not_found", "server not found")
        if p.locked:
            return _error(423, "locked", "another action is running")
        if node == p.at:
            return _error(422, "floating_ip_assigned", "floating IP is already assigned")
        return 201, {"action": {"id": p.begin(node), "status": "running"}}
    if found := re.fullmatch(r"GET /actions/(\d+)", asked):
        move = p.moves[int(found[1]) - 1]
        status = "running" if not move.over else "error" if move.fails else "success"
        return 200, {"action": {"status": status, "error": {"message": "Action failed"} if status == "error" else None}}
    if node := _node("hetzner-cloud", asked.removeprefix("GET /servers/")):
        return 200, {"server": {"public_net": {"ipv4": {"ip": p.main_ips[node]}}}}
    return _error(404, "not_found", "not found")


def _robot(p: Provider, request: BaseHTTPRequestHandler, asked: str, body: str) -> Answer:
    if request.headers["Authorization"] != "Basic " + base64.b64encode(b"WEBSERVICE-USER:WEBSERVICE-PASSWORD").decode():
        return _error(401, "UNAUTHORIZED", "Unauthorized")
    kind = asked.removesuffix("/203.0.113.8")
    if kind not in ROBOT_LIMITS or asked == "POST /failover":
        return _error(404, "NOT_FOUND", "Failover IP not found")
    p.used[kind] += 1
    if p.used[kind] > ROBOT_LIMITS[kind]:
        return _error(403, "RATE_LIMIT_EXCEEDED", "rate limit exceeded")
    if kind == "GET /server":
        return 200, [{"server": {"server_ip": ip, "server_ipv6_net": None}} for ip in p.main_ips.values()]
    if request.command == "POST":
        if not (node := _node("hetzner-robot", dict(parse_qsl(body)).get("active_server_ip"))):
            return _error(404, "FAILOVER_NEW_SERVER_NOT_FOUND", "Destination server not found")
        if p.locked:
            return _error(409, "FAILOVER_LOCKED", "Switching the failover IP is blocked by another active request")
        if node == p.at:
            return _error(409, "FAILOVER_ALREADY_ROUTED", "The failover IP is already routed to the selected server")
        p.begin(node)
        p.pause(p.move_s)
        p.settle()
        if p.moves_fail:
            return _error(500, "FAILOVER_FAILED", "Due to an internal error switching the failover IP failed")
    subnet = {"ip": "203.0.113.8", "netmask": "255.255.255.248", "active_server_ip": SERVERS["hetzner-robot"].get(p.at)}
    return 200, {"failover": subnet} if request.command == "POST" else [{"failover": subnet}]


def _ovh(p: Provider, request: BaseHTTPRequestHandler, asked: str, body: str) -> Answer:
    now_s, stamp = int(time.time()) + OVH_AHEAD_S, request.headers.get("X-Ovh-Timestamp", "0")
    if asked == "GET /auth/time":
        return 200, now_s
    if (request.headers["X-Ovh-Application"], request.headers["X-Ovh-Consumer"]) != ("APPLICATION-KEY", "CONSUMER-KEY"):
        return 403, {"errorCode": "INVALID_CREDENTIAL", "message": "This credential is not valid"}
    signed = f"APPLICATION-SECRET+CONSUMER-KEY+{request.command}+{p.url}{request.path}+{body}+{stamp}"
    signature = "$1$" + hashlib.sha1(signed.encode()).hexdigest()
    if request.headers["X-Ovh-Signature"] != signature or abs(now_s - int(stamp)) > OVH_AHEAD_S / 2:
        return 400, {"errorCode": "INVALID_SIGNATURE", "message": "Invalid signature"}
    block, names = "/ip/" + quote(f"{ADDRESS}/32", safe=""), SERVERS["ovh"]
    rules = [{"method": "GET", "path": "/ip*"}, {"method": "GET" if p.read_only else "POST", "path": "/ip/*"}]
    plain = {
        "GET /auth/currentCredential": {"rules": rules},
        f"GET /ip?ip={ADDRESS}": [f"{ADDRESS}/32"],
        f"GET {block}": {"routedTo": {"serviceName": names.get(p.at)}},
        f"GET {block}/move": {"vps": None, "dedicatedServer": [{"service": names[n]} for n in names if n != p.at]},
    }
    if asked in plain:
        return 200, plain[asked]
    if asked.startswith(f"GET {block}/task/"):
        move = p.moves[int(asked.rpartition("/")[2]) - 1]
        return 200, {"status": "doing" if not move.over else "ovhError" if move.fails else "done", "comment": None}
    if asked != f"POST {block}/move" or not (node := _node("ovh", json.loads(body)["to"])):
        return 404, {"message": "This service does not exist"}
    if p.read_only:
        return 403, {"errorCode": "NOT_GRANTED_CALL", "message": "This call has not been granted"}
    return (409, {"message": "A task is already running"}) if p.locked else (200, {"taskId": p.begin(node)})


def _aws(p: Provider, request: BaseHTTPRequestHandler, _asked: str, body: str) -> Answer:
    def error(status: int, code: str) -> Answer:
        return status, f"<Response><Errors><Error><Code>{code}</Code><Message>no</Message></Error></Errors></Response>"

    given = dict(parse_qsl(body))
    action, node = given["Action"], _node("aws-route", given.get("NetworkInterfaceId"))
    if not _signed_for_aws(request, body):
        return error(401, "AuthFailure")
    if given.get("RouteTableId", given.get("RouteTableId.1")) not in (None, "rtb-0a1b2c3d4e5f60001"):
        return error(400, "InvalidRouteTableID.NotFound")
    if action == "DescribeRouteTables":
        target = f"<networkInterfaceId>{SERVERS['aws-route'][p.at]}</networkInterfaceId>" if p.at else ""
        routes = {f"{ROUTED}/32": target, "0.0.0.0/0": "<networkInterfaceId>eni-nat</networkInterfaceId>"}
        inner = "".join(
            f"<item>\n<destinationCidrBlock>{d}</destinationCidrBlock>\n{t}</item>" for d, t in routes.items()
        )
    elif action == "DescribeNetworkInterfaces":
        if not _node("aws-route", given["NetworkInterfaceId.1"]):
            return error(400, "InvalidNetworkInterfaceID.NotFound")
        inner = f"<sourceDestCheck>{str(p.filters_packets).lower()}</sourceDestCheck>"
    elif p.read_only:
        return error(403, "UnauthorizedOperation")
    elif given.get("DryRun") == "true":
        return error(412, "DryRunOperation")
    elif not node or given["DestinationCidrBlock"] != f"{ROUTED}/32":
        return error(400, "InvalidParameterValue")
    else:
        p.begin(node)
        inner = "<return>true</return>"
    return 200, f'<{action}Response xmlns="http://ec2.amazonaws.com/doc/2016-11-15/">{inner}</{action}Response>'


def _signed_for_aws(request: BaseHTTPRequestHandler, body: str) -> bool:
    """Signature Version 4."""
    pattern = r"Credential=ACCESS-KEY-ID/(\d+/eu-central-1/ec2/aws4_request), *SignedHeaders=(.*), *Signature=(\w+)"
    if not (found := re.search(pattern, request.headers.get("Authorization", ""))):
        return False
    scope, names, signature = found.groups()
    headers = "".join(f"{name}:{request.headers[name]}\n" for name in names.split(";"))
    canonical = "\n".join(("POST", request.path, "", headers, names, hashlib.sha256(body.encode()).hexdigest()))
    text = (
        f"AWS4-HMAC-SHA256\n{request.headers['X-Amz-Date']}\n{scope}\n{hashlib.sha256(canonical.encode()).hexdigest()}"
    )
    key = b"AWS4SECRET-ACCESS-KEY"
    for part in (*scope.split("/"), text):
        key = hmac.digest(key, part.encode(), "sha256")
    return key.hex() == signature
