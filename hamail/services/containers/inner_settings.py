"""The settings inside the containers that matter for a move. The monitor notes them, and doctor judges the note.

doctor's own inspection is too confined to enter a container.
"""

from collections.abc import Iterator
from contextlib import suppress

from hamail.core.model.machine_facts import TEXT_CHARS_MAX, ProgramFacts
from hamail.ocf.notes import Note
from hamail.ocf.saved_state import delete_note, read_note_time_s, write_note
from hamail.services import dovecot_commands
from hamail.services.containers import mail_queue
from hamail.services.docker import inside, running
from hamail.services.docker.engine import Container
from hamail.services.dovecot import settings, versions
from hamail.system.host import is_below
from hamail.system.processes import PROC, Process, boottime_s, working_directory
from hamail.system.programs import ProgramError

FACTS = "inside the containers"  # The key in `MachineFacts.programs`.
FORGETFUL = "without append-only file"  # The key for the names of the containers with such a Redis or Valkey.
PROBLEM = "problem"
KEY_STORES = ("redis-server", "valkey-server")
_NOTE = "containers-settings"
_NOTED = "containers-settings-time"

_VALUES = Note(dict[str, str])


def forget() -> None:
    for note in (_NOTE, _NOTED):
        delete_note(note)


def record_if_due(containers: list[Container], postfix: mail_queue.Postfix | None) -> None:
    noted_s = read_note_time_s(_NOTED)
    if noted_s is not None and boottime_s() - noted_s < mail_queue.READ_AGAIN_S:
        return
    write_note(_NOTED)
    values = {FORGETFUL: " ".join(_forgetful_stores(containers))}
    if postfix:
        values["soft_bounce"] = postfix.soft_bounce
    try:
        config = settings.read_settings(mail_queue.ask, dovecot_commands.config_in_use(), "mail_fsync")
        values["mail_fsync"] = config.get("mail_fsync")
        show_version = dovecot_commands.installation().command(*versions.SHOW_VERSION)
        values["dovecot_version"] = versions.number_in(mail_queue.ask(*show_version))
    except inside.NotRunning:
        pass  # The suite has another program for its mailboxes.
    except ProgramError as error:
        values[PROBLEM] = f"Dovecot's settings cannot be read: {error}"
    _VALUES.write(_NOTE, values)


def _forgetful_stores(containers: list[Container]) -> Iterator[str]:
    for program in KEY_STORES:
        for container, process in running.containers_with(program):
            is_cache = not any(is_below(working_directory(process), mount.target) for mount in container.mounts)
            if container.id in {one.id for one in containers} and not is_cache and _lacks_log(process):
                yield container.name


def _lacks_log(process: Process) -> bool:
    """The open files are looked at, because a question would need the server's password."""
    for link in (PROC / str(process.pid) / "fd").glob("*"):
        with suppress(OSError):
            if link.readlink().suffix == ".aof":
                return False
    return process.alive()


def noted() -> ProgramFacts:
    """Return no settings unless the stack runs on this node."""
    values = _VALUES.read(_NOTE) or {}
    return ProgramFacts(settings={name: value[:TEXT_CHARS_MAX] for name, value in values.items()})
