"""hamail reads and writes its JSON files only through `hamail.system.stored_records`."""

import ast
import importlib
import re

import msgspec
import pytest

from hamail.ocf.notes import Note
from hamail.system.stored_records import EssentialRecord, RebuildableRecord
from tests import ROOT

DECLARATION = re.compile(r" = (\w+Record|Note)\(")
DECODES = re.compile(r"json\.(loads?|decode)$")
ENCODES = re.compile(r"json\.(dumps?|encode)$")
READS = re.compile(r"(^|\.)(read_(bytes|text|own_file|head|note)|open|service_files\.read|_disk\.read)$")
WRITES = re.compile(r"(^|[._])(write_(bytes|text|atomically|file|config|note)|published|open|fdopen|NewFile)$")

A_MESSAGE = "The JSON passes between two processes, and is not kept."
A_LOG = "It is a log, to which lines are appended."
OF_DOCKER = "The file is Docker's."
FOR_PEOPLE = "The administrator has asked for this file."
WITHOUT_MSGSPEC = "Programs that do not load msgspec use this, and importing it would slow each of their starts."
EXCEPTIONS = {
    "admin/drills/session.py": FOR_PEOPLE,
    "admin/installation/environment.py": "The file is pip's.",
    "admin/rehearsal/second_docker.py": OF_DOCKER,
    "admin/sync/trial.py": A_MESSAGE,
    "cli/commands/incident.py": FOR_PEOPLE,
    "cli/commands/plan.py": FOR_PEOPLE,
    "disaster_recovery/far_copy/containers/services.py": OF_DOCKER,
    "disaster_recovery/restore/all_mail/carry_over.py": A_LOG,
    "monitoring/notify/send.py": A_MESSAGE,
    "ocf/measurements.py": WITHOUT_MSGSPEC,
    "ocf/saved_state.py": WITHOUT_MSGSPEC,
    "pki/enrolment/issuer.py": A_LOG,
    "services/docker/engine.py": OF_DOCKER,
    "services/docker/launcher.py": OF_DOCKER,
    "services/filesystem/unmount.py": A_MESSAGE,
    "services/job/scheduler.py": A_MESSAGE,
    "system/real_paths.py": WITHOUT_MSGSPEC,
}


def handles_json_file(scope):
    """True if this code decodes JSON and reads a file, or encodes JSON and writes a file."""
    names = [ast.unparse(node) for node in ast.walk(scope) if isinstance(node, ast.Attribute | ast.Name)]

    def uses(pattern):
        return any(map(pattern.search, names))

    return (uses(DECODES) and uses(READS)) or (uses(ENCODES) and uses(WRITES))


def has_own_json_files(source):
    if "json." not in source:
        return False
    scopes = (ast.FunctionDef, ast.AsyncFunctionDef, ast.If)
    return any(handles_json_file(node) for node in ast.walk(ast.parse(source)) if isinstance(node, scopes))


def test_only_the_listed_modules_have_json_files_of_their_own():
    package = ROOT / "hamail"
    found = {str(file.relative_to(package)) for file in package.rglob("*.py") if has_own_json_files(file.read_text())}
    assert found == set(EXCEPTIONS)


@pytest.mark.parametrize(
    ("line", "is_found"),
    [
        ("return msgspec.json.decode(file.read_bytes())", True),
        ("return json.loads(read_note(name))", True),
        ("return json.load(open(name))", True),
        ("write_atomically(RealDisk(), file, msgspec.json.encode(value))", True),
        ("await asyncio.to_thread(file.write_text, json.dumps(value))", True),
        ("return json.loads(run(command).stdout)", False),
        ("writer.write(msgspec.json.encode(message))", False),
    ],
)
def test_files_are_told_from_messages(line, is_found):
    assert has_own_json_files(f"async def work():\n    {line}") == is_found


def declared_types():
    for file in sorted((ROOT / "hamail").rglob("*.py")):
        if DECLARATION.search(file.read_text()):
            module = importlib.import_module(".".join(file.relative_to(ROOT).with_suffix("").parts))
            for value in vars(module).values():
                record = value._record if isinstance(value, Note) else value
                if isinstance(record, EssentialRecord | RebuildableRecord):
                    yield record._kind


def test_the_type_of_each_declared_record_can_be_read():
    """msgspec looks at a type only when it first reads a file, which may be long after a test has written one."""
    kinds = list(declared_types())
    assert len(kinds) > 100
    for kind in kinds:
        msgspec.json.Decoder(kind)
