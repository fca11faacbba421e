"""Finds the mails that a merge has doubled in their folder."""

from collections import Counter
from collections.abc import Collection
from itertools import pairwise

from hamail.admin.far.dsync import Mail
from hamail.admin.far.merge_notes import Origins
from hamail.admin.far.merge_side import Side
from hamail.admin.far.protocol import MailId
from hamail.services.dovecot.uid_reuse_guard import UID_GAP


def twins(mails: Collection[Mail], origins: Origins) -> set[MailId]:
    """Return the further instances of a mail that have the same flags, and a UID from a takeover or a merge.

    They arise if a mail gets a new UID, and the old one cannot be expunged because mail arrives or the merge is killed.
    """
    ordered = sorted(mails, key=lambda mail: (mail.folder, mail.guid, mail.flags, mail.uid))
    found = set()
    for previous, mail in pairwise(ordered):
        is_same = (previous.folder, previous.guid, previous.flags) == (mail.folder, mail.guid, mail.flags)
        if is_same and mail.guid and (mail.uid >= UID_GAP or mail.guid in origins.here):
            found.add(MailId(mail.folder, mail.uid, mail.guid))
    return found


def lookalikes(side: Side, mails: Collection[MailId], origins: Origins) -> set[MailId]:
    """Return the main site's mails whose content has also come from the far server, under another GUID.

    A Maildir that loses its list of UIDs may give a mail another GUID, and so may a client that uploads it again.
    """
    ours = {mail for mail in mails if mail.guid in origins.here and mail.guid not in origins.there}
    theirs = {mail for mail in mails if mail.guid in origins.there and mail.guid not in origins.here}
    folders = {mail.folder for mail in ours} & {mail.folder for mail in theirs}
    located = side.locate([mail for mail in ours | theirs if mail.folder in folders])
    contents = side.read(located).contents
    arrived = Counter((mail.folder_id, content.digest) for mail, content in contents.items() if located[mail] in theirs)
    found = set()
    for mail, content in sorted(contents.items()):
        if located[mail] in ours and arrived[mail.folder_id, content.digest]:
            arrived[mail.folder_id, content.digest] -= 1
            found.add(located[mail])
    return found
