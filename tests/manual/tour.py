"""Takes the pages in the order of reading, on one cluster for as long as that works."""

import os
import re
import time

from tests.cluster.world import BUILD
from tests.lab.lab import Lab, LabError
from tests.lab.node import NodeError
from tests.manual import labs, pages
from tests.manual.pages import Part
from tests.manual.reader import Reader

SHARED = ("bare", "pair")
TRANSCRIPTS = BUILD / "manual"


def chosen() -> list[Part]:
    """The parts that $PAGES names, or all. Those with a lab of their own come last."""
    named = [part for name in os.environ.get("PAGES", "").split() for part in pages.find(name)]
    parts = named or [part for page in pages.all_pages() for part in pages.read(page)]
    return sorted(parts, key=lambda part: part.lab not in SHARED)


def needs_newcomer(part: Part) -> bool:
    return bool(re.search(r"\bn4\b", repr(part.items)))


class Tour:
    def __init__(self, lab: Lab, parts: list[Part], rewrite: bool) -> None:
        self.lab = lab
        self.rewrite = rewrite
        self._newcomer = any(needs_newcomer(part) for part in parts if part.lab in SHARED)
        self._source = ""  # the configuration that pages begin with; empty while there is no cluster to go on with

    def follow(self, part: Part) -> list[str]:
        """Returns what went wrong."""
        source, self._source = self._source, ""
        if part.lab not in SHARED:
            with labs.separate(self.lab, part.lab, part.arguments, needs_newcomer(part)):
                return self._read(part).problems
        if part.lab == "bare":
            source = ""
            labs.machines(self.lab, newcomer=self._newcomer)
        elif not (source and self._reset(source)):
            labs.pair(self.lab, newcomer=self._newcomer)
            source = labs.world_of(self.lab).source()
        reader = self._read(part)
        if not reader.derailed:
            self._source = source or labs.world_of(self.lab).source()
        return reader.problems

    def _reset(self, source: str) -> bool:
        try:
            labs.reset(self.lab, source)
        except (LabError, NodeError, AssertionError) as error:
            self.lab.say(f"a new cluster, because the last page has left this one changed: {error}")
            return False
        return True

    def _read(self, part: Part) -> Reader:
        file = TRANSCRIPTS / f"{part.name}.txt"
        file.parent.mkdir(parents=True, exist_ok=True)
        started_s = time.monotonic()
        with file.open("w") as transcript:
            reader = Reader(self.lab, transcript, compare=not self.rewrite)
            reader.follow(part)
            print(*reader.problems, sep="\n", file=transcript)
        self.lab.say(f"{part.name}: {time.monotonic() - started_s:.0f} s, {len(reader.problems)} problems; see {file}")
        if self.rewrite:
            part.page.write_text(pages.with_output(part.page.read_text(), reader.outputs))
        return reader
