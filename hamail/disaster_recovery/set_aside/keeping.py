"""Sets chosen mails of one user aside, in an mdbox of their own. The functions raise HamailError or OSError.

To set mail aside means to keep a copy on the storage before it is deleted, so that it can still be restored. The copy
is built as a draft in a temporary folder, and then becomes an entry (see `entries`).
"""

import os
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from hamail.admin.mail_store import room
from hamail.admin.mail_store.room import space_for
from hamail.admin.mail_store.store import Progress, Store
from hamail.admin.mail_store.user_list import live_secrets
from hamail.disaster_recovery.mailbox.scratch import config_file, handed_over, scratch_folder
from hamail.disaster_recovery.set_aside import encryption, entries
from hamail.disaster_recovery.set_aside.export import export_folder
from hamail.disaster_recovery.set_aside.work_folder import work_folder
from hamail.services.docker import inside
from hamail.services.dovecot.mailboxes.mail_reader import Mailbox
from hamail.services.dovecot.mailboxes.mails import Mail
from hamail.services.dovecot.mailboxes.reader_config import ReaderConfig
from hamail.services.dovecot.mailboxes.users import ESCAPE, User
from hamail.services.mail import losses
from hamail.services.mail.losses import Loss
from hamail.system import safe_walk
from hamail.system.errors import SetupError

MAIL = "hamail-set-aside"  # The folder in the tree that holds the mdboxes.
ARRIVING = "hamail-arriving"  # The prefix of a folder's temporary name while its mails are imported.
DRAFT = "entry"  # The folder in a work folder that becomes the entry.


def _stored_user(user: User, mount: Path) -> User:
    """Return the user as the entry has it. Each namespace keeps its prefix, so that folders keep their names."""
    namespaces = []
    for number, space in enumerate(user.namespaces):
        naming = {key: space[key] for key in ("prefix", "separator", ESCAPE) if key in space}
        namespaces.append({**naming, "mail_driver": "mdbox", "mail_path": str(mount / MAIL / str(number))})
    folder = str(mount / MAIL)
    groups = {key: value for key, value in user.settings.items() if key == "mail_access_groups"}
    return User(uid=user.uid, gid=user.gid, home=folder, paths=[folder], namespaces=namespaces, settings=groups)


@contextmanager
def _mailbox_in(work: Path, store: Store, name: str, user: User, progress: Progress) -> Iterator[Mailbox]:
    """Provide an empty mailbox in the tree of a draft entry. That draft and the home lie in the work folder."""
    mount = store.mounts[0]
    tree = work / DRAFT / entries.TREE
    for folder in (work / DRAFT, tree):
        safe_walk.make_folder(folder, mode=0o711)
    stored = _stored_user(user, mount)
    for folder in (work / "home", tree / MAIL):
        safe_walk.make_folder(folder, user.uid, user.gid, 0o700)
    secrets = live_secrets(store, name)
    # The mail may come from another entry, whose own key lies only there.
    global_keys = [path for path in user.keys if Path(path).name != encryption.OWN_KEY]
    # Encrypted mail stays encrypted: with the site's global key if it can be loaded, or else with a new key.
    key = encryption.load_global_key(Path(global_keys[0]), secrets) if global_keys else None
    if key is not None:
        stored = replace(stored, keys=global_keys[:1])
    elif user.keys or secrets:
        key = encryption.make_own_key(tree / encryption.OWN_KEY, secrets)
        stored = replace(stored, keys=[str(mount / encryption.OWN_KEY)])
        secrets = encryption.secrets_for_own_key(secrets)

    def find(path: str) -> Path:
        return Path(path) if path in global_keys else tree / Path(path).relative_to(mount)

    text = ReaderConfig(stored, work / "home", secrets, find).text()
    if key is not None:
        text += encryption.encrypting_settings(key, work / "public.key")
    with config_file(work, text) as config, inside.showing(tree):
        os.chown(work, -1, user.gid)
        work.chmod(0o710)
        yield Mailbox(name, stored, config, progress, {"USER": name, "HOME": str(work / "home")})


@contextmanager
def temporary_mailbox(store: Store, name: str, user: User, size: int, progress: Progress) -> Iterator[Mailbox]:
    """Provide an empty mailbox with room for `size` bytes, which is removed afterwards. It avoids the storage."""
    with scratch_folder(store.mounts, size) as work, _mailbox_in(work, store, name, user, progress) as mailbox:
        yield mailbox


@contextmanager
def receiving(
    store: Store, name: str, user: User, reason: str, progress: Progress, *, lost_because: str = ""
) -> Iterator[Mailbox]:
    """Provide an empty mailbox. What it holds when the block ends without an error becomes an entry.

    The caller checks that there is room. With `lost_because`, the entry appears together with the note of a loss.
    """
    with work_folder(store.mounts[0]) as work, _mailbox_in(work, store, name, user, progress) as mailbox:
        yield mailbox
        mailbox.change("purge")
        mails = len(mailbox.guids())
        if mailbox.error:
            raise SetupError(f"the mail of {name} cannot be set aside: {mailbox.error}")
        if not mails:
            return
        entry = entries.new_entry(reason, {name: mailbox.user}, mails=mails)
        if lost_because:
            losses.note_in(work / DRAFT, Loss(user=name, kept_in=entry.name, mails=mails, cause=lost_because))
        entries.publish(store.mounts[0], entry, work / DRAFT)


def keep_mails(
    store: Store, source: Mailbox, mails: Collection[Mail], reason: str, *, lost_because: str = ""
) -> list[Mail]:
    """Copy mails into a new entry, with their folders, flags and dates. Return those that could not be read."""
    if not mails:
        return []
    source.read_each(dict.fromkeys(mails, b""))
    by_folder = defaultdict(list)
    for mail in sorted(mails):  # A folder comes before its subfolders.
        if mail in source.contents:
            by_folder[mail.folder_name].append(mail)
    needed = space_for(source.contents[mail].size for mail in mails if mail in source.contents)
    with room.turn_for(store.mounts[0], needed):
        room.require(store.mounts[0], needed, f"to set mail of {source.name} aside")
        with receiving(store, source.name, source.user, reason, source.progress, lost_because=lost_because) as kept:
            for number, chosen in enumerate(by_folder.values()):
                _copy_folder(store, source, chosen, kept, f"{ARRIVING}-{number}")
            kept.read()
    return _not_arrived(source, mails, kept)


def _copy_folder(store: Store, source: Mailbox, mails: list[Mail], kept: Mailbox, draft_name: str) -> None:
    """Copy the mails of one folder into the mailbox `kept`, by way of a temporary Maildir.

    The mails arrive in a folder `draft_name`, which is then renamed. They stay there if mdbox rejects the name.
    """
    folder = mails[0].folder_name
    subfolder = "" if folder == "INBOX" else f".{draft_name}"
    space = kept.user.namespaces[0]
    prefix = space.get("prefix", "")
    parent = prefix.removesuffix(space["separator"]) if subfolder else ""
    size = space_for(source.contents[mail].size for mail in mails)
    with scratch_folder(store.mounts, size) as scratch:
        export_folder(source, mails, scratch / "maildir" / subfolder)
        room.require(store.mounts[0], size, f"to set mail of {source.name} aside")  # The export may be there too.
        with handed_over(scratch / "maildir", source.user) as maildir:
            kept.run("import", f"maildir:{maildir}", parent, "all")  # The comparison finds what has not arrived.
    if subfolder:
        kept.run("mailbox rename", prefix + draft_name, folder)


def _not_arrived(source: Mailbox, mails: Collection[Mail], kept: Mailbox) -> list[Mail]:
    """Return the mails of which `kept` has no copy with the same content."""
    arrived = Counter(content.digest for content in kept.contents.values())
    absent = []
    for mail in sorted(mails):
        content = source.contents.get(mail)
        if content is not None and arrived[content.digest]:
            arrived[content.digest] -= 1
        else:
            absent.append(mail)
    return absent
