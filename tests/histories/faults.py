"""Takes one of hamail's safeguards away, to show that the histories notice the loss of mail that it prevents."""

from hamail.admin.backup.repositories.repository import Repository
from hamail.admin.far.merging.differences import Deleted
from hamail.admin.far.merging.user_comparison import UserComparison
from hamail.admin.far.mirror import user_mirror
from hamail.admin.far.mirror.deletions import Fates
from hamail.admin.far.user_copies import UserCopies
from hamail.admin.restore.carry_over import CarryOver
from hamail.admin.restore.journal import Carried
from hamail.services.dovecot import uid_reuse_guard

# Each row has the owner of a function, that function's name, and its replacement.
FAULTS = {
    "newer-mail-is-left-behind": (CarryOver, "run", lambda _: Carried()),
    "damage-stops-a-restore": (Repository, "_read", lambda _self, _backup, _paths, usual, _salvage: usual()),
    "a-merge-follows-losses": (UserComparison, "_deleted_by_far", lambda _, mails: Deleted(mails, set())),
    "the-copier-follows-losses": (user_mirror, "account_for", lambda _mailbox, gone, *_: Fates(gone, set())),
    "far-files-are-not-watched": (UserCopies, "note_check", lambda *_: None),
    "uids-are-not-raised": (uid_reuse_guard, "raise_next_uids", lambda *_: (0, [])),
}


def plant(name: str) -> None:
    if name:
        owner, function, replacement = FAULTS[name]
        assert hasattr(owner, function)
        setattr(owner, function, replacement)
