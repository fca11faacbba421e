"""Provides private temporary folders in which a backup is unpacked, on a disk that has room for it.

They may hold decrypted mail. So each has a process that removes it if the command is killed. What is left even so is
removed by the storage's monitor, at the next boot, or by the next command that needs such a folder.
"""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from hamail.admin.mail_store.room import room_in
from hamail.core.wording.render import format_bytes
from hamail.services.backup import scratch_places as places
from hamail.services.docker import inside
from hamail.services.dovecot.mailboxes.users import User
from hamail.services.dovecot_commands import CONFIG_NAME
from hamail.services.job import units
from hamail.system import locks, programs
from hamail.system.errors import SetupError
from hamail.system.private_folders import has_fixed_path, is_private_folder, make_private_folder

SCRATCH = places.SCRATCH
ON_STORAGE = places.ON_STORAGE
PREFIX = places.PREFIX
# This script removes the folder $1 once its input is closed, which happens however the command ends.
_REMOVE_AFTERWARDS = 'echo ready; read -r _; exec rm -rf --one-file-system -- "$1"'


def scratch_places(mounts: Sequence[Path]) -> list[Path]:
    """Return the folders in which a backup may be unpacked, after removing what killed runs have left in them."""
    own_places = places.own_places(mounts, SCRATCH)
    for place in filter(is_private_folder, own_places):
        remove_leftovers(place, PREFIX)
    return own_places


def remove_leftovers(place: Path, prefix: str) -> None:
    for folder in places.leftovers_in(place, prefix):
        with suppress(FileNotFoundError):
            shutil.rmtree(folder)


def choose_place(mounts: Sequence[Path], size: int) -> Path:
    """Return a place with room for `size` bytes. The node's own disk is preferred."""
    for place in scratch_places(mounts):
        if room_in(place) >= size:
            return place
    raise SetupError(
        f"unpacking the backup needs {format_bytes(size)}, and neither {SCRATCH} nor the storage has that to spare",
        f"Free some space, or mount a larger disk at {SCRATCH}",
    )


@contextmanager
def scratch_folder(mounts: Sequence[Path], size: int) -> Iterator[Path]:
    """Provide a private folder with room for `size` bytes during the block."""
    place = choose_place(mounts, size)
    make_private_folder(place, 0o711)
    with private_folder(place, PREFIX) as folder:
        yield folder


@contextmanager
def private_folder(place: Path, prefix: str) -> Iterator[Path]:
    """Provide a new folder in `place` during the block, and remove it afterwards.

    A lock on the folder shows that it is in use. The lock ends with the process, even if that is killed.
    """
    folder = Path(tempfile.mkdtemp(prefix=prefix, dir=place))
    with locks.locked(folder, wait_s=0), _removed_after_kill(folder), inside.showing(folder):
        try:
            yield folder
        finally:
            shutil.rmtree(folder)


@contextmanager
def _removed_after_kill(folder: Path) -> Iterator[None]:
    """Run a helper process during the block, which removes the folder if this process is killed.

    For a folder on the storage, the helper ends with the group, so that it never delays a move. The next active node
    then removes the folder.
    """
    argv = ["sh", "-c", _REMOVE_AFTERWARDS, "sh", str(folder.absolute())]
    if folder.parent.name != ON_STORAGE:
        argv = units.outside_of_jobs(argv)
    remover = subprocess.Popen(
        argv,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        env=programs.CLEAN_ENVIRONMENT,
        cwd="/",
        start_new_session=True,
    )
    with remover:
        assert remover.stdout is not None
        remover.stdout.readline()
        try:
            yield
        finally:
            remover.kill()  # A process that was forked meanwhile may keep its input open.


@contextmanager
def config_file(work: Path, text: str) -> Iterator[str]:
    """Provide a configuration for doveadm during the block, at a path that only root can change.

    Such a file can load code. It lies in the scratch folder `work`, unless another user could replace that.
    """
    with ExitStack() as stack:
        if not has_fixed_path(work):
            make_private_folder(SCRATCH, 0o711)
            work = stack.enter_context(private_folder(SCRATCH, PREFIX))
        file = work / CONFIG_NAME
        file.touch(0o600)
        file.write_text(text)
        yield str(file)


@contextmanager
def handed_over(outbox: Path, user: User) -> Iterator[Path]:
    """Move a folder within a scratch folder to a new one that only this user can enter, and remove it afterwards."""
    scratch = next(folder for folder in outbox.parents if folder.name.startswith(PREFIX))
    with private_folder(scratch.parent, PREFIX) as wrapper:
        # The wrapper stays root's, so that a later run recognises it as a leftover.
        moved = outbox.rename(wrapper / "outbox")
        moved.chmod(0o700)
        programs.run(["chown", "-hR", f"+{user.uid}:+{user.gid}", moved], None).check()
        wrapper.chmod(0o711)
        yield moved
