"""Sends and answers one typed request for each SSH connection, as the mail servers do among each other:

    HANDOVER = SingleRequest[Handover, Outcome](b"backup ")

    outcome = HANDOVER.decode_answer(exchange(command, HANDOVER.encode(handover)))  # The client.
    serve_once(lambda request: [HANDOVER.answered_by(receive)])                     # The server.

A request is its prefix and a JSON object. The answer is a JSON object in the last line, and has the field `error`.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, get_args

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from hamail.admin.ssh.wire import Broken, Wire, decode, harmless
from hamail.system import programs
from hamail.system.errors import HamailError, SetupError

ANSWER_S = 600.0  # The usual time limit for an answer.


class Outcome(Struct, frozen=True, kw_only=True):
    """The simplest answer, and the base of all others."""

    error: str = ""


Message = TypeVar("Message")
Answer = TypeVar("Answer", bound=Outcome)


@dataclass(frozen=True)
class Handler:
    """A kind of request, and the server's function that answers it."""

    request: "SingleRequest[Any, Any]"
    function: Callable[[Any], Outcome]


class SingleRequest(Generic[Message, Answer]):
    """A kind of request, which its prefix identifies. It must be created with its types in brackets."""

    __orig_class__: Any  # Python keeps the types in the brackets here.

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix

    def encode(self, message: Message) -> bytes:
        return self.prefix + msgspec.json.encode(message)

    def decode(self, data: bytes) -> Message:
        message_type, _ = get_args(self.__orig_class__)
        message: Message = decode(data.removeprefix(self.prefix), message_type)
        return message

    def decode_answer(self, data: bytes) -> Answer:
        """Return the answer, with an error that is safe to show. Raises Broken."""
        _, answer_type = get_args(self.__orig_class__)
        answer: Answer = decode(data, answer_type)
        return replace(answer, error=harmless(answer.error))

    def answered_by(self, function: Callable[[Message], Answer]) -> Handler:
        return Handler(self, function)


def exchange(command: Sequence[str], request: bytes, limit_s: float | None = ANSWER_S) -> bytes:
    """Run ssh with a request, and return the answer. Raises HamailError if it is missing, too large or too late."""
    done = programs.run(command, limit_s, stdin=request)
    if done.code:
        cause = harmless(done.stderr.strip().rpartition("\n")[2])
        raise SetupError(cause or f"the command there ended with {done.code}")
    return done.data.rpartition(b"\n")[2]  # Root's shell may print something first.


def answer_once(handlers: Sequence[Handler], data: bytes) -> bytes:
    """Carry out a request with the handler whose prefix fits best, and return the answer."""
    fitting = [handler for handler in handlers if data.startswith(handler.request.prefix)]
    try:
        if not fitting:
            raise SetupError("its hamail is too old: upgrade it")
        handler = max(fitting, key=lambda handler: len(handler.request.prefix))
        answer = handler.function(handler.request.decode(data))
    except (HamailError, OSError) as error:
        answer = Outcome(error=str(error) or type(error).__name__)
    return msgspec.json.encode(answer)


def serve_once(handlers_for: Callable[[bytes], Sequence[Handler]], wire: Wire | None = None) -> None:
    """Answer the request on standard input. The end of the connection is no error, because nobody would see it."""
    wire = wire or Wire(0, 1)
    wire.limit(ANSWER_S)
    try:
        request = wire.read_all()
        answer = answer_once(handlers_for(request), request)
    except Broken as broken:
        answer = msgspec.json.encode(Outcome(error=f"the request was not accepted: {broken.reason}"))
    wire.limit(ANSWER_S)
    with suppress(Broken, ConnectionError):
        wire.write(b"\n" + answer)
