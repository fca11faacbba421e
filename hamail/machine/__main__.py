"""`python -m hamail.machine`: the configured groups on standard input, MachineFacts on standard output, in msgpack."""

import sys

import msgspec

from hamail.machine.look import look
from hamail.model.bare import bare
from hamail.model.released import without_new_fields
from hamail.model.spec import GroupSpec

QUESTION_BYTES_MAX = 1 << 20


def main() -> None:
    groups = msgspec.msgpack.decode(sys.stdin.buffer.read(QUESTION_BYTES_MAX), type=tuple[GroupSpec, ...])
    facts = look(groups)
    # After an upgrade an executor of 0.1.0 may still run. It calls this module by its name, without the option.
    sys.stdout.buffer.write(msgspec.msgpack.encode(facts if "--all" in sys.argv else bare(without_new_fields(facts))))


if __name__ == "__main__":
    main()
