"""The framework of an OCF agent. An agent declares its parameters and actions, and this module does the rest.

It dispatches the action, sets the exit code, and prints meta-data that fits both the OCF 1.1 schema and the older DTD.

OCF (Open Cluster Framework) is the standard for programs that start, stop and monitor a resource of a cluster. Such an
agent gets the action as its argument, and its parameters in environment variables.
"""

import json
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from hamail.ocf.codes import LONG_ACTIONS, OWN_ACTION, SHORTAGE, Code, Failure
from hamail.ocf.parameters import DIGITS_MAX, PREFIX, Parameter, Value, parse
from hamail.system.patience import ExactLimit, within_action
from hamail.system.processes import Process, printable

STANDARD = "1.1"
# The translation table that escapes XML text. xml.sax.saxutils is avoided because it imports urllib, email and ssl,
# which would add 3 MB to every forked agent.
IN_TEXT = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;"})
IN_ATTRIBUTE = IN_TEXT | str.maketrans({'"': "&quot;", "\n": "&#10;", "\r": "&#13;", "\t": "&#9;"})


def escape(text: str) -> str:
    return text.translate(IN_TEXT)


def quoteattr(text: str) -> str:
    return f'"{text.translate(IN_ATTRIBUTE)}"'


def render(agent: "Agent") -> str:
    """Return the agent's OCF meta-data as XML."""
    lines = [
        '<?xml version="1.0"?>',
        '<!DOCTYPE resource-agent SYSTEM "ra-api-1.dtd">',
        f"<resource-agent name={quoteattr(agent.name)} version={quoteattr(agent.version)}>",
        f"<version>{STANDARD}</version>",
        f'<longdesc lang="en">{escape(agent.long)}</longdesc>',
        f'<shortdesc lang="en">{escape(agent.short)}</shortdesc>',
        "<parameters>",
        *(line for parameter in agent.parameters for line in _parameter_xml(parameter)),
        "</parameters>",
        "<actions>",
        *(_action_xml(name, action) for name, action in agent.advertised()),
        "</actions>",
        "</resource-agent>",
    ]
    return "\n".join(lines) + "\n"


def _parameter_xml(parameter: Parameter) -> list[str]:
    # The XML uses OCF 1.0's attribute `unique`, because readers of both OCF 1.0 and 1.1 accept it.
    default = "" if parameter.default is None else f" default={quoteattr(parameter.default)}"
    long = parameter.long or parameter.short
    if parameter.choices:
        long += f" One of: {', '.join(parameter.choices)}."
    return [
        f'<parameter name={quoteattr(parameter.name)} unique="{parameter.unique:d}" required="{parameter.required:d}">',
        f'<longdesc lang="en">{escape(long)}</longdesc>',
        f'<shortdesc lang="en">{escape(parameter.short)}</shortdesc>',
        f"<content type={quoteattr(parameter.kind.value)}{default}/>",
        "</parameter>",
    ]


def _action_xml(name: str, action: "Action") -> str:
    if action.is_for_hamail_only:
        return f"<?{OWN_ACTION} {name} {action.timeout_s}s?>"
    depth = "" if action.depth is None else f' depth="{action.depth}"'
    interval = "" if action.interval_s is None else f' interval="{action.interval_s}s"'
    return f'<action name={quoteattr(name)}{depth} timeout="{action.timeout_s}s"{interval}/>'


# The values of the meta attribute hamail_evidence, which tells an agent why it is called.
FENCED = frozenset({"fenced", "confirmed by hand"})  # The former active node is known to be off.
FAILED_OVER = frozenset({"fenced", "promises expired"})  # It was fenced, or its lease has run out.
RELEASED = "released"  # It has stopped the group cleanly.
PREPARE = "prepare"  # The group is about to start here.
SPARE = "spare"  # This node is tested as a spare.

DEFAULT_TIMEOUT_MS = 20_000
MONITORS = frozenset({"monitor", "status"})
# The formats of the lines with which an agent passes facts to hamail's executor.
HINT = "hamail-watch: pid={pid} start={start}"
CAUSE = "hamail-cause: {cause}"
OUTAGE = "hamail-outage: {outage}"
SUMMARY = "hamail-summary: {summary}"
FINDINGS = "hamail-findings: {ids}"
PATHS = "hamail-paths: {paths}"
PAUSED = "hamail-paused: {setting}"
WARNING = "hamail-warning: {line}"


class Call:
    """One invocation of an agent: the action, the parsed parameters, and the executor's facts about the group."""

    def __init__(
        self, action: str, environ: Mapping[str, str], values: Mapping[str, Value], advertised_ms: int
    ) -> None:
        self.action = action
        self.environ = environ
        self.values = values
        self._began_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        self.timeout_ms = _parse_number(self.meta("timeout")) or advertised_ms
        self._watched: set[int] = set()

    def text(self, name: str) -> str:
        value = self.values[name]
        assert isinstance(value, str), name
        return value

    def number(self, name: str) -> int:
        value = self.values[name]
        assert isinstance(value, int), name
        return value

    def limit_s(self, name: str) -> float:
        """Return a parameter that is a time limit. Only its default grows with a long `detection`."""
        return ExactLimit(self.number(name)) if self.given(name) else self.number(name)

    def flag(self, name: str) -> bool:
        value = self.values[name]
        assert isinstance(value, bool), name
        return value

    def given(self, name: str) -> bool:
        """True if the parameter is set explicitly, rather than left at its default."""
        return bool(self.environ.get(PREFIX + name))

    def meta(self, name: str) -> str:
        """Return the variable OCF_RESKEY_CRM_meta_<name>, or "" if it is not set."""
        return self.environ.get(f"{PREFIX}CRM_meta_{name}", "")

    @property
    def probe(self) -> bool:
        """True if this is a probe: a one-time monitor that checks for the resource where it is not expected to run."""
        return self.action in MONITORS and self.meta("interval") == "0"

    @property
    def level(self) -> int:
        """Return the depth of a monitor (OCF_CHECK_LEVEL), or 0 for the ordinary monitor."""
        return _parse_number(self.environ.get("OCF_CHECK_LEVEL", "")) or 0

    @property
    def epoch(self) -> int | None:
        """Return the number of the group's assignment to this node, or None if the cluster manager is not hamail."""
        return _parse_number(self.meta("hamail_epoch"))

    @property
    def is_single(self) -> bool:
        """True on a single server, where systemd starts the services at boot, and hamail adopts them."""
        return bool(self.meta("hamail_single"))

    @property
    def fenced(self) -> bool:
        """True if the previous active node was fenced, or an administrator has confirmed that it is off."""
        return self.meta("hamail_evidence") in FENCED

    @property
    def failed_over(self) -> bool:
        """True if hamail has taken the group from a lost node automatically, so that nobody has worked on its data."""
        return self.meta("hamail_evidence") in FAILED_OVER

    @property
    def released(self) -> bool:
        """True if the previous active node has reported a verified stop of the group."""
        return self.meta("hamail_evidence") == RELEASED

    @property
    def preparing(self) -> bool:
        """True if hamail expects a start soon, and the agent should prepare it (see hamail.ocf.saved_state)."""
        return self.meta("hamail_evidence") == PREPARE

    @property
    def spare(self) -> bool:
        """True if hamail is only testing whether this node could start the resource.

        hamail runs this test every minute. The group's storage may not be mounted during the test.
        """
        return self.meta("hamail_evidence") == SPARE

    def remaining_s(self, reserve_s: float = 1.0) -> float:
        """Return the seconds left of this action's time limit, minus a reserve for cleanup, but at least 0.1."""
        spent_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME) - self._began_ns
        return max(0.1, self.timeout_ms / 1000 - spent_ns / 1e9 - reserve_s)

    def progress(self, words: str) -> None:
        """Report that a long start is making progress. hamail shows `words` in its status and resets the timeout."""
        if self.action in LONG_ACTIONS and self.meta("hamail_progress"):
            self._began_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
            self.say(f"hamail-progress: {' '.join(words.split())}")

    def watch(self, process: Process) -> None:
        """Ask the executor to watch this main process through a pidfd."""
        if process.pid not in self._watched:
            self._watched.add(process.pid)
            self.say(HINT.format(pid=process.pid, start=process.start_ticks))

    def cgroup(self, path: str) -> None:
        """Report the path of the service's cgroup to the executor."""
        if path:
            self.say(f"hamail-cgroup: {path}")

    def say(self, line: str) -> None:
        """Print one line on standard output, which the cluster manager reads."""
        print(printable(line), file=sys.stdout, flush=True)  # noqa: T201 - the OCF protocol uses standard output

    def warn(self, line: str) -> None:
        """Report a warning to the administrator. It is shown even if the action succeeds."""
        line = printable(" ".join(line.split()))
        print(WARNING.format(line=line), file=sys.stderr, flush=True)  # noqa: T201 - this is the OCF protocol


@dataclass(frozen=True, kw_only=True)
class Action:
    """One action of an agent. `run` returns an exit code or None for success, or raises Failure."""

    run: Callable[[Call], Code | None]
    timeout_s: int
    interval_s: int | None = None
    depth: int | None = None
    # True for an action outside the OCF standard. The meta-data lists it as a processing instruction, which other
    # cluster managers and their tools ignore, because the DTD of ocf-tester allows only the standard's actions.
    is_for_hamail_only: bool = False


@dataclass(frozen=True, kw_only=True)
class Agent:
    """The declaration of a resource agent: its descriptions (`short` and `long`), parameters and actions."""

    name: str
    version: str
    short: str
    long: str
    parameters: tuple[Parameter, ...]
    start: Action
    stop: Action
    monitor: Action
    validate: Action
    # An optional, more thorough monitor. It only appears in the meta-data: when the cluster manager runs it, `monitor`
    # is called with OCF_CHECK_LEVEL set.
    deep_monitor: Action | None = None
    more: Mapping[str, Action] = field(default_factory=dict)  # Further actions by name, such as "promote".
    # `hamailctl config check` calls this without a cluster, on any machine, if each parameter is valid on its own. It
    # yields a parameter's name and its problem. Unlike a parameter's `check`, it can never make an action fail.
    review: Callable[[Mapping[str, Value]], Iterable[tuple[str, str]]] | None = None

    def actions(self) -> dict[str, Action]:
        return {
            "start": self.start,
            "stop": self.stop,
            "monitor": self.monitor,
            "status": self.monitor,  # "status" is the name of the monitor action in OCF 1.0.
            "validate-all": self.validate,
            **self.more,
        }

    def advertised(self) -> list[tuple[str, Action]]:
        """Return the actions that the meta-data lists, each with its name."""
        listed = [("start", self.start), ("stop", self.stop), ("monitor", self.monitor)]
        if self.deep_monitor is not None:
            listed.append(("monitor", self.deep_monitor))
        listed += [("validate-all", self.validate), ("meta-data", Action(run=lambda _: None, timeout_s=5))]
        return listed + list(self.more.items())

    def main(self, argv: Sequence[str], environ: Mapping[str, str]) -> int:
        """Run the action named in `argv[1]`, and return its exit code.

        This is the entry point both when the agent runs as a script and when hamail's agent server has imported it.
        """
        name = argv[1] if len(argv) > 1 else ""
        if name in {"meta-data", "metadata"}:
            print(render(self), end="", flush=True)  # noqa: T201 - the OCF protocol uses standard output
            return Code.SUCCESS
        if name in {"usage", "help", "--help", "-h"}:
            print(self._usage(), flush=True)  # noqa: T201
            return Code.SUCCESS
        action = self.actions().get(name)
        if action is None:
            # Print no message for an unknown action, because Pacemaker calls optional actions and expects only exit
            # code 3.
            return Code.UNIMPLEMENTED
        is_monitor = name in MONITORS
        try:
            call = Call(name, environ, parse(self.parameters, environ), action.timeout_s * 1000)
            with within_action(call.remaining_s):
                return action.run(call) or Code.SUCCESS
        except Failure as failure:
            _print_facts_about(failure)
            reason = failure.reason
            code = failure.code
        except Exception as error:
            # An unexpected error must never be reported as success or as "not running". If the node lacks resources or
            # a monitor has a bug, the service may still be healthy, so the result is "unknown".
            if not is_monitor and not isinstance(error, OSError):
                raise
            inconclusive = error.errno in SHORTAGE if isinstance(error, OSError) else True
            code = Code.UNKNOWN if inconclusive else Code.GENERIC
            reason = f"{self.name} {name}: {str(error) or repr(error)}; outcome unknown"
        prefix = environ.get("OCF_EXIT_REASON_PREFIX", "ocf-exit-reason:")
        print(printable(f"{prefix}{reason}"), file=sys.stderr, flush=True)  # noqa: T201
        spare = name == "validate-all" and environ.get(f"{PREFIX}CRM_meta_hamail_evidence") == SPARE
        return Code.GENERIC if code is Code.UNKNOWN and not (is_monitor or spare) else code

    def _usage(self) -> str:
        return f"usage: {self.name} {{{'|'.join([*self.actions(), 'meta-data'])}}}; parameters in OCF_RESKEY_<name>"


def _parse_number(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdigit() and len(text) <= DIGITS_MAX else None


def _print_facts_about(failure: Failure) -> None:
    """Print what programs need to know about a failure, so that none of them has to parse its reason."""
    lines = []
    if failure.summary:
        # A summary may quote a log or a client, whose line breaks must not begin further lines of the protocol.
        one_line = " ".join(failure.summary.split())
        lines.append(SUMMARY.format(summary=printable(one_line)))
    if failure.findings:
        lines.append(FINDINGS.format(ids=" ".join(failure.findings)))
    if failure.paths:
        lines.append(PATHS.format(paths=json.dumps(failure.paths)))
    if failure.paused:
        lines.append(PAUSED.format(setting=printable(" ".join(failure.paused.split()))))
    if failure.cause:
        lines.append(CAUSE.format(cause=failure.cause))
    if failure.outage:
        lines.append(OUTAGE.format(outage=failure.outage))
    for line in lines:
        print(line, flush=True)  # noqa: T201 - this is the OCF protocol
