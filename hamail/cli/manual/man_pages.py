"""Generate the man pages and the shell completion scripts from the code.

Man pages are written in roff, whose macros begin a line: .SH and .SS are headings, .PP is a paragraph, .TP is a
paragraph with a tag, and .nf and .fi enclose lines that are not wrapped.
"""

import datetime
import gzip
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import click
from click.shell_completion import BashComplete, FishComplete, ZshComplete

from hamail import __version__
from hamail.cli.main import EXIT_CODES, cli
from hamail.cli.manual.config_key_reference import PURPOSES, ConfigKey, documented_tables
from hamail.cli.usage.base import EXAMPLE_HEADING, EXAMPLES_HEADING
from hamail.daemon.command_line import main as hamaild
from hamail.executor.command_line import main as hamail_executor

PAGES = ("hamailctl(1)", "hamaild(8)", "hamail-executor(8)", "cluster.toml(5)", "node.toml(5)")
# The commands that get a separate man page, such as hamailctl-status(1), in addition to hamailctl(1).
COMMANDS_WITH_OWN_PAGE = (
    "status", "why", "history", "events", "plan", "switchover", "failover", "restart", "stop", "start", "standby",
    "unstandby", "maintenance", "clear", "fence", "doctor", "config", "node", "copies", "init", "join",
    "protect", "sync", "backup", "restore", "far",
)  # fmt: skip
COMPLETE_VARIABLE = "_HAMAILCTL_COMPLETE"
COMPLETIONS = (
    (BashComplete, "bash-completion/completions/hamailctl"),
    (ZshComplete, "zsh/vendor-completions/_hamailctl"),
    (FishComplete, "fish/vendor_completions.d/hamailctl.fish"),
)
FILES = {
    "/etc/hamail/cluster.toml": "the cluster's configuration, the same on every node; see cluster.toml(5)",
    "/etc/hamail/node.toml": "the settings of this node; see node.toml(5)",
    "/etc/hamail/pki": "the certificates of this node",
    "/etc/hamail/secrets": "passwords of fence devices, for root only",
    "/usr/share/doc/hamail/README.md": "the first page of the manual",
    "/usr/share/hamail/samples": "sample configuration files",
    "/var/lib/hamail": "the replicated log and the promises of this node",
}
SYNTAX = """\
The format is TOML. A file with an unknown key, a wrong type or conflicting settings is refused as a whole.
Durations are strings with a unit: "300ms", "1s", "10min", "1h30m". Names have up to 32 characters from a-z, 0-9 and -.
NAME in a heading stands for a name that you choose.
"""


def as_sentence(text: str) -> str:
    """Return the text on one line, with a capital letter (unless it begins with a name) and a full stop."""
    text = " ".join(text.split())
    first = text.partition(" ")[0]
    if first.rstrip(",").isalpha() and first != "systemd":
        text = text[0].upper() + text[1:]
    return text if text.endswith((".", "?")) or not text else f"{text}."


def command_title(words: tuple[str, ...], command: click.Command) -> str:
    """Return the command's title. The name of a hidden default subcommand is omitted, as in `hamailctl fence NODE`."""
    arguments = (parameter.human_readable_name for parameter in command.params if isinstance(parameter, click.Argument))
    return " ".join((*words[:-1], *arguments) if command.hidden else words)


def escape_roff(text: str) -> str:
    """Escape the characters that roff would interpret or replace, including a dot at the start of a line."""
    text = (
        text.replace("\\", "\\e").replace("-", "\\-").replace("'", "\\(aq").replace("`", "\\(ga").replace("^", "\\(ha")
    )
    text = text.replace("~", "\\(ti").replace('"', "\\(dq")
    return re.sub(r"(?m)^\.", r"\\&.", text)


def quote_heading(name: str) -> str:
    """Quote a heading as the argument of a roff macro, where an unescaped quote would end the argument."""
    return f'"{escape_roff(name)}"'


def roff_paragraphs(text: str) -> Iterator[str]:
    """Convert click's help text to roff. A paragraph that begins with a backspace keeps its line breaks."""
    for block in re.split(r"\n\s*\n", text.strip("\n")):
        lines = block.split("\n")
        if lines[0].strip() == "\b":
            yield "\n".join([".PP", ".nf", *(escape_roff(line) for line in lines[1:]), ".fi"])
        elif block.strip():
            yield f".PP\n{escape_roff(' '.join(line.strip() for line in lines))}"


def tagged_paragraph(tag: str, text: str) -> str:
    return f".TP\n\\fB{escape_roff(tag)}\\fR\n{escape_roff(text)}"


def option_paragraphs(context: click.Context) -> Iterator[str]:
    for parameter in context.command.get_params(context):
        record = parameter.get_help_record(context)
        if record is None or parameter.name == "help":
            continue
        flags, help_text = record
        if help_text:
            yield tagged_paragraph(flags, " ".join(help_text.split()))


def usage_line(context: click.Context) -> str:
    path = context.parent.command_path if context.command.hidden and context.parent else context.command_path
    pieces = context.get_usage().partition(context.command_path)[2]
    return f"\\fB{escape_roff(path)}\\fR {escape_roff(' '.join(pieces.split()))}".rstrip()


def walk_commands(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[click.Context]:
    """Yield a context for the command and for each of its subcommands, in the order of --help."""
    context = click.Context(command, info_name=name, parent=parent, terminal_width=80)
    yield context
    if isinstance(command, click.Group):
        for word in command.list_commands(context):
            subcommand = command.get_command(context, word)
            if subcommand is not None and word in command.commands:  # Former spellings are left out.
                yield from walk_commands(subcommand, word, context)


def describe_command(context: click.Context) -> Iterator[str]:
    yield from roff_paragraphs(context.command.help or context.command.short_help or "")
    yield from option_paragraphs(context)
    yield from roff_paragraphs(context.command.epilog or "")


def render_page(title: str, summary: str, body: Iterable[str], related: Iterable[str] = ()) -> str:
    """Return a whole man page in roff. `title` has the form "hamailctl(1)", and `related` adds to SEE ALSO."""
    name = title[:-3]  # "hamailctl" in "hamailctl(1)".
    section = title[-2]  # "1" in "hamailctl(1)".
    now_s = float(os.environ.get("SOURCE_DATE_EPOCH") or Path(__file__).stat().st_mtime)
    date = datetime.datetime.fromtimestamp(now_s, datetime.UTC)
    others = sorted((page for page in (*PAGES, *related) if page != title), key=lambda page: (page[-2], page))
    lines = [
        f'.TH {name.upper()} {section} {date:%Y-%m-%d} "hamail {__version__}"',
        f".SH NAME\n{escape_roff(name)} \\- {escape_roff(summary)}",
        *body,
        ".SH FILES",
        *(tagged_paragraph(path, text) for path, text in FILES.items()),
        ".SH SEE ALSO",
        ",\n".join(f"\\fB{escape_roff(other[:-3])}\\fR{other[-3:]}" for other in others),
    ]
    text = "\n".join(lines) + "\n"
    return re.sub(r"(?m)^(\.S[HS] .*)\n\.PP\n", r"\1\n", text)  # Drop the redundant paragraph macro after a heading.


def hamailctl_page() -> str:
    top, *below = walk_commands(cli, "hamailctl")
    help_text = (cli.help or "").strip()
    epilog = (cli.epilog or "").split("\n\n")
    body = [
        f".SH SYNOPSIS\n{usage_line(top)}",
        ".SH DESCRIPTION",
        *roff_paragraphs(help_text),
        ".SH OPTIONS",
        *option_paragraphs(top),
    ]
    body.append(".SH COMMANDS")
    body += command_subsections(below)
    body += [".SH EXAMPLES AND EXIT STATUS", *(paragraph for part in epilog for paragraph in roff_paragraphs(part))]
    return render_page(
        "hamailctl(1)", "inspect and control a hamail cluster", body, map(command_page_title, COMMANDS_WITH_OWN_PAGE)
    )


def command_subsections(commands: Iterable[click.Context]) -> Iterator[str]:
    for context in commands:
        words = command_title(tuple(context.command_path.split()[1:]), context.command)
        yield from (f".SS {quote_heading(words)}", usage_line(context), *describe_command(context))


def command_page_title(name: str) -> str:
    return f"hamailctl-{name}(1)"


def command_page(name: str) -> str:
    command = cli.commands[name]
    top, *below = walk_commands(command, name, click.Context(cli, info_name="hamailctl"))
    body = [
        f".SH SYNOPSIS\n{usage_line(top)}",
        ".SH DESCRIPTION",
        *roff_paragraphs(command.help or command.short_help or ""),
    ]
    sections = {
        "OPTIONS": option_paragraphs(top),
        "COMMANDS": command_subsections(below),
        "EXAMPLES": roff_paragraphs(
            re.sub(rf"(?m)^({EXAMPLE_HEADING}|{EXAMPLES_HEADING})\n", "", command.epilog or "")
        ),
        "EXIT STATUS": roff_paragraphs(f"\b\n{EXIT_CODES}"),
    }
    for title, parts in sections.items():
        if lines := list(parts):
            body += [f".SH {title}", *lines]
    summary = command.get_short_help_str(200).rstrip(".")
    return render_page(command_page_title(name), summary[0].lower() + summary[1:], body)


def daemon_page(command: click.Command, title: str, summary: str) -> str:
    (context,) = walk_commands(command, title[:-3])
    body = [f".SH SYNOPSIS\n{usage_line(context)}", ".SH DESCRIPTION", *roff_paragraphs(command.help or "")]
    return render_page(title, summary, [*body, ".SH OPTIONS", *option_paragraphs(context)])


def strip_markdown(markdown: str) -> str:
    linked = re.sub(r"\[[^]]+\]\((\S+\.md)\)", r"/usr/share/doc/hamail/docs/reference/\1", markdown)
    return linked.replace("`", "")


def setting_paragraph(key: ConfigKey) -> str:
    default = "Required." if key.default == "required" else f"Default: {key.default}."
    kind = as_sentence(f"{key.kind}: {key.limits}" if key.limits else key.kind)
    return tagged_paragraph(key.name, strip_markdown(f"{key.meaning} {kind} {default}"))


def settings_page(file: str, summary: str) -> str:
    body = [
        ".SH DESCRIPTION",
        *roff_paragraphs(strip_markdown(PURPOSES[file])),
        *roff_paragraphs(SYNTAX),
        ".SH SETTINGS",
    ]
    for table, about, keys in documented_tables(file):
        body.append(f".SS {quote_heading(f'[{table}]' if table else 'Top of the file')}")
        body += [*roff_paragraphs(strip_markdown(about)), *map(setting_paragraph, keys)]
    return render_page(f"{file}(5)", summary, body)


def all_pages() -> dict[str, str]:
    return {
        "hamailctl(1)": hamailctl_page(),
        "hamaild(8)": daemon_page(hamaild, "hamaild(8)", "the cluster daemon of hamail"),
        "hamail-executor(8)": daemon_page(
            hamail_executor, "hamail-executor(8)", "the root process of hamail: resources and dead-man's switch"
        ),
        "cluster.toml(5)": settings_page("cluster.toml", "configuration of a hamail cluster"),
        "node.toml(5)": settings_page("node.toml", "configuration of one hamail node"),
        **{command_page_title(name): command_page(name) for name in COMMANDS_WITH_OWN_PAGE},
    }


def generated_files() -> Iterator[tuple[str, bytes]]:
    """Yield (path relative to /usr/share, content) for each man page and completion script."""
    for title, text in all_pages().items():
        yield f"man/man{title[-2]}/{title[:-3]}.{title[-2]}.gz", gzip.compress(text.encode(), mtime=0)
    for kind, place in COMPLETIONS:
        yield place, kind(cli, {}, "hamailctl", COMPLETE_VARIABLE).source().encode()
