"""With two addresses every message travels twice. The first copy is delivered, and none after a later message."""


class DuplicateFilter:
    """For what one peer sends, on all of its connections.

    A process numbers its messages under a name of its own, `life`; messages without numbers have the life "". A peer
    sends only on a connection that we have accepted, so all connections of an ended process are older than those of its
    successor. That tells a new life from a late copy out of an old one.
    """

    def __init__(self) -> None:
        self._life = ""
        self._accepted = 0  # the newest connection that has carried this life
        self._next = 0

    def passes(self, accepted: int, life: str, number: int) -> bool:
        """`accepted` counts the connections in the order in which we accepted them."""
        if accepted < self._accepted and (life != self._life or not life):
            return False
        if life != self._life:
            self._life, self._next = life, 0
        self._accepted = max(self._accepted, accepted)
        if life and number < self._next:
            return False
        self._next = number + 1
        return True
