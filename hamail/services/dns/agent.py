"""The resource agent hamail:dns, which points names at the active node (ADR 59).

Only the monitor uses the network, so that no start or stop waits for a name server. The executor runs it as soon as the
group is up, and repeats it soon for as long as it reports a problem.
"""

import ipaddress
import signal
import zlib
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from hamail.core.model.base import FIRST_MANUAL_EPOCH
from hamail.core.model.dns_names import ADDRESSES
from hamail.core.model.hosting_provider import COMMAND, COMMANDS_FOLDER
from hamail.core.model.resource_reports import CAUSE_NAME_ELSEWHERE, CAUSE_NAME_MOVING, CAUSE_NAME_SERVER
from hamail.ocf import saved_state
from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code
from hamail.ocf.parameters import Kind, Parameter
from hamail.ocf.trouble import Trouble
from hamail.services.dns import zone
from hamail.services.dns.settings import TTL_S, Guard, Settings
from hamail.services.vip import lease
from hamail.services.vip.provider.api import ProviderError, ProviderMisconfigured, load_note, save_notes
from hamail.system.processes import boottime_s

RENEWAL_S = 10.0


class Progress(Struct):
    """What the monitor remembers from the resource's start on."""

    mark: int = 0  # A checksum of the parameters and their files at the last check, or 0 before the first.
    due_s: float = 0.0
    troubled_s: float = 0.0  # When the current problem began, or 0.
    agreed: str = ""  # The names and addresses that all servers have confirmed, unless one has contradicted since.
    written: Guard | None = None
    servers: dict[str, list[str]] = {}


def _note(call: Call) -> str:
    return f"dns-{call.meta('hamail_group')}-{call.environ.get('OCF_RESOURCE_INSTANCE')}"


def _settings(call: Call) -> Settings:
    return Settings.of({name: str(value) for name, value in call.values.items()})


def _addresses(call: Call) -> list[str]:
    pairs = (word.partition("=") for word in call.text(ADDRESSES).split())
    return [str(ipaddress.ip_address(address)) for node, _, address in pairs if node == call.meta("on_node")]


def start(call: Call) -> None:
    save_notes(_note(call), Progress(servers=load_note(_note(call), Progress).servers))
    if not call.meta("hamail_resources"):  # An executor of 0.2.0 accepts a start only if it leaves a process.
        saved_state.start_background(_note(call), signal.pause)
    raise Trouble(CAUSE_NAME_MOVING, f"{' and '.join(_settings(call).names)} may still point elsewhere")


def _claim(call: Call, settings: Settings, addresses: list[str], state: Progress) -> None:
    seen = zone.read(settings)
    guard = Guard(call.meta("hamail_cluster"), call.meta("hamail_group"), call.epoch or 0)
    if guard.epoch >= FIRST_MANUAL_EPOCH:  # A takeover by hand ranks just above the epoch that it has found.
        before = [state.written] if state.written else [g for found in seen.values() for g in found.guards]
        epoch = max((other.epoch for other in before if guard.has_same_holder(other)), default=0)
        guard = replace(guard, epoch=epoch, takeover=guard.epoch)
    if astray := [name for name, found in seen.items() if found.addresses != set(addresses)]:
        state.agreed = ""
    if state.mark and zone.outdated(settings, seen, guard, addresses):
        if not lease.wait_for_renewal(call, RENEWAL_S):  # This node may have been paused, and replaced meanwhile.
            raise ProviderError(lease.NOT_RENEWED)
        for name in (name for name in astray if seen[name].texts == (str(guard),)):
            call.warn(f"{name} pointed at {' and '.join(sorted(seen[name].addresses)) or 'nothing'}; correcting that")
    zone.claim(settings, guard, addresses, seen=seen)
    state.written = guard


def _check(call: Call, settings: Settings, addresses: list[str], state: Progress) -> tuple[list[str], bool]:
    """Correct the names, and ask all servers. Return the problems, and whether only a person can solve one of them."""
    from hamail.services.dns import servers

    problems = list[str]()
    lasting = False
    wanted = repr((settings.names, addresses))
    state.agreed = wanted if state.agreed == wanted else ""
    try:
        _claim(call, settings, addresses, state)
    except ProviderError as error:
        problems = [error.reason]
        lasting = isinstance(error, ProviderMisconfigured)
    try:
        state.servers = servers.find(settings, state.servers)
    except ProviderError as error:
        return [*problems, error.reason], lasting
    others = [answer for answer in servers.survey(settings, state.servers) if answer.disagreement(addresses)]
    if not others or not all(answer.error for answer in others):
        state.agreed = "" if others else wanted
    return [*problems, *dict.fromkeys(answer.disagreement(addresses) for answer in others)], lasting


def monitor(call: Call) -> Code | None:
    if call.probe:
        return Code.NOT_RUNNING  # Nothing of it ever has to be cleaned up.
    settings = _settings(call)
    addresses = _addresses(call)
    state = load_note(_note(call), Progress)
    began_s = boottime_s()
    names = " and ".join(settings.names)
    node = call.meta("on_node")
    if not addresses:
        raise Trouble(CAUSE_NAME_ELSEWHERE, f"{names} cannot point at {node}, which has no public_address")
    files = (Path(file) for file in (settings.credentials_file, settings.command) if file)
    mark = zlib.crc32(repr((call.values, saved_state.fingerprint(*files))).encode())
    if mark == state.mark and began_s < state.due_s:
        return None
    problems, lasting = _check(call, settings, addresses, state)
    state.mark = mark
    state.troubled_s = (state.troubled_s or began_s) if problems else 0.0
    state.due_s = 0.0 if problems else began_s + call.number("check_interval_s")
    save_notes(_note(call), state)
    overdue = lasting or boottime_s() - state.troubled_s >= call.number("wait_s")
    why = "; ".join(problems)
    if problems and not state.agreed:
        cause = CAUSE_NAME_ELSEWHERE if overdue else CAUSE_NAME_MOVING
        raise Trouble(cause, f"{names} should point at {node}, but {why}")
    if problems and overdue:
        raise Trouble(CAUSE_NAME_SERVER, f"{names} was last seen to point at {node}, but {why}")
    return None


def validate(call: Call) -> None:
    if call.preparing:
        return
    settings = _settings(call)
    try:
        zone.provider(settings).check()
    except ProviderError as error:  # Any other exit code would count as "this node could not take over".
        raise Trouble(CAUSE_NAME_SERVER, f"{' and '.join(settings.names)} could not be changed: {error}") from None


def _seconds(name: str, short: str, default: int) -> Parameter:
    return Parameter(name=name, short=f"{short}, in seconds", kind=Kind.INTEGER, default=str(default), minimum=1)


AGENT = Agent(
    name="dns",
    version="1.0",
    short="Names in the DNS that point at the active node",
    long="Sets the A and AAAA records of names to the active node's public_address, and checks every authoritative "
    "server. A problem raises an alert, and never stops or moves the group. Works only under hamail.",
    parameters=(
        Parameter(name="name", short="the names, separated by spaces", required=True, unique=True),
        _seconds("ttl_s", "how long clients may keep an address", TTL_S),
        Parameter(name="credentials_file", short="file with the primary, the zone and the key, or the program's input"),
        Parameter(name="provider", short=f'"{COMMAND}" for hosted DNS; the default is dynamic updates'),
        Parameter(name="command", short=f"program in {COMMANDS_FOLDER} that reads and changes the records"),
        Parameter(name="name_servers", short="addresses of the servers to check; the default is the zone's NS records"),
        _seconds("wait_s", "how long the servers may take to agree before an alert is raised", 20),
        _seconds("check_interval_s", "how often the servers are asked while all is well", 30),
        Parameter(name=ADDRESSES, short="set by hamail from each node's public_address"),
    ),
    start=Action(run=start, timeout_s=5),
    stop=Action(run=lambda call: saved_state.kill_background(_note(call)), timeout_s=5),
    monitor=Action(run=monitor, timeout_s=60, interval_s=10, depth=0),
    validate=Action(run=validate, timeout_s=10),
)
