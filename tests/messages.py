"""The `expect_message` fixture checks a message that has no code, without quoting its wording.

    with pytest.raises(SetupError) as raised:
        format_disk("/dev/sdb")
    expect_message(raised.value, "/dev/sdb", "ext4")

The data (names, paths, numbers, commands) is asserted. The whole text tells this message from others. It is
compared with a file by the fixture in tests/screens.py, and `make screens` regenerates that file.
"""

import zlib

import pytest

from tests.screens import mentions

# These differ from run to run. Tests of the executor and the agents make their own folders, outside of tmp_path.
VARYING = {
    r"/(run|tmp)/hamail-[a-z]+-\w{8}": "TMP",
    r"/dev/loop\d+": "/dev/loopN",
    r"\d+ \((/usr)?/bin/(sleep|sh|dash)\)": "PID (PROGRAM)",
    r"\b[0-9a-f]{22,24}\b": "SERIAL",
}
# These messages come from Python and its libraries, and differ between their versions.
FOREIGN = dict.fromkeys(
    (
        r"error parsing asn1 value: ParseError \{.*\}",
        r"Expecting [^:]+: line \d+ column \d+ \(char \d+\)",
        r"Exceeds the limit \(\d+ digits\).*",
        r"day is out of range for month|(day \d+|hour) must be in [^;]*",
    ),
    "LIBRARY ERROR",
)


@pytest.fixture
def expect_message(screen):
    """expect_message(message, *data) takes a text, an exception or a list of them. `replace` is passed to `screen`."""

    def expect(message, *data, replace=None):
        __tracebackhide__ = True
        text = "\n".join(map(str, message)) if isinstance(message, list | tuple) else str(message)
        missing = [datum for datum in data if not mentions(text, datum)]
        assert not missing, f"{missing} is missing from: {text}"
        screen(text, replace={**VARYING, **FOREIGN, **(replace or {})})

    return expect


def short_id(value):
    """For `ids=` of parametrize. The id names a section of the file, so a long text is replaced by its checksum."""
    if isinstance(value, str | bytes) and len(value) > 60:
        return f"{zlib.crc32(ascii(value).encode()):08x}"
    return None


def logged(caplog, level):
    """The messages of one level, without the place in the source and the traceback, which change with the code."""
    return [record.getMessage() for record in caplog.records if record.levelname == level]
