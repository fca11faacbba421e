"""The procedure `storage accept-drop`, which confirms that vanished mail was meant to go.

It gives up the mail that is recorded as lost. What the storage holds now becomes the baseline for noticing the next
drop, which is a sharp fall in the amount of mail.
"""

from collections.abc import Sequence
from typing import NamedTuple

from hamail.admin.mail_store.census import Census
from hamail.admin.mail_store.store import choose_group, join_store
from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.disaster_recovery.drops.given_up_mail import GivenUpMail
from hamail.disaster_recovery.far_copy import known_accounts
from hamail.services.dovecot.mailboxes.users import User, mail_places
from hamail.services.mail import drops
from hamail.services.mail.losses import Loss
from hamail.system.errors import SetupError
from hamail.system.programs import ProgramError
from hamail.system.text.shell import shell_words


class Acceptance(NamedTuple):
    """The result of the procedure: the drop and the losses that were accepted."""

    drop: str  # A description of the drop, or "" if none had been noticed.
    losses: list[Loss]


class AcceptDrop(Procedure[Acceptance]):
    """The procedure `storage accept-drop`.

    With `users` or `folders`, it gives up only their lost mail, and leaves a sharp drop as it is.
    """

    name = "storage accept-drop"

    def __init__(
        self,
        context: Context,
        group: str = "",
        always: bool = False,
        users: Sequence[str] = (),
        folders: Sequence[str] = (),
    ) -> None:
        super().__init__(context)
        self._group = group
        self._always = always
        self._users = users
        self._folders = folders
        self._description = ""

    @property
    def command(self) -> str:
        words = [self._group, "--always" if self._always else ""]
        words += [word for user in self._users for word in ("--user", user)]
        words += [word for folder in self._folders for word in ("--folder", folder)]
        return f"{super().command} {shell_words(*filter(None, words))}".strip()

    @property
    def lock_name(self) -> str:
        return ""

    def check(self) -> Plan:
        self._store = join_store(self.cluster, choose_group(self.cluster.state(), self._group))
        drop = drops.current(self._store.mounts[0])
        if self._always and not self._folders and (self._users or drop is None):
            reason = "--always applies to a drop that has been noticed, or to a folder"
            raise SetupError(reason, "Leave --always out, or name a folder with --folder")
        users = self._stored_users()
        self._given_up = GivenUpMail(self._store, self._users, self._folders, always=self._always)
        self._given_up.find(users, self.console.progress)
        actions = self._given_up.actions()
        steps = [Step("Giving up lost mail", self._given_up.accept)] if actions else []
        question = "Was this mail meant to go?"
        if self._users or self._folders:
            warnings = [f"There is also a drop. To accept that, run: {drops.ACCEPT_COMMAND}"] if drop else []
            return Plan(actions=actions, warnings=warnings, question=question, steps=steps)
        self._description = drop.describe() if drop else ""
        self.console.progress("Counting the mail")
        self._amounts = self._count(users)
        current_total = drops.tally(self._amounts)[drops.WHOLE_STORE]
        actions.append(f"compare later counts with today's {current_total.describe()}")
        if drop:
            actions.insert(0, f"accept that {self._description}")
            actions.append("let the backups and a far copy's states from before the drop expire")
        if self._always:
            actions.append("accept later drops in the same mailboxes, unless their users vanish")
        return Plan(
            actions=actions,
            question=question if drop or self._given_up.losses else "No drop has been noticed so far. Go on?",
            steps=[*steps, Step("Accepting the drop", self._accept)],
        )

    def result(self) -> Acceptance:
        return Acceptance(self._description, self._given_up.losses)

    def _stored_users(self) -> dict[str, User]:
        try:
            users = known_accounts.find(self._store).users
        except ProgramError as error:
            raise SetupError(str(error), "Check it: hamailctl status") from error
        return {name: user for name, user in users.items() if any(map(self._store.holds, mail_places(user)))}

    def _count(self, users: dict[str, User]) -> dict[str, drops.Amount]:
        counts = Census().count_store(users, map(str, self._store.places))
        return {name: count.amount for name, count in counts.items()}

    def _accept(self) -> None:
        drops.accept(self._store.mounts[0], self._amounts, always=self._always)
