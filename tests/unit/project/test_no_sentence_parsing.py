"""No code takes one of hamail's own sentences apart. Decide by `Reason.code`, a flag or an exception type."""

import ast
import re
from pathlib import Path

import pytest

import hamail

DECIDING = ("core/", "monitoring/", "api/", "daemon/", "admin/drills/", "cli/", "admin/doctor/")
PARSING = re.compile(r"(starts|ends)with|r?(partition|split|find)|remove(prefix|suffix)")
MATCHING = re.compile(r"search|(full)?match|findall|finditer|split")
SENTENCE = re.compile(
    r"(.*\.)?(sentence|reason|why|why_not|detail|next_step|refusal|stays|doubt|note)|.*\.(text|rule|error)"
    r"|(.*\.)?(say|statement|remedy)\(.*\)|str\(error\)"
)
PROSE = re.compile(r"[a-z] [a-z]|[;:.] | \(|^;$")
ALLOWED = {
    # These only avoid printing the same words twice.
    "group.reason not in group.sentence",
    "f'{event.actor} ' in sentence",
    "text.removeprefix(f'{name}: ')",
    "outage.hint.split('; ')",
    "part.rpartition(': ')",
    # These only find the commands in a sentence, to mark them on the page or to say on which node they are run.
    "COMMAND.split(sentence)",
    "NOT_ON_A_WITNESS.search(alert.next_step)",
    # This only chooses the words of a subject line.
    "text[:end.start()].rpartition(': ')",
    # An agent lists its findings in one line, with semicolons between them. They are only compared with each other.
    "reason.split('; ')",
    # These are Postfix's words.
    "'too many' in line.lower()",
    "trials.SYSTEM_ERROR.match(failure.error)",
    "_REPLY_CODE.findall(failure.error)",
    "_TEMPORARY.match(failure.error)",
    # These are lines of the mail log.
    "_FILE_LINE.match(line.text)",
    "_TIMESTAMP.match(line.text)",
    "_VARIABLE.sub('', self.text)",
    # A fixed marker that other versions of hamail write and read. It must never be reworded.
    "node.maintenance.reason == dissolve_command(node.name)",
    # These are Postfix's reply code, and a marker that is written with the same constant.
    "re.match('4\\\\d\\\\d ', reason)",
    "reason.startswith(LOOKUP_FAILS)",
    # These are the words of an S3 server.
    "re.search('<Region>([\\\\w-]+)<|<Endpoint>[^<]*s3[.-]([a-z]+-[\\\\w-]+)\\\\.amazonaws', refusal)",
    # This only puts the typed text and other examples into an error.
    "re.sub('^([\\'\\\\\"]).*?\\\\1 |; write it as .*', '', str(error))",
    # These are Docker's words.
    "'executable file not found' not in str(error)",  # not wording: runc prints this
    # These are restic's words.
    "'not found in snapshot' in error.reason",  # not wording: restic prints this
    # This is a DNS record, and not one of hamail's sentences.
    "record.split(';')",
    # These are the words of the TOML parser and of a chat service.
    "'Unescaped' in detail",
    "'Invalid hex value' in detail",
    "re.fullmatch('[a-z_]{1,60}', detail)",
    # These are the operating system's words on both sides.
    "why == os.strerror(errno.ECONNRESET)",
}


def is_prose(node):
    parts = node.values if isinstance(node, ast.JoinedStr) else [node]
    return any(isinstance(p, ast.Constant) and isinstance(p.value, str) and PROSE.search(p.value) for p in parts)


def is_sentence(node):
    return SENTENCE.fullmatch(ast.unparse(node))


def parses(node, deciding):
    match node:
        case ast.Call(func=ast.Attribute(value=ast.Name(id="re")), args=[_, text]):
            return is_sentence(text)
        case ast.Call(func=ast.Attribute(value=ast.Name(id="re"), attr="sub" | "subn"), args=[_, _, text, *_]):
            return is_sentence(text)
        case ast.Call(func=ast.Attribute(attr="sub" | "subn"), args=[_, text]):
            return is_sentence(text)
        case ast.Call(func=ast.Attribute(attr=method), args=[text]) if MATCHING.fullmatch(method) and is_sentence(text):
            return True
        case ast.Call(func=ast.Attribute(value=text, attr=method), args=[part, *_]) if PARSING.fullmatch(method):
            return is_sentence(text) or (deciding and is_prose(part))
        case ast.Compare(left=part, ops=[ast.In() | ast.NotIn()], comparators=[text]):
            return is_sentence(text) or (deciding and is_prose(part))
        case ast.Compare(left=text, ops=[ast.Eq() | ast.NotEq()], comparators=[other]):
            return (is_prose(other) or isinstance(other, ast.Call)) and is_sentence(text)
    return False


def findings(source, deciding=True):
    return [ast.unparse(node) for node in ast.walk(ast.parse(source)) if parses(node, deciding)]


@pytest.mark.slow
def test_nothing_parses_a_sentence():
    root = Path(hamail.__file__).parent
    found = [
        f"{path}: {code}"
        for path in root.rglob("*.py")
        if path.name != "edition_0.py"  # edition 0 of the log holds sentences (ADR 30)
        for code in findings(path.read_text(), str(path.relative_to(root)).startswith(DECIDING))
        if code not in ALLOWED
    ]
    assert not found, "\n".join(found)


@pytest.mark.slow
def test_the_core_has_no_pattern_for_words():
    """A pattern with a space between two words can only be meant for a sentence, whatever its variable is called."""
    found = []
    for path in Path(hamail.__file__).parent.glob("core/**/*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Call(func=ast.Attribute(value=ast.Name(id="re")), args=[pattern, *_]) if is_prose(pattern):
                    found.append(f"{path}:{node.lineno}")
    assert not found


@pytest.mark.parametrize(
    "code",
    [
        "event.decision.rule.startswith(FENCE)",
        "words.partition('; ')",
        "stays.startswith(group)",
        "'standby' in say(cause)",
        "' is running' in rival",
        "link.why == revocation_of(peer)",
        "re.search(pattern, move.detail)",
        "re.sub(pattern, '', trouble.text)",
        "_PREAMBLE.sub('', trouble.text)",
        "_PREAMBLE.match(trouble.text)",
        "flaw.text.split('; ')",
    ],
)
def test_the_search_finds(code):
    assert findings(code) == [code]
