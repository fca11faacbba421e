"""A small synchronous client of hamaild's control API.

The class of each exception shows whether the failed request may have had an effect.
"""

import contextlib
import errno
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar
from urllib.parse import quote, urlencode

import msgspec

from hamail.api import messages
from hamail.api.http_exchange import HttpExchange
from hamail.api.messages import BODY_BYTES_MAX, PREFIX, ErrorAnswer, OrderResult, ReportsAnswer
from hamail.core.model.base import GroupName, LogIndex, NodeName, RequestId, ResourceName
from hamail.core.model.plan import Situation
from hamail.core.model.preflight import MaintenanceEndPreview, Preflight
from hamail.core.model.reason import Reason
from hamail.core.model.state import ClusterState
from hamail.core.model.status import Status
from hamail.core.model.unfinished_work import UnfinishedWork
from hamail.system import patience
from hamail.system.errors import HamailError
from hamail.system.patience import stretched_s

if TYPE_CHECKING:
    from hamail.core.model.api_requests import AnyOrder


NODE_FILE = Path("/etc/hamail/node.toml")  # The node's own configuration, written by `hamailctl init` or `join`.
ANSWER_TIMEOUT_MS = 30_000  # How long to wait for an answer that hamaild has at hand.
# How long to wait while the nodes check something. A hanging hamaild ends the wait sooner, because systemd kills it.
CHECK_TIMEOUT_MS = round(patience.CLIENT_S * 1000)
WAIT_SLACK_MS = 5_000  # A long poll may take this much longer than the requested wait.

# _CONTROL matches raw or JSON-escaped control characters, except newline and tab. _CONTROL also matches an escaped
# backslash, so that the text after that backslash is not mistaken for an escape sequence.
_BACKSLASH = b"\\\\"
_CONTROL = re.compile(
    rb"\\\\|\\u00(?:0[0-8bcef]|1[0-9a-f]|7f|[89][0-9a-f])|[\x00-\x08\x0b-\x1f\x7f]|\xc2[\x80-\x9f]", re.I
)

T = TypeVar("T")


class ControlError(HamailError):
    """A failed API call.

    `reasons` explains the failure in sentences, and `causes` has the same reasons in machine-readable form. `request`
    is the request id of the failed command, or "" for a query.
    """

    def __init__(
        self, reason: str, reasons: tuple[str, ...] = (), request: RequestId = "", causes: tuple[Reason, ...] = ()
    ) -> None:
        super().__init__(reason)
        self.reasons = reasons
        self.request = request
        self.causes = causes


class BadAnswer(ControlError):
    """The reply to a query was invalid. It may have come from another program on hamaild's socket."""


class InvalidRequest(ControlError):
    """The request is invalid and was not carried out."""


class RequestRefused(ControlError):
    """The request was valid, but refused for the given reasons. Nothing was changed."""


class SurelyNotDone(ControlError):
    """The request was not carried out and cannot take effect later. Trying again may help."""


class DaemonDown(SurelyNotDone):
    """Nothing listens on the control socket."""


class OutcomeUnknown(ControlError):
    """The command may or may not take effect. Sending the same request id again is safe."""


class StateAnswer(msgspec.Struct, frozen=True, kw_only=True):
    schema: int
    state: ClusterState


def new_request_id() -> RequestId:
    return f"ctl-{os.urandom(8).hex()}"


class ControlClient:
    """Calls the control API. Each call opens its own connection, so a restart of hamaild needs no special handling."""

    def __init__(
        self,
        path: Path | str = messages.DEFAULT_SOCKET,
        timeout_ms: int | None = None,
        *,
        waiting_for: Callable[[str], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
    ) -> None:
        """`timeout_ms` replaces the usual limits. `waiting_for(what)` surrounds each call that can take long."""
        self._path = Path(path)
        self._timeout_ms = timeout_ms or ANSWER_TIMEOUT_MS
        self._check_timeout_ms = timeout_ms or CHECK_TIMEOUT_MS
        self._waiting_for = waiting_for

    @property
    def socket(self) -> str:
        return str(self._path)

    def status(self) -> Status:
        return self._get("status", Status)

    def state(self) -> ClusterState:
        return self._get("state", StateAnswer).state

    def events(self, after: LogIndex = 0, wait_ms: int = 0) -> messages.Events:
        """Return the cluster's events after the Raft log index `after`. If there are none, wait up to `wait_ms`."""
        return self._get(f"events?after={after}&wait_ms={wait_ms}", messages.Events, wait_ms)

    def history(self) -> messages.History:
        return self._get("history", messages.History)

    def recent_history(self) -> messages.RecentHistory:
        return self._get("recent-history", messages.RecentHistory)

    def move(self, move: LogIndex) -> messages.MoveAnswer:
        return self._get(f"history/{move}", messages.MoveAnswer)

    def why(self, target: str) -> messages.Why:
        """Return hamaild's explanation of a group's state (given by name), or of an event or move (by number)."""
        return self._get(f"why/{quote_path_segment(target)}", messages.Why)

    def situation(self) -> Situation:
        return self._get("situation", Situation)

    def config(self) -> messages.ConfigAnswer:
        return self._get("config", messages.ConfigAnswer)

    def revisions(self) -> messages.Revisions:
        return self._get("config/revisions", messages.Revisions)

    def timings(self) -> messages.TimingsAnswer:
        return self._get("timings", messages.TimingsAnswer)

    def reports(self) -> ReportsAnswer:
        """Return every node's report on its machine and its network links. This takes some seconds."""
        return self._wait_for("the nodes to inspect themselves", "reports", None, ReportsAnswer)

    def metrics(self) -> str:
        return self._call("GET", "metrics", None, "", self._timeout_ms, bytes.decode)

    def preflight(
        self, order: str, subject: str, to: NodeName | None = None, resource: ResourceName = "", *, examine: bool = True
    ) -> Preflight:
        """Check whether the command named `order` could run on the group or node `subject`.

        With `examine`, the target node of a move also runs a self-test.
        """
        options = {"to": to, "resource": resource, "examine": "" if examine else "no"}
        given = {key: value for key, value in options.items() if value}
        query = f"?{urlencode(given, errors='replace')}" if given else ""
        path = f"preflight/{order}/{quote_path_segment(subject)}{query}"
        return self._wait_for(f"the checks before the {order}", path, None, messages.PreflightAnswer).preflight

    def scheduled(self) -> messages.Scheduled:
        return self._get("scheduled", messages.Scheduled)

    def preview_maintenance_end(self, group: GroupName = "", node: NodeName = "") -> MaintenanceEndPreview:
        """Return what would happen if maintenance ended now for the group, the node or (by default) the cluster."""
        given = {key: value for key, value in (("group", group), ("node", node)) if value}
        query = f"?{urlencode(given, errors='replace')}" if given else ""
        return self._get(f"maintenance/leaving{query}", messages.MaintenanceEndAnswer).leaving

    def check_config(self, source: str) -> messages.ConfigCheck:
        body = messages.ConfigCheckRequest(source=source)
        return self._wait_for("the nodes to test the configuration", "config/check", body, messages.ConfigCheck)

    def send_order(self, body: "AnyOrder") -> OrderResult:
        """Send an administrator's command to hamaild.

        If `body` has no request id, a new id is generated. Exceptions carry the id, so that the caller can retry
        safely.
        """
        from hamail.core.model.admin_command_table import (
            ORDER_BY_TYPE,  # Imported late, so that read-only commands start faster.
        )

        path = ORDER_BY_TYPE[type(body)].path
        if not body.request:
            body = msgspec.structs.replace(body, request=new_request_id())
        return self._wait_for("the cluster to accept the command", path, body, OrderResult, body.request)

    def get(self, path: str, answer: type[T]) -> T:
        """Send a GET request. `path` is the part of the URL after "/v1/"."""
        return self._get(path, answer)

    def post(self, path: str, body: msgspec.Struct, answer: type[T]) -> T:
        """POST to "/v1/" + `path`. Use this only for requests that are safe to repeat and write no Raft entry."""
        return self._wait_for("the nodes to answer", path, body, answer)

    def _get(self, path: str, answer: type[T], wait_ms: int = 0) -> T:
        timeout_ms = wait_ms + WAIT_SLACK_MS if wait_ms else self._timeout_ms
        return self._call("GET", path, None, "", timeout_ms, _json_decoder(answer))

    def _wait_for(
        self, what: str, path: str, body: msgspec.Struct | None, answer: type[T], request: RequestId = ""
    ) -> T:
        """Make a call that can take minutes if a node is busy or small."""
        method = "GET" if body is None else "POST"
        with self._waiting_for(what):
            return self._call(method, path, body, request, self._check_timeout_ms, _json_decoder(answer))

    def _call(
        self,
        method: str,
        path: str,
        body: msgspec.Struct | None,
        request: RequestId,
        timeout_ms: int,
        decode: Callable[[bytes], T],
    ) -> T:
        try:
            raw = b"" if body is None else msgspec.json.encode(body)
        except UnicodeEncodeError as error:  # A command-line argument may be invalid UTF-8.
            raise InvalidRequest(f"{path}: the command is not UTF-8 text; it was not sent") from error
        if len(raw) > BODY_BYTES_MAX:
            raise InvalidRequest(f"{path}: {len(raw)} bytes are more than the {BODY_BYTES_MAX} that hamaild accepts")
        connection = HttpExchange(self._path, stretched_s(timeout_ms / 1000))
        try:
            self._connect(connection)
            self._send(connection, method, f"{PREFIX}/{path}", raw, request)
            status, answer = self._receive(connection, request)
        finally:
            connection.close()
        if status != 200:
            raise _error_from_answer(status, answer, request)
        try:
            return decode(answer)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            text = f"this hamailctl cannot understand the answer from hamaild ({error}); are the versions the same?"
            raise (OutcomeUnknown if request else BadAnswer)(text, request=request) from error

    def _connect(self, connection: HttpExchange) -> None:
        try:
            connection.connect()
        except PermissionError as error:
            raise RequestRefused(
                f"no permission to talk to hamaild through {self._path}",
                ("members of the group hamail may read, root may make changes: use sudo, or join the group",),
            ) from error
        except OSError as error:
            raise DaemonDown(_unreachable_message(self._path, error)) from error

    def _send(self, connection: HttpExchange, method: str, path: str, raw: bytes, request: RequestId) -> None:
        try:
            connection.send(method, path, raw)
        # The request was not sent completely, so hamaild will not act on it. hamaild may have sent an error response
        # before closing the connection, so try to read that response.
        except OSError as error:
            with contextlib.suppress(OSError):
                status, answer = connection.receive()
                raise _error_from_answer(status, _mask_control_characters(answer), request) from error
            raise SurelyNotDone(
                f"hamaild hung up before it had the whole request ({error})", request=request
            ) from error

    def _receive(self, connection: HttpExchange, request: RequestId) -> tuple[int, bytes]:
        try:
            status, answer = connection.receive()
            return status, _mask_control_characters(answer)
        except TimeoutError as error:
            text = f"hamaild did not answer within {connection.timeout_s:g} s"
            raise (OutcomeUnknown if request else BadAnswer)(text, request=request) from error
        except OSError as error:
            text = f"hamaild hung up before it answered ({error or type(error).__name__})"
            raise (OutcomeUnknown if request else BadAnswer)(text, request=request) from error


def _mask_control_characters(answer: bytes) -> bytes:
    """Replace control characters, so that text from a peer or an agent cannot control the reader's terminal."""
    return _CONTROL.sub(lambda match: match[0] if match[0] == _BACKSLASH else b"?", answer)


def _unreachable_message(path: Path, error: OSError) -> str:
    if str(path) == messages.DEFAULT_SOCKET and (work := _unfinished_work()):
        if work.running:
            return f"hamaild is not running, because hamailctl {work.procedure} is at work on this machine"
        return f"hamailctl {work.procedure} is UNFINISHED, and hamaild is not running. To finish it: {work.command}"
    if error.errno == errno.ENOENT and str(path) == messages.DEFAULT_SOCKET and _is_not_set_up():
        from hamail.system import install_record

        if problem := install_record.installation_problem():
            return f"hamaild is not running: {problem.reason}. {problem.hint}"
        return "hamaild is not running: this machine is not set up. Run hamailctl init, or hamailctl join TOKEN"
    if error.errno == errno.ENOENT:
        return f"hamaild is not running: there is no {path}. Try: systemctl status hamaild"
    if error.errno == errno.ECONNREFUSED:
        return f"hamaild is not running: nothing is listening on {path}. Try: systemctl status hamaild"
    if isinstance(error, TimeoutError) or error.errno == errno.EAGAIN:
        return f"hamaild does not accept connections on {path}: it hangs or is flooded. Try: systemctl status hamaild"
    return f"hamaild cannot be reached through {path}: {error.strerror or error}. Try: systemctl status hamaild"


def _unfinished_work() -> UnfinishedWork | None:
    # Imported late, so that every command starts quickly.
    from hamail.system import dissolve_record, work_records
    from hamail.system.host import Host

    return next(iter(work_records.read_all()), None) or dissolve_record.unfinished_dissolve(Host())


def _is_not_set_up() -> bool:
    try:
        return not NODE_FILE.exists()
    except OSError:  # The user may lack permission to read /etc/hamail, so do not conclude that the file is missing.
        return False


def _error_from_answer(status: int, answer: bytes, request: RequestId) -> ControlError:
    try:
        problem = msgspec.json.decode(answer, type=ErrorAnswer)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        text = f"hamaild answered {status} with no explanation"
        return (OutcomeUnknown if request else BadAnswer)(text, request=request)
    kinds: dict[str, type[ControlError]] = {
        "bad_request": InvalidRequest,
        "forbidden": RequestRefused,
        "not_found": RequestRefused,
        "refused": RequestRefused,
        "not_done": SurelyNotDone,
        "busy": SurelyNotDone,
        "unknown_outcome": OutcomeUnknown,
    }
    kind = kinds.get(problem.code, OutcomeUnknown if request else BadAnswer)
    return kind(problem.error, problem.reasons, problem.request or request, problem.causes)


def _json_decoder(answer: type[T]) -> Callable[[bytes], T]:
    return lambda raw: msgspec.json.decode(raw, type=answer)


def quote_path_segment(name: str) -> str:
    return quote(name, safe="", errors="replace")  # Names from the command line may be invalid UTF-8.
