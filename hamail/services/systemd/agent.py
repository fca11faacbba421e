"""The resource agent hamail:systemd, which runs any systemd unit as a resource.

If the unit keeps data, the parameter `folders` names its folders. They are then mounted from the group's storage before
each start, so that the data moves with the group.
"""

import signal
import time
from functools import partial

from hamail.ocf import slow_start, start_guard, stop_evidence, systemd_units, unresponsive
from hamail.ocf.agent import Action, Agent, Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.parameters import Parameter
from hamail.ocf.trouble import Trouble
from hamail.ocf.unresponsive import find_overload
from hamail.services.base import companion_table
from hamail.services.systemd import folders, own_errors
from hamail.system.patience import stretched_s
from hamail.system.processes import send_signal, wait_gone
from hamail.system.systemd import bus
from hamail.system.text.shell import shell_words

TRANSITIONAL_STATES = frozenset({"activating", "deactivating", "reloading", "refreshing"})
RUNNING_STATES = frozenset({"active", "reloading", "refreshing"})
KILL_WAIT_S = 2.0
SETTLE_S = 5.0  # How long the monitor waits for a unit that is starting or stopping.


PARAMETERS = (
    Parameter(
        name="unit",
        short="systemd unit",
        long='For example "opendkim.service". You can leave out ".service".',
        required=True,
        unique=True,
        check=systemd_units.unit_name_problem,
    ),
    Parameter(
        name="folders",
        short="Folders with the unit's data",
        long="Each is mounted from the group's storage before the unit starts. `hamailctl storage adopt` "
        "copies them there, and sets this parameter. Such a unit is killed if its stop takes half of the time limit.",
        check=folders.parameter_problem,
    ),
    Parameter(
        name="ports",
        short="TCP ports that show that the unit is ready",
        long="The start waits until they are open, for at most half of its time limit. It needs `folders`.",
        check=folders.ports_problem,
    ),
)


def unit_name(call: Call) -> str:
    return bus.full_name(call.text("unit"))


def unit_state(call: Call) -> systemd_units.UnitState:
    if not systemd_units.systemd_runs():
        raise Failure(Code.INSTALLED, "systemd does not run on this node: its units cannot be resources here")
    return systemd_units.query_state(unit_name(call))


def start(call: Call) -> None:
    """Mount the unit's folders and start it. A unit that runs already, but not for this group, is restarted."""
    state = unit_state(call)
    if state.load != "loaded":
        raise Failure(Code.INSTALLED, f"systemd has no unit {state.name} on this node ({state.load})")
    # The unit runs for this group if hamail has started it since the group came to this node (the current epoch), and
    # all its folders are mounted from the storage.
    is_ours = start_guard.started_under_current_epoch(call, note_name(state)) and not folders.unmounted(call)
    is_running = state.active in RUNNING_STATES
    if folders.named(call):
        # A unit that is just starting counts too, because it may have opened this node's own folders already.
        is_running = not state.down
    if is_running and not is_ours:
        call.warn(f"{state.name} was already running here, but not for this group: restarting it")
        stop_unit(call, state)
        state = systemd_units.query_state(state.name)
    if state.active not in RUNNING_STATES:
        folders.mount(call, state.name)
        start_guard.before_start(call, note_name(state))
        is_redis = companion_table.kind_of(state.name) in (companion_table.REDIS, companion_table.VALKEY)
        state = start_redis(call, state) if is_redis else start_unit(call, state.name)
    report_to_executor(call, state)


def start_unit(call: Call, unit: str) -> systemd_units.UnitState:
    """Start the unit, wait until it runs, and return its state. Raises Failure with the service's own error."""
    began_s = time.time()
    try:
        slow_start.start_patiently(call, unit, partial(systemd_units.start, unit))
    except Failure as failure:
        if failure.code is Code.GENERIC and (error := own_errors.last_error(unit, began_s)):
            raise Failure(Code.GENERIC, f"{unit} did not start: {error}") from None
        raise
    if folders.named(call):
        folders.wait_until_listening(call, systemd_units.query_state(unit))
    state = systemd_units.wait_until_settled(unit, call.remaining_s())
    if state.active not in RUNNING_STATES:
        error = own_errors.last_error(unit, began_s)
        raise Failure(Code.GENERIC, f"{unit} was started but is {state.active} ({state.result}): {error}")
    return state


def start_redis(call: Call, state: systemd_units.UnitState) -> systemd_units.UnitState:
    """Start Redis or Valkey, and remove a damaged end of its log if that is needed."""
    from hamail.services.systemd import redis_repair  # The agents' server need not keep its libraries in memory.

    if state.down:
        redis_repair.before_start(call, state.name)
    try:
        return start_unit(call, state.name)
    except Failure as failure:
        if failure.code is not Code.GENERIC:
            raise  # The server may still be loading its data.
        stop_unit(call, state)  # Otherwise systemd would restart the server while its log is being changed.
        redis_repair.after_failed_start(call, state.name, failure)
    return start_unit(call, state.name)


def note_name(state: systemd_units.UnitState) -> str:
    return f"systemd-{state.name}"


def report_to_executor(call: Call, state: systemd_units.UnitState) -> None:
    """Name the unit's main process and cgroup to the executor, which watches them and verifies their end."""
    main_process = state.main_process()
    if main_process is not None:
        call.watch(main_process)
    call.cgroup(state.name)


def stop_unit(call: Call, state: systemd_units.UnitState) -> None:
    if folders.named(call):
        folders.stop_in_time(call, state)
    else:
        systemd_units.stop(state.name, call.remaining_s())


def stop(call: Call) -> None:
    if not systemd_units.systemd_runs():
        return  # Without systemd, no unit can be running.
    state = systemd_units.query_state(unit_name(call))
    if state.load == "not-found" and state.down:
        return
    if not state.down:
        stop_unit(call, state)
        state = systemd_units.wait_until_settled(state.name, call.remaining_s())
    remaining = state.processes()
    if remaining:
        # With KillMode=process or none, a unit can be "inactive" while its processes still run.
        call.warn(f"{state.name} is {state.active} but has left {len(remaining)} processes: killing them")
        send_signal(remaining, signal.SIGKILL)
        remaining = wait_gone(remaining, stretched_s(KILL_WAIT_S))
    if remaining or not state.down:
        shown = ", ".join(process.describe() for process in remaining[:10])
        raise Failure(
            Code.GENERIC, f"{state.name} is {state.active} after its stop{'; still there: ' if shown else ''}{shown}"
        )
    if state.active == "failed":
        systemd_units.reset_failed(state.name)
    start_guard.before_stop(call, note_name(state))
    unresponsive.record_answer(note_name(state))


def monitor(call: Call) -> Code | None:
    if not systemd_units.systemd_runs():
        return Code.NOT_RUNNING
    state = unit_state(call)
    if state.active in TRANSITIONAL_STATES - RUNNING_STATES:
        # If the unit is starting or stopping, it is neither running nor failed, so wait for it to settle. systemd's own
        # timeouts limit how long the unit can stay in that state.
        state = systemd_units.wait_until_settled(state.name, min(SETTLE_S, call.remaining_s()))
    if state.active in TRANSITIONAL_STATES - RUNNING_STATES:
        cause, why = find_overload(state.processes())
        if cause:
            unresponsive.record_answer(note_name(state))
            raise Trouble("restarting", f"{state.name} is {state.active} ({state.sub}): {why}")
        if unresponsive.seconds_unresponsive(note_name(state)) > unresponsive.SILENCE_MAX_S:
            minutes = unresponsive.SILENCE_MAX_S / 60
            raise Failure(
                Code.GENERIC, f"{state.name} is still {state.active} ({state.sub}) after {minutes:.0f} minutes"
            )
        raise Trouble("restarting", f"{state.name} is {state.active} ({state.sub}): systemd has not finished with it")
    unresponsive.record_answer(note_name(state))
    if state.active in RUNNING_STATES:
        report_to_executor(call, state)
        if not call.probe and (unmounted_folders := folders.unmounted(call)):
            raise Failure(
                Code.GENERIC, f"{state.name} runs, but {unmounted_folders[0]} is not mounted from the storage"
            )
        return None
    remaining = state.processes()
    if remaining:
        raise Failure(Code.GENERIC, f"{state.name} is {state.active}, but {len(remaining)} of its processes still run")
    if state.active == "failed":
        call.warn(f"{state.name} failed ({state.result}): {own_errors.last_error(state.name)}")
    return Code.NOT_RUNNING


def validate(call: Call) -> None:
    state = unit_state(call)
    if state.load != "loaded":
        raise Failure(Code.INSTALLED, f"systemd has no unit {state.name} on this node ({state.load})")
    folders.require_installed(call, state.name)
    folders.require_readable_keys(call, state.name)
    if systemd_units.boot_state(state.name) == "enabled":
        call.warn(
            f"{state.name} is enabled: it would also start at boot. Run: systemctl disable {shell_words(state.name)}"
        )


AGENT = Agent(
    name="systemd",
    version="1.0",
    short="Any systemd unit",
    long="Starts and stops a systemd unit and watches its main process. A unit that is reloading counts as running. "
    "If it is activating or deactivating, the agent waits.",
    parameters=PARAMETERS,
    start=Action(run=start, timeout_s=100),
    stop=Action(run=stop, timeout_s=100),
    monitor=Action(run=monitor, timeout_s=20, interval_s=10, depth=0),
    validate=Action(run=validate, timeout_s=10),
    more=stop_evidence.actions(),
)
