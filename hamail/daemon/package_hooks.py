"""The hooks that the package and `hamailctl install` run, so that an upgrade or removal does not interrupt mail.

The program's arguments choose the hook:

    checking      Exit with 1 if this version would not start in place of the running one.
    replacing V   Exit with 3 if version V must not replace this one. Otherwise prepare this node for it.
    migrating     Make the files that an earlier release has written name entry points. Start a far server's history.
    upgraded      Restart what can be restarted safely, and print what is left to do.
    removing      Exit with 1 and a reason if the package must stay, or with 0 if its services may be stopped.
    leaving       Prepare the mail folders and a far server for the removal, or exit with 1 if that fails.

hamaild restarts before the lease of its groups runs out, so no client notices. The executor is different: stopping it
stops all its groups, so it is restarted only where it runs none. Incompatible versions must not be mixed. In that case
nothing is restarted, and the old version keeps running.
"""

import grp
import re
import sys
from collections.abc import Callable
from pathlib import Path

from msgspec import Struct

from hamail.admin.installation import written_commands
from hamail.admin.procedure.long_timeouts import machine_with_long_timeouts
from hamail.config.node_settings import NodeConfig, load_node
from hamail.config.problem import ConfigError
from hamail.core.engine import upgrade_compatibility
from hamail.core.model.base import RELEASES
from hamail.core.model.cluster_spec import RequiredProof
from hamail.daemon import protocol_versions
from hamail.disaster_recovery.far_copy.migration import installation as far_server
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.executor.message_encoding import IDLE_STATUS
from hamail.services.filesystem import places
from hamail.services.filesystem.places import Places
from hamail.system import install_record, programs
from hamail.system.errors import HamailError
from hamail.system.stored_records import EssentialRecord, UnusableRecord
from hamail.system.systemd.systemctl import Systemctl

CONFIG = Path("/etc/hamail/node.toml")
# The path of the newly installed hamaild. It is valid even before the installer moves the new files into place.
PROGRAM = Path(sys.prefix, "bin/hamaild")
HAMAILD = "hamaild.service"
EXECUTOR = "hamail-executor.service"
# Matches the versions that name Python modules in their files, and have no entry points, history or covers.
WITHOUT_ENTRY_POINTS = re.compile(r"0\.[1-5]\.")
# This placeholder stands for the executor's groups when it may run some, but their names are unknown.
UNKNOWN_GROUPS = "groups that its ledger does not list"
# The exit code for a refused downgrade. It differs from a Python crash (1), which must not block the installation.
EXIT_TOO_OLD = 3
NOT_REMOVED = "hamail is not removed"
CHECK_TIMEOUT_S = 60.0
RESTART_TIMEOUT_S = 330.0  # The executor may take five minutes to stop, and hamaild one minute to start.


class RunningDaemons(Struct, frozen=True, kw_only=True):
    """Which daemons run on this node, and whether they are compatible with the installed version."""

    node: str
    hamaild: bool  # True if hamaild is running.
    executor: bool  # True if the executor is running.
    held: tuple[str, ...] = ()  # The groups that the executor is running, and that its end would stop.
    maintenance: bool = False
    peers_known: bool = True  # True if the new hamaild can talk to peers that speak the running one's protocol.
    executor_known: bool = True  # True if the new hamaild can talk to the running executor.


class HookPlan(Struct, frozen=True, kw_only=True):
    """What a hook does: the units to restart, the lines to print, and whether it refuses."""

    restart: tuple[str, ...] = ()
    words: tuple[str, ...] = ()  # The lines to print.
    refused: bool = False


class _GroupName(Struct, frozen=True):
    name: str
    requires: str = ""


class _HeldGroup(Struct, frozen=True):
    spec: _GroupName


class _ExecutorCheckpoint(Struct, frozen=True):
    """The needed fields of the executor's checkpoint file. Others are ignored, as they vary between versions."""

    groups: tuple[_HeldGroup, ...] = ()
    maintenance: bool = False


_CHECKPOINT = EssentialRecord(_ExecutorCheckpoint, "Reboot this node")


def plan_upgrade(daemons: RunningDaemons) -> HookPlan:
    """Return what to restart and what to print after the package's files were replaced."""
    units = tuple(unit for unit, runs in ((EXECUTOR, daemons.executor), (HAMAILD, daemons.hamaild)) if runs)
    restart_command = f"systemctl restart {' '.join(unit.removesuffix('.service') for unit in units)}"
    if daemons.hamaild and not daemons.peers_known:
        return HookPlan(
            words=(
                "This version is not compatible with the running one: nothing was restarted, and the mail",
                "service keeps running. If hamaild or this machine restarted now, the others would lose contact and",
                "fence it. So begin at once, with the first step:",
                '  1. hamailctl maintenance on --reason "upgrade of hamail"    (once; without --for)',
                "  2. hamailctl status    shows that every node has acknowledged it",
                "  3. install this version on every node",
                f"  4. {restart_command}    (on every node)",
                "  5. hamailctl status    shows that every node is online",
                "  6. hamailctl maintenance off    (once; groups are stopped and started once)",
            )
        )
    standby_steps = (
        f"  hamailctl standby {daemons.node}",
        f"  {restart_command}",
        f"  hamailctl unstandby {daemons.node}",
    )
    if daemons.executor and not daemons.executor_known and daemons.held:
        return HookPlan(
            words=(
                "The new hamaild does not understand the executor that runs: nothing was restarted.",
                f"The executor holds {', '.join(daemons.held)}, and its restart would stop that. Move it away first:",
                *standby_steps,
            )
        )
    if daemons.executor and daemons.held:
        standby, _restart_both, unstandby = standby_steps
        standby_steps = (standby, "  systemctl restart hamail-executor", unstandby)
        return HookPlan(
            restart=tuple(unit for unit in units if unit != EXECUTOR),
            words=(
                f"The executor still runs the previous version: it holds {', '.join(daemons.held)}, "
                "which its restart would",
                "stop. When it suits you:",
                *standby_steps,
            ),
        )
    return HookPlan(restart=units)


def plan_removal(daemons: RunningDaemons) -> HookPlan:
    """Decide whether the package may be removed from this node, and what to print. This runs before any unit stops."""
    if not daemons.executor or not daemons.held:
        return HookPlan()
    groups = ", ".join(daemons.held)
    if not daemons.maintenance:
        return HookPlan(
            refused=True,
            words=(
                f"hamail is not removed: this node holds {groups}, and stopping hamail would stop that. Either",
                f"  hamailctl standby {daemons.node}        moves it to another node, which keeps serving; or",
                "  hamailctl maintenance on    (whole cluster) leaves it running here, unmonitored.",
                "Then repeat the removal.",
            ),
        )
    return HookPlan(
        words=(
            f"Maintenance is on: {groups} keeps running here, but is no longer monitored.",
            "Before maintenance is ended on the other nodes, stop it here, or let them fence this machine: they",
            "will treat it as lost and start the group elsewhere.",
        )
    )


def check_downgrade(version: str) -> int:
    """Return 0 if hamail `version` can read this node's Raft log. Otherwise return EXIT_TOO_OLD to refuse it."""
    try:
        in_force = protocol_versions.PROTOCOL_OF_EDITION.index(
            protocol_versions.read_daemon_protocol_file(load_node(CONFIG).state_dir)
        )
    except (ConfigError, OSError, ValueError):
        # Allow the downgrade. No log format is recorded, so the installed version has never joined a cluster here.
        return 0
    if upgrade_compatibility.edition_of_version(version) >= in_force:
        return 0
    print_lines(
        f"Version {version} is not installed: this cluster's log already follows the rules of {RELEASES[in_force]},",
        "which older versions cannot read. Nothing was changed. See /usr/share/doc/hamail/docs/reference/migration.md",
    )
    return EXIT_TOO_OLD


def prepare_replacement(version: str) -> int:
    """Prepare this node for hamail `version` and return 0, or return EXIT_TOO_OLD to refuse that version."""
    if check_downgrade(version):
        return EXIT_TOO_OLD
    if not WITHOUT_ENTRY_POINTS.match(version):
        return 0
    if _may_hold_groups():
        print_lines(
            f"Version {version} is not installed: this node's executor holds a group, and cannot keep running on the",
            "files of that version. Nothing was changed. First put this node in standby: hamailctl standby NODE",
        )
        return EXIT_TOO_OLD
    steps = (far_server.require_merged, far_server.require_nothing_held, far_server.before_removal)
    if not on_far_server(f"Version {version} is not installed", *steps):
        return EXIT_TOO_OLD
    places.pause()
    if not change_places(f"Version {version} is not installed", Places.go_back_to_links):
        places.resume()
        resume_far_server()
        return EXIT_TOO_OLD
    if not migrate_commands(back=True):
        print_lines(f"Version {version} is not installed, because it could not run the commands in that file.")
        places.resume()
        resume_far_server()
        return EXIT_TOO_OLD
    return 0


def prepare_removal() -> int:
    """Prepare this node for a life without hamail and return 0, or return 1 to refuse the removal."""
    places.pause()
    if change_places(NOT_REMOVED, Places.give_up) and on_far_server(NOT_REMOVED, far_server.before_removal):
        return 0
    places.resume()
    return 1


def change_places(consequence: str, work: Callable[[Places], list[str]]) -> bool:
    """Change the mail folders and covers of each storage. If that fails, print the cause and return False."""
    try:
        problems = places.for_all_saved(work)
    except (HamailError, OSError) as error:
        problems = [str(error)]
    print_lines(*(f"{consequence}: {problem}." for problem in problems))
    return not problems


def on_far_server(consequence: str, *steps: Callable[[FarState], None]) -> bool:
    """Take these steps if this machine is a far server. If one fails, print the cause and return False."""
    state = FarState(machine_with_long_timeouts())
    try:
        for step in steps if state.plan_file.exists() else ():
            step(state)
    except HamailError as error:
        print_lines(f"{consequence}: {error.reason}.", *filter(None, [error.hint]))
        return False
    except OSError as error:
        print_lines(f"{consequence}: {error}.")
        return False
    return True


def resume_far_server() -> None:
    """A failure does not fail the installation, because the copier repeats these steps, or reports the cause."""
    on_far_server("This far server's history has not been started", far_server.after_installation)


def _may_hold_groups() -> bool:
    if not _is_active(EXECUTOR):
        return False
    try:
        return bool(inspect_daemons(load_node(CONFIG)).held)
    except (ConfigError, OSError):
        return bool(groups_from_unit_status())


def migrate_commands(*, back: bool = False) -> bool:
    """Make hamail's files name entry points, or with `back` modules. Return False if one could not be changed."""
    is_complete = True
    has_changed_a_unit = False
    for path in written_commands.WRITTEN:
        try:
            if written_commands.migrate(install_record.ROOT, path, back=back) and path.startswith("/etc/systemd/"):
                has_changed_a_unit = True
        except OSError as error:
            print_lines(f"The commands of hamail in {path} cannot be updated: {error.strerror}.")
            is_complete = False
    if has_changed_a_unit:
        Systemctl.within(CHECK_TIMEOUT_S).reload_unit_files(check=False)
    return is_complete


def inspect_daemons(config: NodeConfig) -> RunningDaemons:
    executor = _is_active(EXECUTOR)
    held, maintenance = read_executor_checkpoint(config.executor_dir / "executor.held")
    return RunningDaemons(
        node=config.node,
        hamaild=_is_active(HAMAILD),
        executor=executor,
        held=(held or groups_from_unit_status()) if executor else (),
        maintenance=maintenance,
        peers_known=protocol_versions.read_daemon_protocol_file(config.run_dir)
        in protocol_versions.COMPATIBLE_PEER_PROTOCOLS,
        executor_known=protocol_versions.read_daemon_protocol_file(config.executor_dir)
        in protocol_versions.COMPATIBLE_EXECUTOR_PROTOCOLS,
    )


def read_executor_checkpoint(path: Path) -> tuple[tuple[str, ...], bool]:
    """Return the groups that the executor's end would stop, and whether it is in maintenance.

    If the checkpoint file exists but is unreadable, return a placeholder group, so that callers assume that groups are
    running.
    """
    try:
        checkpoint = _CHECKPOINT.require(path)
    except FileNotFoundError:
        return (), False
    except (OSError, UnusableRecord):
        return (UNKNOWN_GROUPS,), False
    names = (held.spec.name for held in checkpoint.groups if held.spec.requires != RequiredProof.NOTHING)
    return tuple(names), checkpoint.maintenance


def groups_from_unit_status() -> tuple[str, ...]:
    """Return () if the executor's systemd status text shows it as idle. Otherwise return a placeholder group.

    This is a second check for running groups, in case the executor has failed to write its checkpoint file.
    """
    try:
        status_text = Systemctl.within(CHECK_TIMEOUT_S).values(EXECUTOR, "StatusText")
    except programs.TimedOut:
        status_text = ""
    return () if status_text.startswith(IDLE_STATUS) else (UNKNOWN_GROUPS,)


def require_hamaild_startable() -> None:
    """Raise HamailError if the installed hamaild would not start with this node's configuration."""
    argv = [sys.executable, "-I", str(PROGRAM), "--check", "--config", str(CONFIG)]
    groups = [group.gr_gid for group in grp.getgrall() if "hamail" in group.gr_mem]
    try:
        done = programs.run(argv, CHECK_TIMEOUT_S, user="hamail", group="hamail", extra_groups=groups)
    except programs.ProgramError as error:
        raise HamailError(f"it could not be asked with hamaild --check: {error.reason}") from error
    if done.code:
        raise HamailError(done.stderr.strip() or f"exit code {done.code}")


def carry_out(plan: HookPlan, *, starts: bool) -> int:
    """Restart the units in `plan`. Return the hook's exit code, where 1 reports a failure.

    Set `starts` if the new hamaild will run on this node, now or later. In that case, the units are restarted only if
    the new hamaild passes `hamaild --check`.
    """
    try:
        if starts:
            require_hamaild_startable()
    except HamailError as error:
        print_lines("The new hamaild would not start here, so nothing was restarted and the old version keeps running:")
        from_pip = Path(sys.prefix, install_record.PATH.name).exists()
        print_lines(
            error.reason, f"Correct that, then: {'repeat hamailctl install' if from_pip else 'dpkg --configure hamail'}"
        )
        return 1
    for unit in plan.restart:
        if (done := Systemctl.within(RESTART_TIMEOUT_S).restart(unit, check=False)).code:
            print_lines(
                f"{unit} did not restart: {done.stderr.strip()}",
                "For details: journalctl -u hamaild -u hamail-executor",
            )
            return 1
    print_lines(*plan.words)
    return int(plan.refused)


def print_lines(*lines: str) -> None:
    for line in lines:
        sys.stderr.write(f"hamail: {line}\n")


def main(occasion: str) -> int:
    """Run the hook `occasion` ("checking", "upgraded" or "removing"), and return its exit code."""
    if occasion == "removing" and not on_far_server(NOT_REMOVED, far_server.require_nothing_held):
        return 1
    try:
        daemons = inspect_daemons(load_node(CONFIG))
    except (ConfigError, OSError) as error:
        if not (_is_active(HAMAILD) or _is_active(EXECUTOR)):
            # No daemon is running and node.toml is unusable, so hamail is not set up here and there is nothing to do.
            return 0
        print_lines(
            f"services of hamail run, but {CONFIG} cannot be read: {error}", "Nothing was restarted or stopped."
        )
        return 1
    if occasion == "checking":
        return carry_out(HookPlan(), starts=daemons.hamaild)
    if occasion == "upgraded":
        return carry_out(plan_upgrade(daemons), starts=daemons.hamaild)
    return carry_out(plan_removal(daemons), starts=False)


def _is_active(unit: str) -> bool:
    """True if the systemd unit is active or its state is unknown, so that a removal cannot stop running groups."""
    try:
        return not Systemctl.within(CHECK_TIMEOUT_S).is_certainly_inactive(unit)
    except programs.TimedOut:
        return True


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["replacing", new_version]:
            sys.exit(prepare_replacement(new_version))
        case ["migrating"]:
            if not migrate_commands():
                print_lines("They work with this version, but not with the next. Correct that, and install it again.")
            places.resume()
            resume_far_server()
        case ["leaving"]:
            sys.exit(prepare_removal())
        case [hook]:
            sys.exit(main(hook))
        case _:
            sys.exit("hamail: only the scripts of the package run this program")
