"""`hamailctl storage accept-drop` makes what the storage holds now the measure for later drops."""

import shlex

from hamail.admin.mail_store.census import Census
from hamail.admin.mail_store.store import choose_group, join_store
from hamail.admin.mail_store.user_list import users_of
from hamail.admin.mail_store.users import Dovecot, User, mail_places
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.services.mail import drops
from hamail.system.errors import SetupError
from hamail.system.programs import ProgramError


class AcceptDrop(Procedure[str]):
    """Its result describes the drop, and is empty if none had been noticed yet."""

    name = "storage accept-drop"

    def __init__(self, context: Context, group: str = "", always: bool = False) -> None:
        super().__init__(context)
        self._group = group
        self._always = always

    @property
    def command(self) -> str:
        words = [self._group, "--always" if self._always else ""]
        return f"{super().command} {shlex.join(filter(None, words))}".strip()

    @property
    def lock_name(self) -> str:
        return ""

    def check(self) -> Plan:
        self._store = join_store(self.cluster, choose_group(self.cluster.state(), self._group))
        drop = drops.current(self._store.mounts[0])
        if self._always and drop is None:
            raise SetupError("no drop has been noticed, so --always has nothing to apply to", "Leave --always out")
        self._description = drop.describe() if drop else ""
        self.console.progress("Counting the mail")
        self._amounts = self._count()
        now = drops.tally(self._amounts)[drops.WHOLE_STORE]
        actions = [f"compare later counts with today's {now.describe()}"]
        if drop:
            actions.insert(0, f"accept that {self._description}")
            actions.append("let the backups from before the drop expire, and let a far copy follow the drop")
        if self._always:
            actions.append("accept later drops in the same mailboxes, unless their users vanish")
        return Plan(
            actions=actions,
            question="Was this mail meant to go?" if drop else "No drop has been noticed so far. Go on?",
            steps=[Step("Accepting the drop", self._accept)],
        )

    def result(self) -> str:
        return self._description

    def _count(self) -> dict[str, drops.Amount]:
        users: dict[str, User] = {}
        for file in self._store.configs("dovecot"):
            try:
                users |= users_of(Dovecot(file))
            except ProgramError as error:
                raise SetupError(f"Dovecot cannot list its users: {error}", "Check it: hamailctl status") from error
        stored = {name: user for name, user in users.items() if any(map(self._store.holds, mail_places(user)))}
        counts = Census().count_store(stored, [str(mount) for mount in self._store.mounts])
        return {name: count.amount for name, count in counts.items()}

    def _accept(self) -> None:
        drops.accept(self._store.mounts[0], self._amounts, always=self._always)
