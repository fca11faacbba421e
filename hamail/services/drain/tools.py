"""Runs the programs that the drain needs, in such a way that their failure never holds up the group."""

import syslog
from collections.abc import Iterator
from contextlib import contextmanager

from hamail.ocf.agent import Call
from hamail.ocf.codes import Code, Failure
from hamail.ocf.commands import require_program, run

PROGRAM_S = 2.0


@contextmanager
def errors_as_warnings(call: Call, consequence: str) -> Iterator[None]:
    """Turn an error into a warning, because the group must start and stop without the drain's help too."""
    try:
        yield
    except Failure as failure:
        call.warn(f"{consequence}: {failure.reason}")
    except OSError as error:
        call.warn(f"{consequence}: {error}")


@contextmanager
def errors_in_journal(consequence: str) -> Iterator[None]:
    """Log an error of the background process, whose warnings the executor would not get."""
    try:
        yield
    except (Failure, OSError) as error:
        syslog.openlog("hamail-drain")
        syslog.syslog(syslog.LOG_WARNING, f"{consequence}: {error.reason if isinstance(error, Failure) else error}")


def require_nft() -> None:
    """Raise Failure if the package nftables is missing."""
    require_program("nft")


def run_program(program: str, *arguments: str, text: str = "", limit_s: float = PROGRAM_S) -> None:
    """Run a program with `text` as its input. Raises Failure."""
    result = run([require_program(program), *arguments], limit_s, text.encode())
    if result.code:
        first_line = result.stderr.partition("\n")[0]
        raise Failure(Code.GENERIC, f"{program}: {first_line or 'no reason given'}")
