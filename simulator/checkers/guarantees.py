"""This table lists the faults that hamail does not claim to survive, for each value of `requires`.

A hazard is a fault that removes an assumption of the safety proof, such as a fence device that lies. The world records
a hazard when it takes effect. From then on, the rules that the table lists for it may be broken. All other rules must
hold under every fault.

The claim on the shared storage gives only limited protection. A node reads it when it mounts, and gives up if a newer
epoch has claimed the storage. That always holds (S4c). But no write checks the claim, so it does not stop a node that
has already mounted. If a hazard makes two nodes active (S1), the former owner's writes therefore land after the new
owner's (S4), and mail is lost or damaged (S5). Only storage that rejects writes could prevent that.

With `requires = "copies"`, no clock, pause or failed stop excuses anything: `former_owners` says how far a former owner
may run on. A false proof of a stop lets two nodes run, but even that must not lose an acknowledged write.
"""

from hamail.core.model.cluster_spec import FAILOVER_PROOFS, RequiredProof
from simulator.context import Hazard

_SPLIT_BRAIN = frozenset({"S1", "S2", "S4", "S5", "S7"})  # Two active nodes break these rules.
_NONE = frozenset[str]()
_RUNS_ON = frozenset({"S1", "S2", "S7"})
_F, _W, _L, _C = RequiredProof.FENCING, RequiredProof.WATCHDOG, RequiredProof.LEASE, RequiredProof.COPIES

EXCUSED_RULES: dict[Hazard, dict[RequiredProof, frozenset[str]]] = {
    Hazard.FENCE_LIES: {_F: _SPLIT_BRAIN, _W: _SPLIT_BRAIN, _L: _SPLIT_BRAIN, _C: _RUNS_ON},
    Hazard.FENCE_WRONG: {r: frozenset({"S12"}) for r in FAILOVER_PROOFS},
    Hazard.FENCE_LATE: {r: frozenset({"S12"}) for r in FAILOVER_PROOFS},
    Hazard.FALSE_CONFIRMATION: {_F: _SPLIT_BRAIN, _W: _SPLIT_BRAIN, _L: _SPLIT_BRAIN, _C: _RUNS_ON},
    Hazard.BY_HAND: {
        _F: _SPLIT_BRAIN | {"S6"},
        _W: _SPLIT_BRAIN | {"S6"},
        _L: _SPLIT_BRAIN | {"S6"},
        _C: _RUNS_ON | {"S6"},
    },
    Hazard.PAUSED_GUEST: {_F: _NONE, _W: _SPLIT_BRAIN, _L: _SPLIT_BRAIN, _C: _NONE},
    Hazard.WATCHDOG_BROKEN: {_F: _NONE, _W: _SPLIT_BRAIN, _L: _SPLIT_BRAIN, _C: _NONE},
    Hazard.UNSTOPPABLE: {_F: _NONE, _W: _NONE, _L: _SPLIT_BRAIN, _C: _NONE},
    # A service is killed when its share of the stop budget ends, but an unmount cannot be hurried. A watchdog resets
    # the machine at the hard deadline. With a lease alone, nothing does.
    Hazard.SLOW_STOP: {_F: _NONE, _W: _NONE, _L: _SPLIT_BRAIN, _C: _NONE},
    Hazard.STOPPED_NODE: {_F: _NONE, _W: _NONE, _L: _SPLIT_BRAIN, _C: _NONE},
    Hazard.WILD_CLOCK: {_F: _NONE, _W: _SPLIT_BRAIN, _L: _SPLIT_BRAIN, _C: _NONE},
    # Leases and fences prove nothing if the log grants a group twice. The claim only stops a node that has not mounted.
    Hazard.FORKED_LOG: {r: _SPLIT_BRAIN | {"S3", "S10", "S12", "S14", "O2"} for r in FAILOVER_PROOFS},
    # The executor verifies the result of a start, but has to trust what a monitor reports about a service.
    Hazard.MONITOR_LIES: {r: frozenset({"O2"}) for r in FAILOVER_PROOFS},
}


def excused_rules(requires: RequiredProof, hazards: set[Hazard]) -> frozenset[str]:
    """Return the rules that may be broken once these hazards have occurred."""
    return frozenset().union(*(EXCUSED_RULES[h][requires] for h in hazards))
