"""The part of the agent hamail:filesystem that mounts the mail folders, and closes the storage's places without it.

A problem here never fails a start or a stop, because one user's folder must not keep all mail down, or get a node
fenced. The monitor and the spare's test report it. The work may hang on a network share, so a child process does it.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from hamail.core.model.group_parts import includes_stack
from hamail.ocf.agent import Call
from hamail.ocf.trouble import Trouble
from hamail.services.filesystem import mail_folders, places
from hamail.services.filesystem.mail_folders import MailFolder
from hamail.services.filesystem.places import Places
from hamail.system.locks import LockBusy
from hamail.system.mounts import Mount
from hamail.system.text import lists
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

PROBLEMS_SHOWN = 3


def _places(call: Call) -> Places | None:
    """Return None under another cluster manager, and for a stack, whose folders are links and stay as they are."""
    if not call.meta("hamail_group") or includes_stack(call.meta("hamail_resources").split()):
        return None
    return Places.of(call.text("directory").rstrip("/"), call.meta("hamail_folders").splitlines())


@contextmanager
def _locked(call: Call, own: Places) -> Iterator[None]:
    """Hold the storage's lock if it can be had in time. Its holder may be stuck, and must not block a failover."""
    with ExitStack() as stack:
        try:
            wait_s = min(mail_folders.LOCK_WAIT_S, call.remaining_s() / 4)
            stack.enter_context(mail_folders.locked(own.mount_point, wait_s))
        except (LockBusy, OSError) as error:
            call.warn(f"the mail folders are changed without their lock: {error}")
        yield


def _run(call: Call, work: Callable[[], list[str]]) -> str:
    """Do the work, and return its problems as one phrase."""
    try:
        return run_with_deadline(lambda: lists.some_of(work(), PROBLEMS_SHOWN), call.remaining_s() / 2)
    except (ProbeFailed, ProbeHung) as error:
        return str(error)


@contextmanager
def mounting(call: Call) -> Iterator[None]:
    """Prepare the mail folders, and mount them after the block, which mounts the storage.

    No mail runs yet, so the links of hamail 0.5.0 can become mount points now.
    """
    own = _places(call)
    if own is None:
        yield
        return
    with _locked(call, own):
        yield
        if problem := _run(call, own.open):
            call.warn(f"not all mail folders are mounted from the storage: {problem}")


def mount_missing(call: Call, storage: Mount) -> str:
    """Mount the mail folders that were unmounted, or whose folder on the storage was replaced. Return any problem."""
    own = _places(call)
    missing = mail_folders.unmounted(storage) if own else []
    if own is None or not missing:
        return ""
    with _locked(call, own):
        return _run(call, lambda: mail_folders.for_each(missing, MailFolder.mount))


def prepare_unmount(call: Call) -> Callable[[str], None] | None:
    """End the runs of rsync that read the places, and return the function that covers a folder after its unmount."""
    own = _places(call)
    if own is None:
        return None
    own.end_rsync_runs()
    return own.cover_at_once


def close(call: Call) -> Trouble | None:
    """Close the places if the storage is not mounted. Warn of a problem, and return it."""
    own = _places(call)
    if own is None:
        return None
    with _locked(call, own):
        # The package may have held the lock, and have put the links of hamail 0.5.0 back.
        problem = "" if places.is_paused() or own.is_closed() else _run(call, lambda: own.save() + own.close())
    if not problem:
        return None
    text = f"a job that mirrors the mail would not fail here, and could destroy its copy: {problem}"
    call.warn(text)
    return Trouble("permissions", text)
