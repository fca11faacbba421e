"""Finds the settings and the processes of the Dovecot that the agent runs."""

from dataclasses import dataclass
from pathlib import Path

from hamail.ocf import saved_state, systemd_units
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.notes import Note
from hamail.services.base import mail_agent_helpers
from hamail.services.base.mail_agent_helpers import MailServerProfile, ProgramRunner
from hamail.services.dovecot import settings as dovecot_settings
from hamail.services.dovecot.check_session import CheckSession
from hamail.services.dovecot.settings import CONFIG, LISTENER_KEYS, STOCK_BASE, ConfigBlock, Listener
from hamail.services.dovecot_commands import DOVECONF, STOCK_LIBEXEC
from hamail.system.processes import Process, from_pid_file, in_unit, running_programs_below

STOCK_STATE = "/var/lib/dovecot"
STOCK_IMAP = "127.0.0.1:143"
UNIT = "dovecot.service"
FOLDER_KEYS = ("libexec_dir", "state_dir", "mail_path", "mail_location")
MASTER_PROGRAMS = frozenset({"/usr/sbin/dovecot", "/usr/local/sbin/dovecot"})

SERVER = MailServerProfile(
    name="Dovecot",
    instance="config_file",
    data="the mail store",
    works="mail can be read",
    fails="mail cannot be read",
    degraded="is slow or refuses some clients",
)


@dataclass(frozen=True)
class DovecotSettings:
    """What the agent must know to find, start, stop and check one Dovecot. `base` is its base_dir."""

    base: str
    libexec: str
    unit: str = ""  # The systemd unit, or "" if Dovecot is started with its own commands.
    group: int = 0  # The process group id of the last known Dovecot master process.
    mail: str = ""  # The value of mail_path, or of mail_location before Dovecot 2.4.
    state: str = STOCK_STATE
    listeners: tuple[Listener, ...] = (Listener("imap", STOCK_IMAP),)


# Settings that an older hamail saved have no listeners, so they get the default listener. `check_greeting` reads the
# real listeners if the default one does not answer.
SAVED_SETTINGS = Note(DovecotSettings)


def read_settings(call: Call) -> DovecotSettings:
    return settings_in(call, read_config(call, *FOLDER_KEYS, *LISTENER_KEYS))


def settings_in(call: Call, config: ConfigBlock) -> DovecotSettings:
    """Pick the agent's settings from Dovecot's configuration. Raises Failure if a folder is not defined."""
    if not (config.get("base_dir") and config.get("libexec_dir")):
        raise Failure(Code.ARGUMENTS, f"Dovecot's configuration {call.text('config_file')} does not define base_dir")
    return DovecotSettings(
        config.get("base_dir"),
        config.get("libexec_dir"),
        unit_name(call),
        mail=config.get("mail_path") or config.get("mail_location"),
        state=config.get("state_dir") or STOCK_STATE,
        listeners=dovecot_settings.checkable_listeners(config),
    )


def read_config(call: Call, *names: str, known: dict[str, str] | None = None) -> ConfigBlock:
    """Read these settings with doveconf. `known` caches its output. Raises Failure if the configuration is invalid."""
    ask = ProgramRunner(call.remaining_s(), known)
    config = dovecot_settings.read_settings(ask, call.text("config_file"), *names)
    if ask.last.code:
        reason = f"Dovecot's configuration {call.text('config_file')} is invalid: {ask.last.last_line}"
        raise Failure(Code.ARGUMENTS, reason, "configuration")
    return config


def mark_of_settings(call: Call) -> str:
    """Return a text that changes with the settings, whichever files they come from, or "" if they are invalid."""
    ask = ProgramRunner(call.remaining_s())
    printed = ask(DOVECONF, "-c", call.text("config_file"), "-n")
    return "" if ask.last.code else printed


def cached_settings(call: Call) -> DovecotSettings | None:
    """Return the cached settings, or None if the configuration has changed since they were read."""
    return SAVED_SETTINGS.from_text(
        saved_state.cached_result(SERVER.settings_cache_name(call), Path(call.text("config_file")).parent)
    )


def settings_or_fallback(call: Call) -> DovecotSettings:
    """Return the settings that the stop and monitor actions need, even if Dovecot's configuration is broken.

    The settings that were saved at the last start are preferred, because reading them is fast.
    """
    if saved := SAVED_SETTINGS.read(SERVER.note_name(call)):
        return saved
    if call.probe:
        # Use the cache instead of running doveconf, because this check runs twice a minute on a spare node.
        cached = cached_settings(call)
        if cached:
            return cached
    try:
        return read_settings(call)
    except Failure as failure:
        call.warn(f"{failure.reason}; looking for Dovecot in its usual places")
        return DovecotSettings(STOCK_BASE, STOCK_LIBEXEC, unit_name(call))


def find_master(settings: DovecotSettings) -> Process | None:
    # Dovecot's base_dir is on tmpfs, so reading the pid file cannot hang even if the mail storage is dead.
    path = Path(settings.base) / "master.pid"
    for program_path in sorted(MASTER_PROGRAMS):
        master = from_pid_file(path, program_path)
        if master is not None:
            return master
    return None


def find_processes(settings: DovecotSettings) -> list[Process]:
    """Find this Dovecot instance's processes by cgroup or process group, which works even if the master is dead."""
    candidates = running_programs_below(settings.libexec, MASTER_PROGRAMS, settings.unit)
    master = find_master(settings)
    group = master.group() if master is not None else settings.group
    return [
        process
        for process in candidates
        if process.group() == group or (settings.unit and in_unit(process.pid, settings.unit))
    ]


def unit_name(call: Call) -> str:
    # True for the default Dovecot instance, which may use dovecot.service. Other instances need the `unit` parameter.
    stock = call.text("config_file") == CONFIG
    return mail_agent_helpers.chosen_unit(
        call, lambda: UNIT if stock and systemd_units.query_state(UNIT).load == "loaded" else ""
    )


def check_session(call: Call) -> CheckSession:
    return CheckSession(f"{SERVER.note_name(call)}.session", call.meta("hamail_service_procs"))


def drop_in_name(settings: DovecotSettings) -> str:
    """Return the service name that hamail's systemd drop-in for Dovecot uses, or "" if the unit has no drop-in."""
    return "dovecot" if settings.unit == UNIT else ""
