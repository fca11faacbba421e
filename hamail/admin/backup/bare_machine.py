"""Records in a backup what a new mail server needs besides the mail."""

from hamail.admin.backup import contents
from hamail.admin.backup.manifest import Manifest
from hamail.admin.mail_store.packages import PACKAGES, installed_packages
from hamail.admin.mail_store.store import Store
from hamail.system.holds import RESTORE_JOURNAL


def describe(store: Store, manifest: Manifest) -> None:
    """Add the packages and the files of the mail services to the manifest."""
    if (store.mounts[0] / RESTORE_JOURNAL).exists():
        manifest.problems.append("a restore is unfinished; complete it with: hamailctl restore --all")
    manifest.packages = sorted(filter(PACKAGES.fullmatch, installed_packages()))
    manifest.settings = [str(path) for path in contents.named_files(store, left_out=contents.LEFT_OUT)]
