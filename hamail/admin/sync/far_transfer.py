"""The rules that differ when files are copied to a far server, which is a target outside the cluster.

A far server takes over the source's history of each file, and adds nothing to it. A file is "homemade" if no other
server has had a part in its history.
"""

from hamail.admin.sync import conflicts, system_users
from hamail.admin.sync.conflicts import Conflict
from hamail.admin.sync.messages import Account, Answer, FilesRefused, Versions
from hamail.admin.sync.server import Server
from hamail.admin.sync.transfer import Pair, Transfer


class FarPair(Pair):
    """Carries out one Transfer from this node to a far server. A subclass supplies `_send`."""

    def __init__(self, here: Server, transfer: Transfer) -> None:
        super().__init__(here.for_far_server(), transfer)
        self._our_accounts: dict[str, Account] = {}
        self._their_accounts: dict[str, Account] = {}
        self._is_first_copy = False  # True if the far server has only the files which its packages have brought.

    def _groups_that_must_not_move(self) -> list[str]:
        return []

    def _require_admitted(self) -> None:
        """A far server is no node, so it needs no admission."""

    def _find_changes(self, ours: Answer, theirs: Answer, only: list[str]) -> None:
        """Compare the system users too. Nodes need not, because they get each other's as items of a twin."""
        self._is_first_copy = not only and all(map(self._is_homemade, self._theirs))
        super()._find_changes(ours, theirs, only)
        self._our_accounts = ours.accounts
        self._their_accounts = theirs.accounts
        uids = {name: user.uid for name, user in ours.accounts.items()}
        self.transfer.accounts += self.commands_for_accounts(uids)

    def commands_for_accounts(self, uids: dict[str, int]) -> list[str]:
        """Return the commands that give the target those system users of the source that have these names and IDs."""
        wanted = {name: account for name, account in self._our_accounts.items() if uids.get(name) == account.uid}
        target = self.transfer.target  # A far server's name is its address too.
        return system_users.fixing_commands(
            wanted, self._their_accounts, source=self.transfer.source, target=target, address=target
        )

    def _is_homemade(self, path: str) -> bool:
        return conflicts.is_homemade(self._theirs[path], self.transfer.target)

    def _missing_on_source(self, paths: set[str], only: list[str]) -> Versions:
        """Let only files be deleted that the far server has received from here. The others are noted as its own."""
        received = {path for path in paths if not self._is_homemade(path)}
        # A file that has vanished from the storage may be lost, and the far server then has the last copy.
        deletable = self._here.files_it_has_had({path for path in received if not self._is_on_storage(path)})
        missing = super()._missing_on_source(deletable, only)
        self.transfer.own_files = sorted(paths - missing.keys())
        return missing

    @property
    def owed_paths(self) -> list[str]:
        return []

    def _pausable_settings(self, ours: Answer, theirs: Answer) -> set[str]:
        """A new far server has no settings of its own yet. It is offered all files, and its test decides."""
        return set() if self._is_first_copy else super()._pausable_settings(ours, theirs)

    def _conflict_of(self, path: str) -> Conflict:
        return "" if self._is_first_copy else super()._conflict_of(path)

    def _conflict_outside_storage(self, path: str) -> Conflict:
        return conflicts.find_far_conflict(self.ours[path], self._theirs[path], self.transfer.target)

    def _agreed(self, paths: list[str]) -> Versions:
        return {path: self.ours[path] for path in paths}

    def _record(self, node: str, paths: list[str]) -> None:
        """Record them only on the far server, because the source's history does not change."""
        if node == self.transfer.target:
            super()._record(node, paths)

    def _record_equal_files(self) -> None:
        """A first copy records them with its changes. If that fails, the next attempt is still the first copy."""
        if not (self._is_first_copy and self.transfer.changes):
            super()._record_equal_files()

    def _recorded_with(self, paths: list[str]) -> list[str]:
        return paths + self._newly_equal_files() if self._is_first_copy else paths

    def _handle_refusal(self, refusal: FilesRefused, *, can_split: bool) -> None:
        """Give up if nothing has been copied, and no part can be tried. A first copy is never made in parts."""
        if not self.transfer.copied and (self._is_first_copy or not can_split):
            raise refusal
