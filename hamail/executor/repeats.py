"""Filters out warnings that a monitor keeps repeating."""

import re
import time

KEPT = 64  # a day: the history is for people
DAY_S = 86_400.0
_NUMBER = re.compile(r"\d+")


class Repeats:
    def __init__(self) -> None:
        self._told_s: dict[str, float] = {}

    def is_news(self, words: str) -> bool:
        """True if it was not reported for a day; a text that differs in numbers only is the same."""
        now_s, same = time.monotonic(), _NUMBER.sub("", words)
        self._told_s = {text: at for text, at in self._told_s.items() if now_s - at < DAY_S}
        if same in self._told_s or len(self._told_s) >= KEPT:
            return False
        self._told_s[same] = now_s
        return True
