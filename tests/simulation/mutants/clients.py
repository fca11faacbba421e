"""Bugs in the moves for clients that are shut out."""

from hamail.core.decide import client_outages
from hamail.core.model.cluster_spec import RequiredProof
from tests.simulation.mutants.hunts import planned
from tests.simulation.mutants.mutant import Mutant

LONG_MS = 900_000  # This outlasts the time for which a failure keeps a group away from a node.


def shared_fault_moves_the_group_back(patch):
    """A fault that has followed the group is taken for a new one, so the group goes back and forth."""
    patch.setattr(client_outages, "_has_followed_group", lambda state, move, began_ms: False)


EVERYWHERE = (0, "clients_shut_out_everywhere", {"known": False, "for_ms": LONG_MS})
MUTANTS = [
    Mutant(
        shared_fault_moves_the_group_back.__name__,
        shared_fault_moves_the_group_back.__doc__,
        shared_fault_moves_the_group_back,
        planned(RequiredProof.FENCING, EVERYWHERE, chaos_ms=LONG_MS, detection_ms=10_000),
        seeds_max=3,
        quick=(0,),
    )
]
