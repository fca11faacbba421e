"""The resource agent hamail:dns, which points names at the active node (ADR 59).

Only the monitor uses the network, so that no start or stop waits for a name server. The executor runs it as soon as the
group is up, and repeats it soon for as long as it reports a problem.
"""

from hamail.core.model.dns_names import ADDRESSES
from hamail.core.model.hosting_provider import COMMAND, COMMANDS_FOLDER
from hamail.core.model.resource_reports import CAUSE_NAME_MOVING, CAUSE_NAME_SERVER
from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code
from hamail.ocf.parameters import Kind, Parameter
from hamail.ocf.trouble import Trouble
from hamail.services.dns import zone
from hamail.services.dns.monitor import Monitor, forget_progress, settings_of
from hamail.services.dns.settings import TTL_S
from hamail.services.vip.provider.api import ProviderError


def start(call: Call) -> None:
    """Forget the earlier checks, and report that the names may be outdated. The monitor then changes them."""
    forget_progress(call)
    raise Trouble(CAUSE_NAME_MOVING, f"{' and '.join(settings_of(call).names)} may still point elsewhere")


def stop(_call: Call) -> None:
    """The names stay as they are until the next active node changes them."""


def monitor(call: Call) -> Code | None:
    if call.probe:
        return Code.NOT_RUNNING  # This resource never leaves anything on a node that needs a stop.
    Monitor(call).run()
    return None


def validate(call: Call) -> None:
    """Test whether this node could change the names. Raises Trouble if not."""
    if call.preparing:  # hamail expects a start soon, and this agent has nothing to prepare.
        return
    settings = settings_of(call)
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
        Parameter(name="name", short="the names that follow the group", required=True, unique=True),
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
    stop=Action(run=stop, timeout_s=5),
    monitor=Action(run=monitor, timeout_s=60, interval_s=10, depth=0),
    validate=Action(run=validate, timeout_s=10),
)
