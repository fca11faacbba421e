"""`hamailctl timing` and `version` print general information. They also work without hamaild."""

import msgspec
from msgspec import Struct

import hamail
from hamail.api.client import ControlError, DaemonDown
from hamail.cli.app import App, ExitCode
from hamail.cli.views.layout import Table, Text
from hamail.core.model.cluster_spec import Timings
from hamail.core.timing import derive, setting_problems
from hamail.core.wording import render_reason
from hamail.core.wording.render import format_elapsed

DEFAULT_DETECTION_MS = 1000
DEFAULT_WATCHDOG_MS = 5000
TIMING_DESCRIPTIONS = {
    "detection_ms": "a node that is silent for this long counts as lost; all other values are derived from it",
    "heartbeat_ms": "every node sends a heartbeat to every other this often",
    "tick_ms": "decisions are checked this often, unless idle",
    "lease_ms": "how long the active node may keep running without contact with a majority",
    "renew_ms": "how often it renews that lease",
    "stop_budget_ms": "time reserved for stopping before a lease ends; with requires = lease, a stop must fit into it",
    "wait_ms": "after this the active node's lease has certainly expired; without a fence, a failover starts then",
    "watchdog_ms": "a machine that hangs is reset after this",
    "watchdog_wait_ms": "after this both the lease and the watchdog have certainly expired",
    "restart_grace_ms": "hamaild may restart for this long before it counts as lost",
    "settle_ms": "a new coordinator waits this long before it declares a node lost",
    "raft_append_ms": "how often the coordinator contacts the other voters",
    "election_min_ms": "a new coordinator is elected after this much silence, at the soonest",
    "election_max_ms": "... and at the latest",
    "leader_fallback_ms": "a coordinator without a majority steps down after this",
    "fence_check_ms": "how often each fence device is checked",
    "propose_ms": "a command without an answer after this has an unknown outcome",
    "overrun_ms": "services and storage may take this much longer to stop, because only the addresses must be gone",
}


class TimingDocument(Struct, frozen=True, kw_only=True):
    timings: Timings
    source: str


class VersionDocument(Struct, frozen=True, kw_only=True):
    hamailctl: str
    hamaild: str | None
    error: str


def timing(app: App, detection: int | None, watchdog: int | None, copies: bool) -> None:
    if detection is None and watchdog is None and not copies:
        table, source = _applied_timings(app)
    else:
        table = _derive_timings(app, detection or DEFAULT_DETECTION_MS, watchdog or DEFAULT_WATCHDOG_MS, copies)
        source = "computed, not applied"
    app.print_json(TimingDocument(timings=table, source=source))
    grid = Table("timing", "", "", wrapped=(2,), right=(1,))
    for name, value in msgspec.structs.asdict(table).items():
        if not value:
            continue
        grid.add_row(
            Text(name.removesuffix("_ms").replace("_", " "), "bold"),
            format_elapsed(value),
            TIMING_DESCRIPTIONS.get(name, ""),
        )
    app.print_blocks(Text(f"timings for detection = {table.detection_ms} ms ({source})", "bold"), Text(), grid)


def _applied_timings(app: App) -> tuple[Timings, str]:
    try:
        return app.client.timings().timings, "as applied"
    except DaemonDown:
        defaults = _derive_timings(app, DEFAULT_DETECTION_MS, DEFAULT_WATCHDOG_MS)
        return defaults, "for the default settings, since hamaild is not running"


def _derive_timings(app: App, detection_ms: int, watchdog_ms: int, short_lease: bool = False) -> Timings:
    if watchdog_ms % 1000:
        app.abort(ExitCode.USAGE, f"--watchdog {watchdog_ms} ms: watchdogs count whole seconds")
    problems = setting_problems(detection_ms, watchdog_ms // 1000)
    if problems:
        app.abort(ExitCode.REFUSED, "these timings cannot be used", list(map(render_reason, problems.values())))
    return derive(detection_ms, watchdog_ms // 1000, short_lease=short_lease)


def version(app: App) -> None:
    running: str | None = None
    why_unknown = ""
    try:
        running = app.client.status().version
    except ControlError as error:
        why_unknown = error.reason
    app.print_json(VersionDocument(hamailctl=hamail.__version__, hamaild=running, error=why_unknown))
    app.print(f"hamailctl {hamail.__version__}")
    app.print(f"hamaild   {running or f'unknown: {why_unknown}'}")
