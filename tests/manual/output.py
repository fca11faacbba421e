"""Compares real output with what a page shows, and cuts it the way the page does."""

import re
from collections.abc import Sequence
from difflib import SequenceMatcher
from itertools import groupby

from tests.manual.pages import CUT

TOKEN = re.compile(r"hamail1\.[\w.=-]+")
DURATION = r"\d+(?:\.\d+)? ?(?:ms|s|min|h|d|seconds?|minutes?|hours?|days?|[kKMGT]i?B|B|bytes)\b"
# What may differ from run to run. Names such as n1, and addresses, may not.
VARYING = (
    TOKEN.pattern,
    r"\b(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun|Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)\b",
    r"\b(?=[a-f-]*\d)[0-9a-fA-F][0-9a-fA-F-]{7,}\b",
    rf"(?<![\w.]){DURATION}(?: {DURATION})*",
    r"(?<![\w.])\d+(?:[.,:T-]\d+)*Z?",
    r"[─━█▏▎▍▌▋▊▉░]+",
)
ADDRESS = re.compile(r"\b10\.0\.0\.(\d+)")
STEP_OF_MOVE = re.compile(r" +\+\d")
SIMILAR = 0.6


def essence(lines: Sequence[str], varying: Sequence[str] = ()) -> str:
    """The text without its wrapping and without what may differ."""
    text = " ".join(" ".join(lines).split())
    for pattern in varying:
        text = re.sub(pattern, "#", text)
    text = ADDRESS.sub(r"address\1", text)
    for pattern in VARYING:
        text = re.sub(pattern, "#", text)
    return re.sub(r"#+", "#", text.replace(" ", ""))


def pieces(shown: Sequence[str]) -> list[list[str]]:
    found: list[list[str]] = [[]]
    for line in shown:
        if line.strip() == CUT:
            found.append([])
        else:
            found[-1].append(line)
    return found


def matches(shown: Sequence[str], real: Sequence[str], varying: Sequence[str] = ()) -> bool:
    return _matches(shown, real, varying) or _matches(_steps_sorted(shown), _steps_sorted(real), varying)


def _steps_sorted(lines: Sequence[str]) -> list[str]:
    """Resources start side by side, so the steps of a move come in any order."""
    runs = groupby(lines, key=lambda line: bool(STEP_OF_MOVE.match(line)))
    return [line for steps, run in runs for line in (sorted(run, key=lambda step: essence([step])) if steps else run)]


def _matches(shown: Sequence[str], real: Sequence[str], varying: Sequence[str]) -> bool:
    pattern = ".*".join(re.escape(essence(piece, varying)).replace(r"\#", "#?") for piece in pieces(shown))
    return not shown or bool(re.fullmatch(pattern, essence(real, varying)))


def cut_like(shown: Sequence[str], real: list[str]) -> list[str]:
    """The lines of `real` that correspond to those shown. All of it, if a piece cannot be found."""
    parts = pieces(shown)
    if len(parts) == 1:
        return real
    kept: list[str] = []
    at = 0
    for number, piece in enumerate(parts):
        if not "".join(piece).strip():
            continue
        span = _closest(piece, real, at, first=number == 0, last=number == len(parts) - 1)
        if span is None:
            return real
        kept += [CUT] * (span[0] > at) + real[span[0] : span[1]]
        at = span[1]
    return kept + [CUT] * (at < len(real))


def _closest(piece: list[str], real: list[str], at: int, first: bool, last: bool) -> tuple[int, int] | None:
    matcher = SequenceMatcher(b=_words(piece), autojunk=False)
    best, found = SIMILAR, None
    for start in [0] if first else range(at, len(real)):
        for end in sorted(range(start + 1, len(real) + 1), key=lambda end: abs(end - start - len(piece)))[:7]:
            if (last and end != len(real)) or (piece[0].strip() and not real[start].strip()):
                continue
            matcher.set_seq1(_words(real[start:end]))
            if matcher.quick_ratio() > best and (ratio := matcher.ratio()) > best:
                best, found = ratio, (start, end)
    return found


def _words(lines: Sequence[str]) -> list[str]:
    return [essence([word]) for line in lines for word in line.split()]
