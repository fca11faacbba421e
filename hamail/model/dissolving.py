"""How the remaining nodes recognise a server that `hamailctl dissolve` has left to serve mail alone."""

from hamail.model.status import Status


def command(keep: str) -> str:
    """Also the reason that is recorded with the maintenance of each node that leaves."""
    return f"hamailctl dissolve --keep {keep}"


def survivor(status: Status) -> str:
    """Its name, or "". It looks like a lost node, and only maintenance keeps it from being fenced."""
    silent = (node for node in status.nodes if not node.alive)
    return next((n.name for n in silent if n.maintenance and n.maintenance.reason == command(n.name)), "")
