"""The screen of `hamailctl status`: headlines, causes, nodes. On a small terminal the least important lines go."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from hamail.cli import layout, status_view
from hamail.cli.layout import Block, Table, Text
from hamail.cli.words import counted, listed, moment, roughly
from hamail.model.status import Status
from hamail.monitoring.summary import Level, Line, Summary, summarize

DIM = "dim"
STYLES = {Level.CRITICAL: "bold red", Level.WARNING: "yellow", Level.NOTE: "cyan", Level.GOOD: "green"}
MARKS = {Level.CRITICAL: "!!", Level.WARNING: "! ", Level.NOTE: "- ", Level.GOOD: "- "}
DETAILS, NODES = len(Level), len(Level) + 1  # their ranks, after those of all headlines and causes
HEADLINES_FIRST = 6  # this many groups are shown before any warning is
Convert = Callable[[str], str]


class Part(NamedTuple):
    rank: tuple[int, int]  # the lowest is dropped last
    lines: list[Text]
    of: Line | None = None


def short(status: Status, columns: int, rows: int | None, convert: Convert, first: Sequence[Block] = ()) -> list[Text]:
    """At most `rows` lines, beginning with the worst headline. `first` comes before the causes."""
    summary = summarize(status)

    def laid_out(*blocks: Block) -> list[Text]:
        return list(layout.lines(blocks, columns, convert))

    parts = [Part(rank, laid_out(*blocks), line) for rank, blocks, line in _parts(summary, status, first)]
    parts.append(Part((NODES, 0), laid_out(Text(), status_view.nodes_in_short(status))))
    end = laid_out(Text(f"{_tally(summary, status)}seen by {status.node} at {moment(status.at_ms)}; more with -v", DIM))
    if rows is None or sum(len(part.lines) for part in parts) + len(end) <= rows:
        return [line for part in parts for line in part.lines] + end
    kept = _fitting(parts, rows - len(laid_out(_left_out(parts))))
    left_out = [part for number, part in enumerate(parts) if number not in kept]
    shown = [line for number in sorted(kept) for line in parts[number].lines]
    return [*shown, *(laid_out(_left_out(left_out)) if any(part.of for part in left_out) else end)][:rows]


def long(status: Status, more: Iterable[Block], columns: int, convert: Convert) -> list[Text]:
    """Everything. `more` comes after the causes."""
    top = [block for _, blocks, _ in _parts(summarize(status), status, ()) for block in blocks]
    where = f"cluster {status.cluster} seen by {status.node} at {moment(status.at_ms)}"
    end = Text(f"{where}, coordinator {status.coordinator or 'nobody'}, configuration {status.config_revision}", DIM)
    blocks = [*top, *more, *status_view.groups(status), Text(), status_view.nodes(status), end]
    return list(layout.lines(blocks, columns, convert))


def once_more(status: Status, columns: int, convert: Convert) -> list[Text]:
    """For the end of an output whose first line has scrolled away."""
    return list(layout.lines([Text(), _headline(summarize(status).headlines[0])], columns, convert))


def _parts(
    summary: Summary, status: Status, first: Sequence[Block]
) -> Iterator[tuple[tuple[int, int], list[Block], Line | None]]:
    """In the order of the screen. Headlines and causes of one level take turns, so that neither hides the other."""
    for number, line in enumerate(summary.headlines):
        rank = (line.level.rank, number) if number >= HEADLINES_FIRST else (min(line.level.rank, 1), -1)
        again = any(earlier.step == line.step for earlier in summary.headlines[:number])
        yield rank if number else (-1, 0), [_headline(line), *([] if again else _step(line, 2))], line
        if line.details:
            table = Table(wrapped=(1,), indent=2)
            for label, text in line.details:
                table.add_row(Text(label, DIM), Text(text))
            yield (DETAILS, number), [table], None
    yield (0, 0), list(first), None
    if not status.alerts and summary.level in (Level.NOTE, Level.GOOD):
        yield (DETAILS, -1), [Text("no alert is pending", DIM if summary.causes else STYLES[Level.GOOD])], None
    for number, line in enumerate(summary.causes):
        yield (line.level.rank, number), [_cause(line, status), *_step(line, 3)], line


def _headline(line: Line) -> Text:
    return Text(line.text, "bold " + STYLES[line.level].split()[-1])


def _cause(line: Line, status: Status) -> Table:
    style, lasted_ms = STYLES[line.level], status.at_ms - line.since_ms
    lasted = f" (for {roughly(lasted_ms)})" if line.since_ms and lasted_ms >= 60_000 else ""
    return Table(wrapped=(1,), gap=1).add_row(
        Text(MARKS[line.level], style), Text(line.text, style).append(lasted, DIM)
    )


def _step(line: Line, indent: int) -> list[Table]:
    return [Table(wrapped=(1,), gap=1, indent=indent).add_row(Text("next:", DIM), Text(line.step))] if line.step else []


def _tally(summary: Summary, status: Status) -> str:
    ordered = {(line.alert, line.group) for line in summary.headlines if line.level is Level.NOTE}
    alerts = [alert for alert in status.alerts if (alert.name, alert.subject) not in ordered]
    critical = sum(alert.severity == "critical" for alert in alerts)
    return f"{counted(len(alerts), 'alert')}{f', {critical} CRITICAL' if critical else ''}; " if alerts else ""


def _fitting(parts: list[Part], rows: int) -> set[int]:
    """The numbers of the most important parts that there is room for; the first headline in any case."""
    kept: set[int] = set()
    for number in sorted(range(len(parts)), key=lambda n: parts[n].rank):
        rows -= len(parts[number].lines)
        if rows < 0 and kept:
            break
        kept.add(number)
    return kept


def _left_out(parts: list[Part]) -> Text:
    lines = [part.of for part in parts if part.of is not None]
    counts = {"group": sum(bool(line.group) for line in lines), "cause": sum(not line.group for line in lines)}
    worst = min((line.level for line in lines), key=lambda level: level.rank)
    critical = sum(line.level is Level.CRITICAL for line in lines)
    what = listed([counted(count, f"more {noun}") for noun, count in counts.items() if count])
    return Text(f"and {what}{f', {critical} CRITICAL' if critical else ''}: hamailctl status -v", STYLES[worst])
