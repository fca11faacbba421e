"""Quotes commands, both those that hamail prints for people and those that it gives to a shell."""

import shlex


def shell_words(*words: object) -> str:
    """Return a command, or a part of one, from which a shell reads exactly these words."""
    return shlex.join(map(str, words))
