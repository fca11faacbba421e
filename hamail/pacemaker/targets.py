"""Whose fencing levels are they: those of a node by name, by a pattern of names, or by an attribute.

As in Pacemaker, a node has the levels of one target only, and its own name goes first. Where the file does not tell
whether a target means the node, it does: devices that had to cut together must not become alternatives.
"""

import re

from hamail.pacemaker.cib import By, Cib, Level
from hamail.pacemaker.draft import Draft, Kind

PATTERN_CHARS_MAX = 200
NAME_CHARS_MAX = 255
# Characters that Python and Pacemaker read differently, and repetitions that could take forever.
OTHERWISE = re.compile(r"\\\w|\\[<>`']|\[[:.=]|\(\?|[*+?}][*+?{]|\)[*+{]|(?:[*+{].*){4}", re.DOTALL)


def levels_of(draft: Draft, cib: Cib, node: str) -> list[Level]:
    """`node`: as Pacemaker calls it."""
    named = [level for level in cib.levels if level.by is By.NAME and level.target.lower() == node.lower()]
    if named:
        return named
    found: dict[tuple[By, str], list[Level]] = {}
    open_ = set()
    for level in cib.levels:
        fits = _fits(cib, level, node)
        if fits is not False:
            found.setdefault((level.by, level.target), []).append(level)
        if fits is None:
            open_.add(level.target)
    for target in sorted(open_):
        why = f"the file does not show whether the target {target} means {node}; it was assumed"
        draft.note(Kind.TO_DO, "fencing levels", why)
    if len(found) < 2:
        return next(iter(found.values()), [])
    targets = " and ".join(target for _, target in found)
    why = f"{targets} all mean {node}, and Pacemaker takes any one of them: devices that act together in one do so here"
    draft.note(Kind.TO_DO, "fencing levels", why)
    return _joined(node, [level for of in found.values() for level in of])


def _fits(cib: Cib, level: Level, node: str) -> bool | None:
    """Does the target mean the node? None: nobody can tell."""
    if level.by is By.NAME:
        return False
    if level.by is By.ATTRIBUTE:
        name, _, value = level.target.partition("=")
        known = cib.node_attributes.get(node)
        return None if known is None else known.get(name) == value
    return matches(level.target, node)


def matches(pattern: str, name: str) -> bool | None:
    """Does Pacemaker's regular expression match the name? None if that cannot be told here."""
    if len(pattern) > PATTERN_CHARS_MAX or len(name) > NAME_CHARS_MAX or OTHERWISE.search(pattern):
        return None
    try:
        return re.search(pattern, name) is not None
    except re.error:
        return None


def _joined(node: str, levels: list[Level]) -> list[Level]:
    """Levels that share a device become one, with all of theirs."""
    found: list[Level] = []
    for level in sorted(levels, key=lambda level: level.index):
        same = [other for other in found if set(other.devices) & set(level.devices)]
        devices = tuple(dict.fromkeys(device for one in (*same, level) for device in one.devices))
        index = min(one.index for one in (*same, level))
        found = [other for other in found if other not in same] + [Level(node, index, devices)]
    return found
