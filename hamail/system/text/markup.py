"""Writes HTML and SVG, and documents that exist both as HTML and as Markdown.

Every string is escaped unless it is `Html`, so text from users always stays text.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from html import escape
from typing import NamedTuple

from hamail.system.text.names import escape_markdown

VOID_ELEMENTS = ("meta", "link")


class Html(str):
    """A string that is already HTML, and is not escaped. Create it directly only from constants, such as CSS."""

    __slots__ = ()


Content = str | Iterable["Content"] | None


def join(*content: Content) -> Html:
    """Return the parts as one piece of markup. None and empty strings are left out."""
    return Html("".join([_markup(part) for part in content if part]))


def _markup(part: Content) -> str:
    if isinstance(part, str):
        return part if isinstance(part, Html) else escape(part, quote=False)
    return join(*part or ())


def tag(name: str, /, *content: Content, **attributes: str | float | None) -> Html:
    """Return an HTML element. `name` may include CSS classes, as in "p.dim.small", and must never be untrusted text.

    An attribute `data_x` is written as `data-x`. An attribute whose value is None is left out, and a float is rounded
    to one decimal.
    """
    element, _, classes = name.partition(".")
    given = f' class="{classes.replace(".", " ").strip()}"' if classes else ""
    for key, value in attributes.items():
        if value is not None:
            text = f"{value:.1f}".removesuffix(".0") if isinstance(value, float) else str(value)
            quoted = escape(text, quote=False).replace('"', "&quot;")
            given += f' {key.replace("_", "-")}="{quoted}"'
    return Html(f"<{element}{given}>" + ("" if element in VOID_ELEMENTS else f"{join(*content)}</{element}>"))


def html_page(title: str, head: Content, *body: Content) -> str:
    top = tag("head", tag("meta", charset="utf-8"), head, tag("title", title))
    return f"<!doctype html>\n{tag('html', top, tag('body', body), lang='en')}\n"


def svg(label: str, width: float, height: float, shapes: Iterable[Html], font_size: int) -> Html:
    """Return a self-contained SVG image.

    The opening <svg> tag is on a line of its own, so that Markdown treats the image as HTML and leaves it unchanged.
    """
    lines = ("\n", ((shape, "\n") for shape in shapes))
    frame = {"xmlns": "http://www.w3.org/2000/svg", "viewBox": f"0 0 {width:.0f} {height:.0f}", "role": "img"}
    return tag("svg", lines, **frame, aria_label=label, font_family="sans-serif", font_size=font_size)


class Code(str):
    """A command within a sentence, which is shown in a monospace font."""

    __slots__ = ()


Text = str | tuple[str, ...]  # A string, or a tuple of strings that are joined with spaces. Any of them may be `Code`.


class Heading(NamedTuple):
    text: str


class Paragraph(NamedTuple):
    text: Text
    danger: bool = False


class Bullets(NamedTuple):
    items: Sequence[str]


class Facts(NamedTuple):
    """A block that lists values with their names."""

    rows: Sequence[tuple[str, Text]]
    prominent: bool = False


class Table(NamedTuple):
    head: Sequence[str]
    rows: Sequence[Sequence[str]]


class ProcedureStep(NamedTuple):
    """One step of a procedure, with its shell command and the expected result."""

    text: str
    command: str = ""
    expect: str = ""


class Procedure(NamedTuple):
    items: Sequence[ProcedureStep]


# One part of a document. An `Html` block is a picture made by `svg`.
Block = Heading | Paragraph | Bullets | Facts | Table | Procedure | Html


class Document(NamedTuple):
    title: str
    blocks: Sequence[Block]
    tone: str = ""  # The title's colour: "good", "warn", "bad", or "" for none.


def as_markdown(document: Document) -> str:
    blocks = ("\n".join(_markdown_lines(block)).rstrip() for block in document.blocks if block)
    return "\n\n".join((f"# {escape_markdown(document.title)}", *filter(None, blocks))) + "\n"


def _markdown_lines(block: Block) -> Iterator[str]:
    match block:
        case Heading(text):
            yield f"## {escape_markdown(text)}"
        case Paragraph(text, danger):
            yield _markdown_span(text, bold=danger)
        case Bullets(items):
            yield from (f"- {escape_markdown(item)}" for item in items)
        case Facts(rows, prominent):
            yield from (f"- {_markdown_span(name, bold=prominent)}: {_markdown_span(value)}" for name, value in rows)
        case Table(head, rows):
            top, *body = (f"| {' | '.join(map(escape_markdown, row))} |" for row in (head, *rows))
            yield from (top, "|" + "---|" * len(head), *body)
        case Procedure(items):
            for number, step in enumerate(items, start=1):
                yield f"{number}. {escape_markdown(step.text)}"
                indent = " " * len(f"{number}. ")
                fence = _backticks(step.command, 3)
                if step.command:
                    yield from ("", *(indent + line for line in (fence, *step.command.splitlines(), fence)), "")
                if step.expect:
                    yield f"{indent}Expect: {escape_markdown(step.expect)}"
        case Html():
            yield block


def _markdown_span(text: Text, *, bold: bool = False) -> str:
    if isinstance(text, tuple):
        span = " ".join(map(_markdown_span, text))
    elif isinstance(text, Code):
        fence = _backticks(text, 1)
        padding = " " if "`" in text else ""
        span = padding.join((fence, " ".join(text.splitlines()), fence))
    else:
        span = escape_markdown(text)
    return f"**{span}**" if bold else span


def _backticks(code: str, at_least: int) -> str:
    """Return a run of backticks longer than any in `code`, so that it can delimit `code` in Markdown."""
    return "`" * max([at_least, *(len(run) + 1 for run in re.findall("`+", code))])


DOCUMENT_STYLE = Html("""
body{font:14px/1.45 sans-serif;color:#202124;max-width:960px;margin:2em auto;padding:0 1em}
h1{font-size:1.6em}h2{font-size:1.15em;margin-top:1.8em;border-bottom:1px solid #dadce0;break-after:avoid}
table{border-collapse:collapse;margin:.6em 0}td,th{padding:.2em .8em .2em 0;text-align:left;vertical-align:top}
th,small{color:#5f6368;font-weight:normal}ol{padding-left:1.8em}li{margin:.45em 0;break-inside:avoid}
pre{background:#f1f3f4;padding:.45em .7em;margin:.25em 0;white-space:pre-wrap;word-break:break-word}
.good{color:#1e7e44}.warn{color:#9a6700}.bad{color:#b3261e}svg{width:100%;height:auto}
.danger{border-left:4px solid #b3261e;padding:.3em .8em;color:#b3261e;font-weight:bold}
.figure{display:inline-block;margin:0 2.2em .6em 0}.figure b{display:block;font-size:1.6em}
@media print{body{margin:0;max-width:none;font-size:11px}}
""")


def as_html(document: Document) -> str:
    """Return the document as a self-contained HTML page that prints well."""
    body = (("\n", _html_block(block)) for block in document.blocks)
    return html_page(document.title, tag("style", DOCUMENT_STYLE), tag(f"h1.{document.tone}", document.title), body)


def _html_block(block: Block) -> Content:
    match block:
        case Heading(text):
            return tag("h2", text)
        case Paragraph(text, danger):
            return tag("p.danger" if danger else "p", _html_span(text))
        case Bullets(items):
            return tag("ul", (tag("li", item) for item in items))
        case Facts(rows, True):
            return (tag("div.figure", tag("small", name), tag("b", _html_span(value))) for name, value in rows)
        case Facts(rows):
            return tag("table", (tag("tr", tag("th", name), tag("td", _html_span(value))) for name, value in rows))
        case Table(head, rows):
            body = (tag("tr", (tag("td", cell) for cell in row)) for row in rows)
            return tag("table", tag("tr", (tag("th", name) for name in head)), body)
        case Procedure(items):
            steps = (
                tag("li", text, command and tag("pre", command), expect and tag("div.good", f"Expect: {expect}"))
                for text, command, expect in items
            )
            return tag("ol", steps)
        case Html():
            return block


def _html_span(text: Text) -> Html:
    if isinstance(text, tuple):
        return Html(" ".join(map(_html_span, text)))
    return tag("code", text) if isinstance(text, Code) else join(text)
