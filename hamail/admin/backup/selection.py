"""Chooses the saved mails that --folder and --search ask for."""

import unicodedata
from collections.abc import Collection, Sequence

from msgspec import Struct

from hamail.admin.backup.folder_names import usual_inbox
from hamail.admin.backup.mail_reader import Mail, Mailbox
from hamail.admin.mail_store.users import User
from hamail.system.errors import SetupError


class Selection(Struct, frozen=True, kw_only=True):
    folder: str = ""  # This includes its subfolders.
    search: Sequence[str] = ()

    @property
    def is_everything(self) -> bool:
        return not self.folder and not self.search

    def has_folder(self, user: User, folder: str) -> bool:
        if not self.folder:
            return True
        space = user.namespaces[0]
        name = usual_inbox(unicodedata.normalize("NFC", self.folder).removesuffix(space["separator"]))
        below = name + space["separator"]
        # With the prefix "INBOX.", all folders only seem to be in INBOX.
        has_subfolders = name != "INBOX" or below != space.get("prefix")
        normal = unicodedata.normalize("NFC", folder)
        return normal == name or (has_subfolders and normal.startswith(below))

    def wanted(self, saved: Mailbox, listed: Collection[Mail]) -> set[Mail]:
        """Return the chosen ones of the `listed` mails. Raises SetupError if the search is not valid."""
        folders = {folder for folder in {mail.folder for mail in listed} if self.has_folder(saved.user, folder)}
        mails = {mail for mail in listed if mail.folder in folders}
        if not self.search:
            return mails
        listing_error = saved.error
        matching = saved.guids("(", *self.search, ")")  # Without the brackets, an OR would match every mail.
        if saved.error and not matching and not listing_error:
            raise SetupError(f"the search cannot be used: {saved.error}", "See: man doveadm-search-query")
        saved.error = listing_error
        return mails & matching.keys()
