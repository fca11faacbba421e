"""The measuring instruments of a running lab, put in its places: evidence recorder, availability probe, mail load."""

from collections.abc import Sequence
from pathlib import Path

from tests.lab import drbd
from tests.lab.cluster import MAIL_NODES
from tests.lab.lab import Lab
from tests.lab.mail import MailLoad
from tests.lab.probe import TIMEOUT_MS, Probe
from tests.lab.recorder import Recorder

SERVICES = ("smtp", "imap")
# Tests only need to notice an outage, and each greeting costs processor time. Measurements probe more often.
PROBE_EVERY_MS = 50


def netns(lab: Lab, host: str) -> str:
    return f"/run/netns/{lab.switch.namespace_of(host)}"


def recorder(lab: Lab, path: Path, nodes: Sequence[str] = ()) -> Recorder:
    places = {node: netns(lab, node) for node in nodes or lab.plugs}
    device = "/dev/lun" if lab.storage == "lun" else drbd.DEVICE
    return Recorder(path, places, (lab.addresses.vip, lab.addresses.vip6), netns(lab, "sw"), lun=device)


def probe(lab: Lab, path: Path, interval_ms: float = PROBE_EVERY_MS, timeout_ms: int = TIMEOUT_MS) -> Probe:
    vip = lab.addresses.vip
    return Probe(netns(lab, "client"), {"smtp": (vip, 25), "imap": (vip, 143)}, path, interval_ms, timeout_ms)


def mail_load(lab: Lab, path: Path, rate: float) -> MailLoad:
    return MailLoad(netns(lab, "client"), lab.addresses.vip, path, rate)


def other(node: str) -> str:
    """The other mail node."""
    return next(name for name in MAIL_NODES if name != node)
