"""A console for procedures that describe their work themselves, or that take only a moment."""

from hamail.cli.procedures import Terminal


class QuietTerminal(Terminal):
    def progress(self, text: str) -> None:
        """The names of the steps are not printed."""
