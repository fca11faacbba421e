"""hamail:vip adds floating IP addresses by netlink, and announces them by ARP and neighbour discovery.

Two machines with one address would split the clients between them. So a start first probes whether another machine
answers for the address, and a stop succeeds only when no interface of this node has it any more.

An interface that is down for a moment, or an address that another program removes, is not a failure. The agent waits or
restores the address. An alert names the program only if this happens repeatedly.

A group with `requires = "copies"` fails over without switching the former active node off. That node may be frozen,
while its kernel still answers for the address. The agent does not count that as a conflict. It takes the address, and
keeps announcing it until that node has rejoined.

With `provider`, a hosting provider is also asked to send the address here: see `hamail.services.vip.provider`.
"""

import itertools
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

from hamail.core.model.resource_kinds import interface_for
from hamail.ocf import saved_state
from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.parameters import Kind, Parameter, Value
from hamail.ocf.saved_state import (
    delete_note,
    kill_background,
    read_note,
    read_note_time_s,
    start_background,
    write_note,
)
from hamail.ocf.trouble import Trouble
from hamail.services.base.netlink import (
    Address,
    AssignedAddress,
    Netlink,
    NetworkError,
    NetworkInterface,
    ipv6_disabled,
    open_netlink,
    parse_addresses,
)
from hamail.services.base.network_settings import (
    HOSTING_PROVIDERS,
    REMEDIES,
    detect_hosting_provider,
    network_manager_of,
)
from hamail.services.drain import firewall
from hamail.services.vip import lease
from hamail.services.vip.announce import (
    PROBE_GAP_MS,
    REPEAT_AT_MS,
    PacketSockets,
    announce,
    find_conflict,
    format_mac,
    repeat_on_schedule,
)
from hamail.services.vip.provider import routing
from hamail.system.patience import ExactLimit
from hamail.system.processes import boottime_s
from hamail.system.text.shell import shell_words
from hamail.system.waiting import wait_until

# How long to wait for an interface to come up. A long failure detection time (`detection`) extends the wait.
LINK_WAIT_S = 3.0
PROBE_POLL_S = 0.003
LINK_POLL_S = 0.02
MIN_REMAINING_S = 0.1  # `Call.remaining_s` never returns less than this, so this value means that the time is up.
DEEP_LEVEL = 10  # From this OCF_CHECK_LEVEL on, the monitor also probes for another machine with the address.
# The monitor's longest wait for another machine to answer for the address. It is short, as a user may be waiting.
MONITOR_CONFLICT_WAIT_MS = 1000
TAKEOVER_WAIT_MS = 300  # How long `describe_conflict` waits for an answer.
RENEWAL_WAIT_S = 10.0  # How long `defend` waits for a lease renewal.
REMOVALS_BEFORE_ALERT = 4  # An alert is raised if an address is removed this often within REMOVAL_WINDOW_S.
REMOVAL_WINDOW_S = 600.0


def addresses_problem(text: str) -> str:
    try:
        parse_addresses(text)
    except ValueError as error:
        return f"cannot be used: {error}"
    return ""


PARAMETERS = (
    Parameter(
        name="address",
        short="floating addresses with prefix length",
        long='IPv4 or IPv6, such as "10.0.0.100/24" or "fd00::100/64". Separate several addresses with spaces.',
        required=True,
        unique=True,
        check=addresses_problem,
    ),
    Parameter(
        name="interface",
        short="network interface",
        long="The interface that gets the address. Default: on each node, the interface in the address's network.",
        default="",
    ),
    Parameter(
        name="conflict_wait_ms",
        short="how long to check that the address is free before adding it, in milliseconds",
        long="Three probes are sent 20 ms apart. If another machine answers, the start fails. 0: skip the check. "
        "With `provider` the default is 0, because its routers may answer for any address.",
        kind=Kind.INTEGER,
        default="60",
        minimum=0,
    ),
    Parameter(
        name="arp_repeat",
        short="how many more announcements follow the first, 1.1 s apart",
        kind=Kind.INTEGER,
        default=str(len(REPEAT_AT_MS)),
        minimum=0,
    ),
    Parameter(
        name="arp_refresh_s",
        short="interval between later announcements, in seconds (0: never)",
        long="Switches forget an idle address (usually after 300 s) sooner than other hosts do.",
        kind=Kind.INTEGER,
        default="60",
        minimum=0,
    ),
    Parameter(
        name="hold_s",
        short="how long clients may have to wait for the services after a start, in seconds (0: they are refused)",
        long="With this, the address can start before the services, so that none waits for another. A connection to a "
        "port on which nothing listens yet gets no answer, and the client's kernel repeats it. The start of the "
        "group's hamail:drain ends this. It needs nftables, and works only under hamail.",
        kind=Kind.INTEGER,
        default="0",
        minimum=0,
    ),
    *routing.PARAMETERS,
)


def note_prefix(call: Call) -> str:
    """Return the prefix of the names of this resource's state files."""
    return f"vip-{call.text('interface')}-{call.text('address')}"


def conflict_wait_ms(call: Call) -> int:
    return 0 if call.text("provider") and not call.given("conflict_wait_ms") else call.number("conflict_wait_ms")


def matching_addresses(present: Sequence[AssignedAddress], addresses: Sequence[Address]) -> list[AssignedAddress]:
    return [assigned for assigned in present if any(assigned.address.ip == address.ip for address in addresses)]


def describe_location(netlink: Netlink, found: Sequence[AssignedAddress]) -> str:
    names = ", ".join(link.name for link in netlink.interfaces_of(found))
    return f"{', '.join(str(assigned.address) for assigned in found)} is on {names}"


def find_link(call: Call, netlink: Netlink) -> NetworkInterface | None:
    """Return the configured interface, or else the one that is in the network of the addresses."""
    if name := call.text("interface"):
        return netlink.link(name)
    addresses = parse_addresses(call.text("address"))
    present = netlink.addresses()
    holding_indexes = {assigned.index for assigned in matching_addresses(present, addresses)}
    # Look up the interface of the last start. That interface is used if it still has the floating addresses, or if no
    # interface is in the floating addresses' network, as after ifdown.
    last_link = netlink.link(name) if (name := read_note(f"{note_prefix(call)}.interface")) else None
    if last_link is not None and last_link.index in holding_indexes:
        return last_link
    in_same_network = [
        assigned for assigned in present if any(address.ip in assigned.address.network for address in addresses)
    ]
    links = sorted(
        netlink.interfaces_of(in_same_network),
        key=lambda link: (link.index not in holding_indexes, not is_link_up(link), link != last_link),
    )
    addresses_by_link = {
        link.name: [assigned.address for assigned in in_same_network if assigned.index == link.index] for link in links
    }
    name = interface_for(addresses, addresses_by_link)
    return next((link for link in links if link.name == name), last_link)


def require_link(call: Call, netlink: Netlink) -> NetworkInterface:
    name = call.text("interface")
    link = find_link(call, netlink)
    if link is None and not name:
        why = f"no interface of this node is in the network of {call.text('address')}: bring it up, or set `interface`"
        raise Failure(Code.GENERIC, why, "link-down")
    if link is None:
        raise Failure(Code.INSTALLED, f"this node has no network interface {name!r}: check `interface`")
    return link


def wait_for_link(call: Call, netlink: Netlink) -> NetworkInterface:
    """Return the interface once it has a carrier. Wait a few seconds for that, and then raise Failure.

    The wait counts from when any action first saw the interface down. So a restart of the resource does not wait a
    second time for a dead interface.
    """
    patience_s = max(LINK_WAIT_S, int(call.meta("hamail_patience") or 0) / 1000)
    down = f"{note_prefix(call)}.down"
    while True:
        try:
            link = require_link(call, netlink)
            require_link_up(link)
            delete_note(down)
            return link
        except Failure as failure:
            if failure.code is Code.INSTALLED and not read_note(started_marker_name(call)):
                # Fail at once: an interface that is missing before the address was ever added is not a brief outage.
                raise
            since_s = read_note_time_s(down)
            if since_s is None:
                write_note(down)
            elif boottime_s() - since_s >= patience_s or call.remaining_s(reserve_s=2.0) <= MIN_REMAINING_S:
                raise
        time.sleep(LINK_POLL_S)


def require_link_up(link: NetworkInterface) -> None:
    if not link.up:
        raise Failure(
            Code.GENERIC,
            f"interface {link.name} is down: bring it up (ip link set {shell_words(link.name)} up)",
            "link-down",
        )
    if not link.carrier:
        raise Failure(
            Code.GENERIC, f"interface {link.name} has lost its link: check its cable or switch port", "link-down"
        )


def started_marker_name(call: Call) -> str:
    """Return the name of the state file that exists from a start of the floating addresses until their stop."""
    return f"{note_prefix(call)}.held"


def addresses_on_link(
    present: Sequence[AssignedAddress], address: Address, link: NetworkInterface
) -> list[AssignedAddress]:
    """Return the entries for this IP on the interface, with any prefix length."""
    return [assigned for assigned in present if assigned.index == link.index and assigned.address.ip == address.ip]


def address_problem(present: Sequence[AssignedAddress], address: Address, link: NetworkInterface) -> str:
    """Return "" if exactly this address is usable on the interface, "absent" if it is missing, or else the problem."""
    same_ip = addresses_on_link(present, address, link)
    exact = [assigned for assigned in same_ip if assigned.address == address]
    if not exact:
        return f"{link.name} has {same_ip[0].address} instead of {address}: the prefix differs" if same_ip else "absent"
    if exact[0].dad_failed:
        return f"{address} failed duplicate detection: another machine uses it"
    if exact[0].tentative:
        return f"{address} is still tentative"
    return ""


def start(call: Call) -> None:
    """Add the addresses to the interface, announce them, and ask any hosting provider to route them here."""
    addresses = parse_addresses(call.text("address"))
    with open_netlink() as netlink:
        was_link_up = is_link_up(find_link(call, netlink))
        link = wait_for_link(call, netlink)
        refuse_ipv6_disabled(link.name, addresses)
        present = netlink.addresses(link.index)
        missing = [floating for floating in addresses if address_problem(present, floating, link)]
        # The addresses that another program has removed since the resource was started here. The list stays empty if
        # the interface was down, because the kernel may then have removed the addresses.
        removed = missing if was_link_up and read_note(started_marker_name(call)) else []
        if call.number("hold_s") and call.epoch is not None and not read_note(started_marker_name(call)):
            group_addresses = call.meta("hamail_addresses").split() or [str(address.ip) for address in addresses]
            firewall.hold_until_served(call, group_addresses, call.number("hold_s"))
        if not link.ethernet:  # A loopback or tunnel interface has no neighbours to probe or notify.
            add_addresses(call, netlink, missing, present, link)
        else:
            add_and_announce(call, netlink, link, addresses, missing, present)
        if removed:
            report_removal(call, removed, link)
        write_note(started_marker_name(call))
        write_note(f"{note_prefix(call)}.interface", link.name)
        write_note(f"{note_prefix(call)}.epoch", str(call.epoch))
    if call.text("provider"):
        routing.start(call, note_prefix(call))


def is_link_up(link: NetworkInterface | None) -> bool:
    return link is not None and link.up and link.carrier


def add_and_announce(
    call: Call,
    netlink: Netlink,
    link: NetworkInterface,
    addresses: Sequence[Address],
    missing: Sequence[Address],
    present: Sequence[AssignedAddress],
) -> None:
    """Add the missing floating addresses, and announce all the floating addresses to the neighbours.

    Raises Failure if another machine answers for a missing address.
    """
    must_probe = bool(missing) and conflict_wait_ms(call) > 0
    with PacketSockets(link, hear=missing if must_probe else ()) as wire:
        if must_probe and not was_found_free(call):
            refuse_conflict(call, missing, wire)
        # A later start may happen in a machine that has just woken up. Unless the probe has shown that no successor has
        # the address, only a renewal rules that out.
        is_repeated_start = read_note(f"{note_prefix(call)}.epoch") == str(call.epoch)
        if is_repeated_start and (not must_probe or lease.is_peer_absent(call)) and not lease.wait_for_renewal(call):
            raise Failure(Code.GENERIC, f"{lease.NOT_RENEWED}; nothing was added or announced")
        add_addresses(call, netlink, missing, present, link)
        announce(addresses, wire)
        write_note(f"{note_prefix(call)}.announced")
        defended = lease.terms(call) is not None and not call.text("provider")
        if missing and (call.number("arp_repeat") or (defended and lease.is_peer_absent(call))):
            # Repeat the announcement in a background process. That process inherits the packet sockets, which spares
            # the start action the slow closing of those sockets.
            work = partial(defend, call) if defended else keep_announcing
            helper = partial(work, addresses, wire, call.number("arp_repeat"))
            start_background(f"{note_prefix(call)}.repeat", helper, keep=wire.filenos())


def report_removal(call: Call, taken: Sequence[Address], link: NetworkInterface) -> None:
    """Warn that another program had removed the addresses, and record the time for `alert_on_repeated_removal`."""
    name = f"{note_prefix(call)}.taken"
    moments = [*read_note(name).split(), f"{boottime_s():.0f}"][-REMOVALS_BEFORE_ALERT:]
    write_note(name, " ".join(moments))
    who = network_manager_of(link.name, link.index)
    by = f" ({who} configures this interface)" if who else ""
    call.warn(f"{', '.join(map(str, taken))} was removed from {link.name} by another program{by}, and is back")


def alert_on_repeated_removal(call: Call, link: NetworkInterface) -> None:
    """Raise Trouble, which causes an alert, if another program keeps removing the addresses."""
    moments = read_note(f"{note_prefix(call)}.taken").split()
    if len(moments) < REMOVALS_BEFORE_ALERT or boottime_s() - float(moments[0]) > REMOVAL_WINDOW_S:
        return
    who = network_manager_of(link.name, link.index)
    culprit = (
        f"most likely by {who}, which configures {link.name}: {REMEDIES[who]}"
        if who
        else "the log of hamail-executor names the program that did it, if it was still running"
    )
    raise Trouble(
        "address-removed",
        f"a floating address was removed from {link.name} {REMOVALS_BEFORE_ALERT} times within "
        f"{REMOVAL_WINDOW_S / 60:.0f} "
        f"minutes, and put back each time; {culprit}",
    )


def refuse_ipv6_disabled(interface: str, addresses: Sequence[Address]) -> None:
    if any(address.version == 6 for address in addresses) and ipv6_disabled(interface):
        raise Failure(Code.ARGUMENTS, f"IPv6 is disabled on {interface} (sysctl disable_ipv6)")


def refuse_conflict(call: Call, addresses: Sequence[Address], wire: PacketSockets) -> None:
    claim = find_conflict(addresses, wire, call.number("conflict_wait_ms"), lease.absent_macs(call))
    if claim is not None:
        raise Failure(
            Code.GENERIC,
            f"{claim.ip} is in use: the machine with MAC {format_mac(claim.mac)} answers for it on {wire.link.name}; "
            "nothing was added. Find that machine and remove the address from it",
        )


def remove_address(call: Call, netlink: Netlink, address: Address, link: NetworkInterface) -> None:
    if warning := netlink.remove(address, link):
        call.warn(warning)


def add_addresses(
    call: Call,
    netlink: Netlink,
    addresses: Sequence[Address],
    present: Sequence[AssignedAddress],
    link: NetworkInterface,
) -> None:
    for address in addresses:
        # First remove any existing entry for this IP address. Adding the address again would not repair an entry with a
        # wrong prefix or a failed duplicate address detection.
        for stale in addresses_on_link(present, address, link):
            remove_address(call, netlink, stale.address, link)
        netlink.add(address, link)
    fresh = netlink.addresses(link.index)
    for address in addresses:
        problem = address_problem(fresh, address, link)
        if problem:
            raise Failure(Code.GENERIC, f"{address} was added to {link.name} but is not usable: {problem}")


def keep_announcing(addresses: Sequence[Address], wire: PacketSockets, count: int) -> None:
    """Repeat the announcement in a detached process, as long as the addresses are still on the interface."""

    def announce_if_still_held() -> bool:
        with open_netlink() as netlink:
            link = netlink.link(wire.link.name)
            if link != wire.link:  # The interface has vanished, gone down or been replaced.
                return False
            present = netlink.addresses(link.index)
            if any(address_problem(present, address, link) for address in addresses):
                return False
        announce(addresses, wire)
        return True

    repeat_on_schedule(announce_if_still_held, [REPEAT_AT_MS[0] * (i + 1) for i in range(count)])


def defend(call: Call, addresses: Sequence[Address], inherited: PacketSockets, count: int) -> None:
    """Repeat the announcement `count` times, then while the former owner answers, and once more when it has rejoined.

    A machine that answers could also be this node's successor. So such an announcement waits for a lease renewal.
    """
    inherited.close()
    contested = False
    for turn in itertools.count(1):
        time.sleep(REPEAT_AT_MS[0] / 1000)
        absent = lease.is_peer_absent(call)
        due = turn <= count or contested or not absent
        with suppress(NetworkError), open_netlink() as netlink:
            link = netlink.link(inherited.link.name)
            if link is not None and not any(
                address_problem(netlink.addresses(link.index), address, link) for address in addresses
            ):
                with PacketSockets(link, hear=addresses) as wire:
                    contested = find_conflict(addresses, wire, PROBE_GAP_MS, netlink.macs()) is not None
                    should_announce = lease.wait_for_renewal(call, RENEWAL_WAIT_S) if contested else due
                    if should_announce:
                        announce(addresses, wire)
        if turn >= count and not absent:
            return


def stop(call: Call) -> None:
    addresses = parse_addresses(call.text("address"))
    kill_background(f"{note_prefix(call)}.repeat")
    delete_note(started_marker_name(call))
    routing.stop(note_prefix(call))
    own_interface = call.text("interface") or read_note(f"{note_prefix(call)}.interface")
    with open_netlink() as netlink:
        # The interface may have been renamed or changed, so all interfaces are searched.
        present = matching_addresses(netlink.addresses(), addresses)
        for link in netlink.interfaces_of(present):
            for assigned in (entry for entry in present if entry.index == link.index):
                remove_address(call, netlink, assigned.address, link)
                if own_interface and link.name != own_interface:
                    call.warn(
                        f"{assigned.address} was on {link.name}, not on {own_interface}, and has been removed there"
                    )
        if remaining := matching_addresses(netlink.addresses(), addresses):
            raise Failure(
                Code.GENERIC, f"{describe_location(netlink, remaining)} after its removal: node still holds it"
            )
    firewall.end_hold_until_served(call)


def monitor(call: Call) -> Code | None:
    addresses = parse_addresses(call.text("address"))
    with open_netlink() as netlink:
        link = find_link(call, netlink)
        if not is_link_up(link) and not call.probe and read_note(started_marker_name(call)):
            link = wait_for_link(call, netlink)
        if link is None:
            return confirm_stopped(netlink, addresses)
        present = netlink.addresses(link.index)
        states = {floating: address_problem(present, floating, link) for floating in addresses}
        problems = [
            state if state != "absent" else f"{floating} is absent" for floating, state in states.items() if state
        ]
        if all(state == "absent" for state in states.values()):
            return confirm_stopped(netlink, addresses)
        if problems:
            raise Failure(Code.GENERIC, f"{'; '.join(problems)} (interface {link.name})")
        require_link_up(link)
        if not call.probe:
            for address in addresses:
                netlink.avoid_as_source(address, link, present)
            announce_if_due(call, addresses, link)
            if call.text("provider"):
                routing.monitor(call, note_prefix(call))
            if call.level >= DEEP_LEVEL:
                alert_on_conflict(call, netlink, addresses, link)
            alert_on_repeated_removal(call, link)
    return None


def alert_on_conflict(call: Call, netlink: Netlink, addresses: Sequence[Address], link: NetworkInterface) -> None:
    """Raise Trouble, which causes an alert, if another machine answers for a floating address.

    The active node makes this check itself, because only it knows which MAC addresses are its own.
    """
    if not link.ethernet or not conflict_wait_ms(call):
        return
    known = netlink.macs() | lease.absent_macs(call)
    with PacketSockets(link, hear=addresses) as wire:
        rival = find_conflict(addresses, wire, min(conflict_wait_ms(call), MONITOR_CONFLICT_WAIT_MS), known)
    if rival is not None:
        raise Trouble(
            "address-conflict",
            f"the machine with MAC {format_mac(rival.mac)} also answers for {rival.ip} on {link.name}. Remove the "
            "address there: it takes clients away, and no node can add the address after a move",
        )


def describe_conflict(parameters: Mapping[str, str]) -> str:
    """Probe for the resource's addresses without adding them. Describe any other machine that answers, or return ""."""
    if (
        "address" not in parameters
        or parameters.get("conflict_wait_ms", "0" if parameters.get("provider") else "") == "0"
    ):
        return ""  # Skip the probe, since a hosting provider's router may answer for any address.
    addresses = parse_addresses(parameters["address"])
    # Network errors are ignored here, because the start action reports them.
    with suppress(NetworkError), open_netlink() as netlink:
        in_same_network = [
            assigned
            for assigned in netlink.addresses()
            if any(address.ip in assigned.address.network for address in addresses)
        ]
        for link in (link for link in netlink.interfaces_of(in_same_network) if link.ethernet and link.carrier):
            with PacketSockets(link, hear=addresses) as wire:
                if claim := find_conflict(addresses, wire, TAKEOVER_WAIT_MS, netlink.macs()):
                    return f"the machine with MAC {format_mac(claim.mac)} answers for {claim.ip}"
    return ""


def confirm_stopped(netlink: Netlink, addresses: Sequence[Address]) -> Code:
    """Return NOT_RUNNING, unless a floating address is on some other interface. In that case raise Failure.

    The caller has already found that the addresses are not on their intended interface.
    """
    if astray := matching_addresses(netlink.addresses(), addresses):
        raise Failure(Code.GENERIC, f"{describe_location(netlink, astray)}, which is the wrong interface")
    return Code.NOT_RUNNING


def announce_if_due(call: Call, addresses: Sequence[Address], link: NetworkInterface) -> None:
    refresh_s = call.number("arp_refresh_s")
    last_s = read_note_time_s(f"{note_prefix(call)}.announced")
    if refresh_s and (last_s is None or boottime_s() - last_s >= refresh_s):
        if link.ethernet:
            if not lease.wait_for_renewal(call):
                return
            with PacketSockets(link) as wire:
                announce(addresses, wire)
        write_note(f"{note_prefix(call)}.announced")


def probe_conflicts_before_start(call: Call, link: NetworkInterface) -> None:
    """Probe in advance whether another machine has the addresses. If none answers, the start can skip its own probe.

    An answer is not an error, because the previously active node may still have the addresses. In that case the start
    probes again.
    """
    addresses = parse_addresses(call.text("address"))
    wait_ms = conflict_wait_ms(call)
    if not link.ethernet or not link.carrier or not wait_ms:
        return
    saved_state.record_process(f"{note_prefix(call)}.probing", os.getpid())
    with PacketSockets(link, hear=addresses) as wire:
        if find_conflict(addresses, wire, wait_ms) is None:
            saved_state.save_prepared_lookup(note_prefix(call))
        delete_note(f"{note_prefix(call)}.probing")


def was_found_free(call: Call) -> bool:
    """True if the probe in advance has found the addresses free. One that is under way ends sooner than a new one."""
    probing = f"{note_prefix(call)}.probing"
    wait_until(
        lambda: not saved_state.find_background(probing), ExactLimit(conflict_wait_ms(call) / 1000), PROBE_POLL_S
    )
    return saved_state.take_prepared_lookup(note_prefix(call)) is not None


def validate(call: Call) -> None:
    with open_netlink() as netlink:
        link = require_link(call, netlink)
        if call.preparing:
            probe_conflicts_before_start(call, link)
            return
        if call.spare:
            require_link_up(link)
    refuse_ipv6_disabled(link.name, parse_addresses(call.text("address")))
    if call.text("provider"):
        routing.validate(call, note_prefix(call))
    elif call.spare:
        require_announcement_to_count(parse_addresses(call.text("address")))


def require_announcement_to_count(addresses: Sequence[Address]) -> None:
    """Fail a spare's test if this machine's hosting provider would not send a public address here."""
    public = [address.ip for address in addresses if address.ip.is_global]
    provider, advice = HOSTING_PROVIDERS.get(detect_hosting_provider(), ("", ""))
    if public and provider:
        # GENERIC does not rule out a failover to this node, after which an administrator can move the address by hand.
        raise Failure(Code.GENERIC, f"{provider} would not send {public[0]} here, because hamail:vip needs {advice}")


def review(values: Mapping[str, Value]) -> Iterator[tuple[str, str]]:
    interface = str(values["interface"])
    if " " in interface or "/" in interface:
        yield "interface", f"{interface!r} is not the name of one network interface, such as eth0"


AGENT = Agent(
    name="vip",
    version="1.0",
    short="Floating IPv4 and IPv6 addresses",
    long="Adds addresses to an interface after checking that no other machine has them. Announces them "
    "(gratuitous ARP request and reply, unsolicited neighbour advertisement with Override) at once, and repeats that. "
    "A stop removes only these addresses. With `provider`, it also asks a hosting provider to move the address.",
    parameters=PARAMETERS,
    review=review,
    start=Action(run=start, timeout_s=20),
    stop=Action(run=stop, timeout_s=20),
    monitor=Action(run=monitor, timeout_s=20, interval_s=10, depth=0),
    deep_monitor=Action(run=monitor, timeout_s=20, interval_s=30, depth=DEEP_LEVEL),
    validate=Action(run=validate, timeout_s=5),
)
