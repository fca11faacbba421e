"""Bugs in the moves for clients that are shut out."""

from hamail.core.decide import client_outages
from hamail.core.model.cluster_spec import RequiredProof
from tests.simulation.mutants.hunts import planned
from tests.simulation.mutants.mutant import Mutant

LONG_MS = 120_000
# With only two mail servers, the recent failure on the first one would hide the bug for a long time.
THREE_SERVERS = {"mail": ("n1", "n2", "n3"), "witnesses": ()}


def shared_fault_keeps_moving_the_group(patch):
    """A fault that has followed the group is taken for a new one, so the group keeps moving."""
    patch.setattr(client_outages, "_has_followed_group", lambda state, move, began_ms: False)


EVERYWHERE = (0, "clients_shut_out_everywhere", {"known": False, "for_ms": LONG_MS})
MUTANTS = [
    Mutant(
        shared_fault_keeps_moving_the_group.__name__,
        shared_fault_keeps_moving_the_group.__doc__,
        shared_fault_keeps_moving_the_group,
        planned(RequiredProof.FENCING, EVERYWHERE, chaos_ms=LONG_MS, detection_ms=5_000, **THREE_SERVERS),
        seeds_max=3,
        quick=(0,),
    )
]
