"""`hamailctl import pacemaker` converts a Pacemaker configuration into a cluster.toml."""

import ipaddress
from pathlib import Path

import click
from msgspec import Struct

from hamail.admin.output_files import write_new_file
from hamail.admin.pacemaker.cib import INPUT_BYTES_MAX, Cib, UnreadableCib, merge
from hamail.admin.pacemaker.cib_parser import decompress, detect_format, read_json, read_xml
from hamail.admin.pacemaker.config_draft import ClusterDraft, render_toml
from hamail.admin.pacemaker.nodes import find_node, parse_corosync_addresses
from hamail.admin.pacemaker.translate import translate
from hamail.cli.app import App, ExitCode
from hamail.cli.views.text_formatting import pluralize
from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.core.model.cluster_spec import GROUPS_MAX
from hamail.system.text.files import TextError, decode
from hamail.system.text.shell import shell_words

EXPORT_HINT = "On a Pacemaker node, export the CIB with `pcs cluster cib >cib.xml` or `cibadmin --query >cib.xml`."
NOT_CONVERTIBLE = "this cannot be converted into a configuration for hamail; nothing was written"


class ImportNote(Struct, frozen=True, kw_only=True):
    # What became of a Pacemaker setting: "not carried over" (dropped), "to do" (the administrator must correct a value)
    # or "changed" (hamail achieves the same by other means).
    kind: str
    what: str
    why: str


class ImportDocument(Struct, frozen=True, kw_only=True):
    config: str  # The text of the new cluster.toml.
    notes: tuple[ImportNote, ...]
    file: str | None  # The path to which the configuration was written, if any.


def pacemaker(
    app: App, files: tuple[Path, ...], out: Path | None, corosync: Path | None, given: tuple[str, ...], witness: str
) -> None:
    witness_node = _parse_name_and_address(app, "--witness", witness) if witness else None
    try:
        cib = merge([_read_cib(app, file) for file in files])
        draft = translate(cib, _node_addresses(app, cib, corosync, given), witness_node)
    except UnreadableCib as error:
        app.abort(ExitCode.REFUSED, NOT_CONVERTIBLE, [str(error)])
    dropped_notes = [note for note in draft.notes if note.kind == "not carried over"]
    if not draft.groups:
        reasons = [str(note) for note in dropped_notes]
        app.abort(ExitCode.REFUSED, NOT_CONVERTIBLE, ["it contains no group that hamail could run", *reasons])
    source = render_toml(draft)
    if problems := _draft_problems(draft, source):
        app.abort(
            ExitCode.REFUSED, NOT_CONVERTIBLE, problems, hint="Change that in a copy of the CIB, and import the copy."
        )
    if out is not None:
        with app.abort_on_file_error(out, suffix="; nothing was written"):
            write_new_file(out, source)
    _print_import_result(app, draft, source, out)
    if dropped_notes:
        raise SystemExit(int(ExitCode.FAILED))


def _read_input(app: App, file: Path) -> str:
    """Return the text of a file, which may be compressed. Raises UnreadableCib."""
    with app.abort_on_file_error(file), file.open("rb") as stream:
        raw = decompress(stream.read(INPUT_BYTES_MAX + 1))
    if len(raw) > INPUT_BYTES_MAX:
        app.abort(ExitCode.USAGE, f"{file}: larger than {INPUT_BYTES_MAX} bytes")
    with app.abort_on(ExitCode.USAGE, TextError, prefix=f"{file} "):
        return decode(raw)


def _read_cib(app: App, file: Path) -> Cib:
    with app.abort_on(ExitCode.REFUSED, UnreadableCib, prefix=f"{file} ", hint=EXPORT_HINT):
        text = _read_input(app, file)
        return read_xml(text) if detect_format(text) == "XML" else read_json(text)


def _node_addresses(app: App, cib: Cib, corosync: Path | None, given: tuple[str, ...]) -> dict[str, str]:
    pairs = [_parse_name_and_address(app, "--address", word) for word in given]
    with app.abort_on(ExitCode.USAGE, UnreadableCib, prefix=f"--corosync {corosync} "):
        addresses = parse_corosync_addresses(_read_input(app, corosync), cib) if corosync else {}
    for name, address in pairs:
        node = find_node(name, cib.nodes or addresses)
        if cib.nodes and not node:
            app.abort(ExitCode.USAGE, f"--address {name}={address}: name one of the nodes {', '.join(cib.nodes)}")
        # corosync.conf may have listed this node with its address as its name. Remove that entry, so that the node is
        # not listed twice.
        addresses.pop(address, None)
        addresses[node or name] = address
    return addresses


def _parse_name_and_address(app: App, option: str, word: str) -> tuple[str, str]:
    name, _, address = word.partition("=")
    try:
        return name, str(ipaddress.ip_address(address))
    except ValueError:
        app.abort(ExitCode.USAGE, f"{option} {word}: write NAME=ADDRESS, with a numeric address")


def _draft_problems(draft: ClusterDraft, source: str) -> tuple[str, ...]:
    count = len([group for group in draft.groups if group.enabled])
    if count > GROUPS_MAX:
        return (f"its resources make {count} independent groups, and hamail takes at most {GROUPS_MAX}",)
    try:
        parse_cluster(source, "the result")
    except ConfigError as error:
        return tuple(str(problem) for problem in error.problems)
    return ()


def _print_import_result(app: App, draft: ClusterDraft, source: str, out: Path | None) -> None:
    notes = tuple(ImportNote(kind=note.kind.value, what=note.what, why=note.why) for note in draft.notes)
    if app.json:
        app.print_json(ImportDocument(config=source, notes=notes, file=str(out) if out else None))
        return
    if out is None:
        click.echo(source, nl=False)
    for kind, colour in (("not carried over", "red"), ("to do", "yellow"), ("changed", "bright_black")):
        of_kind = [note for note in draft.notes if note.kind == kind]
        if of_kind:
            click.echo(click.style(f"\n{kind.capitalize()}:", fg=colour, bold=True), err=True)
            click.echo("\n".join(f"  {note}" for note in of_kind), err=True)
    where = f"Written to {out}. " if out else ""
    sizes = [len(group.enabled) for group in draft.groups if group.enabled]
    fences = pluralize(len(draft.devices), "fence device")
    what = f"{pluralize(len(sizes), 'group')}, {pluralize(sum(sizes), 'resource')}, {fences}"
    click.echo(f"\n{where}{what}. Next: hamailctl config check {shell_words(out or 'FILE')}", err=True)
