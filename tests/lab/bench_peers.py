"""Measures Keepalived and Pacemaker on the lab's nodes, in the same way as hamail.

Debian's packages are installed into the nodes' image. Nothing is installed or started on the host.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from tests.lab import cluster, instruments
from tests.lab.bench_clients import Figures, until
from tests.lab.bench_costs import Meter
from tests.lab.bench_faults import checked_mail
from tests.lab.bench_peer_setups import give_priority, set_up_keepalived, set_up_pacemaker
from tests.lab.bench_results import CUT, KEEPALIVED, PACEMAKER, SWITCHOVER
from tests.lab.debian import postfix_unit
from tests.lab.lab import Lab
from tests.lab.node import Node

PACKAGES = ("corosync", "keepalived", "kmod", "pacemaker", "pacemaker-cli-utils")  # the Filesystem agent wants kmod


@dataclass(frozen=True)
class Peer:
    units: tuple[str, ...]  # the one that sends the heartbeats first
    set_up: Callable[[Lab], None]
    ready: str  # a shell command that succeeds on a spare node that could take over
    leave: str  # a shell command that moves mail away from the node on which it runs
    status: str = ""


def keepalived(tuned: bool) -> Peer:
    set_up = partial(set_up_keepalived, tuned=tuned)
    return Peer(("keepalived.service",), set_up, "test -e /run/mail-spare", "/etc/keepalived/mail leave")


def pacemaker(tuned: bool) -> Peer:
    return Peer(
        ("corosync.service", "pacemaker.service"),
        partial(set_up_pacemaker, tuned=tuned),
        f"crm_mon -1 | grep -F 'Online: [ {' '.join(cluster.NODES)} ]' && crm_resource --wait --timeout 30s",
        "crm_resource --ban -r mail && crm_resource --wait --timeout 30s && crm_resource --clear -r mail",
        "crm_mon -1",
    )


PEERS = {
    KEEPALIVED: keepalived(tuned=True),
    PACEMAKER: pacemaker(tuned=True),
    "keepalived": keepalived(tuned=False),
    "pacemaker": pacemaker(tuned=False),
}


def boot(peer: Peer, lab: Lab) -> None:
    """Boot a new lab without hamail."""
    lab.up(hamail=False, furnish=_disable_all, packages=PACKAGES, volatile=False)
    peer.set_up(lab)


def idle(peer: Peer, meter: Meter) -> Figures:
    active = _settled(peer, meter.lab)
    yield from meter.idle(active, peer.units)
    if peer.status:
        yield from meter.status(active, peer.status)


def cuts(peer: Peer, meter: Meter) -> Figures:
    return _moves(peer, meter, CUT, meter.lab.cut)


def switchovers(peer: Peer, meter: Meter) -> Figures:
    return _moves(peer, meter, SWITCHOVER, partial(_leave, peer, meter.lab))


def _moves(peer: Peer, meter: Meter, what: str, fault: Callable[[str], object]) -> Figures:
    """The recorder runs only so that the machine has the same load as with hamail."""
    with instruments.recorder(meter.lab, meter.build / "evidence.jsonl"):
        yield from meter.moves(what, partial(_settled, peer, meter.lab), fault)


def lost_mail(peer: Peer, meter: Meter) -> Figures:
    """A tuning that loses mail does not count, so make a switchover and a power cut while mail arrives."""
    lab = meter.lab
    _settled(peer, lab)
    with checked_mail(meter, partial(_active, lab)):
        for fault in (partial(_leave, peer, lab), lab.cut):
            meter.outage(partial(fault, _settled(peer, lab)))
    yield "moves without a lost mail", 2


def _leave(peer: Peer, lab: Lab, active: str) -> None:
    lab.run(active, peer.leave)


def _disable_all(node: Node) -> None:
    for peer in PEERS.values():
        for unit in peer.units:
            (node.root / "etc/systemd/system/multi-user.target.wants" / unit).unlink(missing_ok=True)


def _active(lab: Lab) -> str:
    """Wait until exactly one node serves mail, and return it."""
    test = f"systemctl is-active {postfix_unit()} && ip address | grep -F ' {lab.addresses.vip}/'"

    def only_server() -> str:
        running = [name for name in cluster.MAIL_NODES if lab.nodes[name].powered]
        serving = [name for name in running if not lab.run(name, test, check=False).returncode]
        return serving[0] if len(serving) == 1 else ""

    return until(only_server, "one node serves mail")


def _settled(peer: Peer, lab: Lab) -> str:
    """The active node, once the other one could take over."""
    active = _active(lab)
    until(lambda: not lab.run(instruments.other(active), peer.ready, check=False).returncode, "the spare is ready")
    for node in lab.nodes.values():
        for unit in peer.units:
            give_priority(node, unit)
    return active


PARTS = {"idle": idle, "lost-mail": lost_mail, "cuts": cuts, "switchovers": switchovers}
