"""The settings that Postfix's agent needs. They are read with postconf, cached, and saved at each start."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from hamail.ocf import saved_state
from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.notes import Note
from hamail.ocf.saved_state import read_note
from hamail.services.base import mail_agent_helpers
from hamail.services.base.mail_agent_helpers import MailServerProfile, ProgramRunner
from hamail.services.postfix import diagnose, units_and_chroot
from hamail.services.postfix.settings import (
    CONFIG,
    LISTENER_KEYS,
    STOCK_QUEUE,
    Listener,
    PostfixInstance,
    read_main,
    read_master_cf,
)
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

STOCK_DAEMONS = "/usr/lib/postfix/sbin"
FOLDER_SETTINGS = ("queue_directory", "data_directory", "daemon_directory")
CA_PATH_SETTINGS = ("smtp_tls_CApath", "smtpd_tls_CApath")
RESOLVE_S = 1.0  # The time limit for resolving symbolic links in the queue's path.
# Describes Postfix to the code that its agent shares with Dovecot's.
SERVER = MailServerProfile(
    name="Postfix",
    instance="config_dir",
    data="its queue",
    works="SMTP works",
    fails="SMTP does not work",
    degraded="is slow or refuses clients",
)


@dataclass(frozen=True)
class PostfixSettings:
    """The Postfix settings that the agent needs.

    They are saved at each start, so that the agent can still monitor and stop Postfix if main.cf becomes unreadable.
    """

    queue: str
    data: str  # Postfix's data_directory.
    daemons: str  # Its daemon_directory.
    owner: str  # Its mail_owner.
    inet: str  # Its inet_interfaces.
    unit: str = ""  # The systemd unit, or "" if Postfix is started with its own commands.
    folder: str = ""  # The path of the queue with symbolic links resolved.
    config: str = ""  # The configuration folder.
    listeners: tuple[Listener, ...] = (Listener("127.0.0.1:25"),)
    chroot: bool = True  # True if any service runs in the chroot.
    authorities: Sequence[str] = ()  # The folders of CA certificates that must be copied into the chroot.


SAVED_SETTINGS = Note(PostfixSettings)


def read_settings(call: Call) -> PostfixSettings:
    """Read the settings with postconf. Raises Failure if the configuration cannot be read."""
    folder = call.text("config_dir")
    main = ProgramRunner(call.remaining_s())
    names = (*FOLDER_SETTINGS, *CA_PATH_SETTINGS, *LISTENER_KEYS, "mail_owner")
    values = read_main(main, folder, *names, "compatibility_level")
    if main.last.code or any(not values.get(name, "").startswith("/") for name in FOLDER_SETTINGS):
        reason = f"Postfix's configuration in {folder} cannot be read: {main.last.last_line}"
        raise Failure(Code.ARGUMENTS, reason, "configuration")
    settings = PostfixSettings(
        queue=values["queue_directory"],
        data=values["data_directory"],
        daemons=values["daemon_directory"],
        owner=values.get("mail_owner", ""),
        inet=values.get("inet_interfaces", ""),
        unit=unit_name(call),
        folder=resolve_queue_path(values["queue_directory"]),
        config=os.path.normpath(folder),
        authorities=[values[name] for name in CA_PATH_SETTINGS if values.get(name)],
    )
    master = ProgramRunner(call.remaining_s())
    services = read_master_cf(master, folder, values.get("compatibility_level", ""))
    if master.last.code:
        # master.cf cannot be read. Return the settings without its listeners, so that a stop still works. The start and
        # validate-all actions report the error.
        return settings
    listeners = PostfixInstance(folder, values, services).listeners()
    return replace(settings, listeners=listeners, chroot=any(service.chroot for service in services))


def resolve_queue_path(queue: str) -> str:
    """Resolve symlinks in the queue's path, so that it can be compared with the working directory of Postfix's master.

    If the storage is dead or on another node, the path is returned unchanged.
    """
    try:
        return run_with_deadline(lambda: os.path.realpath(queue), RESOLVE_S)
    except (ProbeFailed, ProbeHung):
        return queue


def cached_settings(call: Call) -> PostfixSettings | None:
    """Return the cached settings, or None if the configuration has changed. Raises Failure if Postfix is missing."""
    return SAVED_SETTINGS.from_text(
        saved_state.cached_result(SERVER.settings_cache_name(call), *diagnose.config_sources(call.text("config_dir")))
    )


def settings_or_fallback(call: Call) -> PostfixSettings:
    """Return settings for the stop and monitor actions even if main.cf is broken, preferably from the last start."""
    if remembered := read_note(SERVER.note_name(call)):
        if settings := SAVED_SETTINGS.from_text(remembered):
            return settings
        call.warn("the settings saved at the last start are damaged: using postconf")
    try:
        settings = cached_settings(call) if call.probe else None
        if settings:
            # Use the cache instead of running postconf, because this check runs twice a minute on a spare node.
            return settings
        return read_settings(call)
    except Failure as failure:
        call.warn(f"{failure.reason}; looking for Postfix in its usual places")
        config = os.path.normpath(call.text("config_dir"))
        queue = STOCK_QUEUE if config == CONFIG else ""  # Only the main instance uses the default queue folder.
        unit = unit_name(call) if failure.code is not Code.INSTALLED or queue else ""
        return PostfixSettings(queue, "/var/lib/postfix", STOCK_DAEMONS, "postfix", "all", unit, config=config)


def unit_name(call: Call) -> str:
    return mail_agent_helpers.chosen_unit(call, partial(units_and_chroot.unit_for, call.text("config_dir")))


def read_and_cache_settings(call: Call) -> PostfixSettings:
    mark = saved_state.fingerprint(*diagnose.config_sources(call.text("config_dir")))
    settings = read_settings(call)
    saved_state.cache_result(SERVER.settings_cache_name(call), SAVED_SETTINGS.as_text(settings), mark)
    return settings
