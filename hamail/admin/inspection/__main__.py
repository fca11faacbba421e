"""Read the configured groups from standard input, and write MachineFacts to standard output, both in msgpack."""

import sys

import msgspec

from hamail.admin.inspection.collect import collect_facts
from hamail.core.model.cluster_spec import GroupSpec

REQUEST_BYTES_MAX = 1 << 20


def main() -> None:
    groups = msgspec.msgpack.decode(sys.stdin.buffer.read(REQUEST_BYTES_MAX), type=tuple[GroupSpec, ...])
    facts = collect_facts(groups)
    sys.stdout.buffer.write(msgspec.msgpack.encode(facts))


if __name__ == "__main__":
    main()
