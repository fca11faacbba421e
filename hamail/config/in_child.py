"""Parses and edits configurations in a child process, so that hamaild's heartbeats are not delayed.

A thread would still delay them, because it shares Python's global interpreter lock with the event loop. Short texts are
parsed without a child. Edits always run in a child, because the TOML editing library would otherwise stay in hamaild's
memory.
"""

import sys
from functools import lru_cache
from typing import Any, TypeVar

import msgspec

from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError, Problem
from hamail.core.model.api_requests import NodeRequest
from hamail.core.model.base import OLDEST_EDITION
from hamail.core.model.cluster_spec import ClusterSpec
from hamail.entry_points import EntryPoint
from hamail.system import memory_footprint

SHORT_CHARS = 8192  # Texts up to this length are parsed directly, which is cheaper than starting a child.

T = TypeVar("T")
# Runs a program in a child process. The last result is cached, because one check parses the same text several times.
_ask_child = lru_cache(maxsize=1)(memory_footprint.run_in_child)


def parse_in_child(text: str, place: str) -> ClusterSpec:
    """Run `parse_cluster`, in a child if the text is long. This blocks, so call it in a thread."""
    if len(text) <= SHORT_CHARS:
        return parse_cluster(text, place)
    # The question includes an edition, because a hamaild of 0.5.0 sends one to this child during an upgrade.
    return _run_child(EntryPoint.PARSE_CONFIG, (text, place, OLDEST_EDITION), ClusterSpec, place, "could not be read")


def edit_in_child(source: str, spec: ClusterSpec, order: NodeRequest) -> str:
    """Run `edits.apply_node_request` in a child. This blocks, so call it in a thread."""
    return _run_child(EntryPoint.EDIT_CONFIG, (source, spec, order), str, "the configuration", "could not be edited")


def _run_child(program: EntryPoint, question: object, kind: type[T], place: str, failure: str) -> T:
    """Return the child's answer. Raises ConfigError if it reports problems or fails."""
    expected: Any = kind | tuple[Problem, ...]
    try:
        answer: T = msgspec.msgpack.decode(_ask_child(program, msgspec.msgpack.encode(question)), type=expected)
    except (OSError, msgspec.MsgspecError) as error:
        _ask_child.cache_clear()
        raise ConfigError((Problem(place, f"{failure}: {error}"),)) from error
    if isinstance(answer, tuple):
        raise ConfigError(answer)
    return answer


def main() -> None:
    """Run as the child: parse the configuration from standard input, and print the ClusterSpec or the problems."""
    text, place, _ = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=tuple[str, str, int])
    try:
        answer = msgspec.msgpack.encode(parse_cluster(text, place))
    except ConfigError as error:
        answer = msgspec.msgpack.encode(error.problems)
    sys.stdout.buffer.write(answer)


if __name__ == "__main__":
    main()
