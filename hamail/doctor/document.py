# ruff: noqa: E501 - lines of Markdown
"""docs/reference/doctor.md, from the checks themselves: `python -m hamail.doctor.document >docs/reference/doctor.md`."""

import sys

from hamail.doctor.areas import TITLES
from hamail.doctor.checks import CHECKS

HEAD = """\
# Doctor

`hamailctl doctor` finds what would go wrong later: on every node, in the configuration, and in DNS. Each line has a verdict, a
reason, and what to do. Run it after the installation, before a planned move, and from a timer:

```
hamailctl doctor                                  # the running cluster, seen from this node
hamailctl doctor --before-start                   # this machine and cluster.toml, without hamaild
hamailctl doctor --only fence --only storage      # some areas
hamailctl doctor --only dns --domain example.org --nameserver 192.0.2.53
hamailctl doctor --quiet --json                   # for programs: what is not ok
```

| verdict | means |
|---|---|
| ok | checked, and right |
| warn | works, but with less to fall back on |
| fail | a failover, or the protection against two active nodes, will not work. Exit code 1 |
| unknown | could not be checked, because a node or a name server does not answer, or will be checked later. Not a failure |

## Where the facts come from

hamailctl asks the hamaild of this machine, which asks the other nodes over their usual connections (mutual TLS). Each node
measures its links (round trip, clocks), and its executor examines the machine: always the same facts, in a child process with a time limit. No fact is
older than a few seconds. A node that does not answer, or runs another version of hamail, is unknown.

No secrets are sent. For files that are not world-readable a node only sends two bytes of their hash, which is enough to see that two nodes differ. Of DKIM keys only
the public key is sent. See [security.md](security.md).

hamailctl itself queries the name servers and connects to the floating addresses to see their certificates. If it cannot find out `nameserver`, `hostname`, `domains` or `selectors`, set
them in `[doctor]` of `/etc/hamail/node.toml`, or give them as options.

## All checks
"""
TAIL = """
A domain without MX passes if its own address is a floating one. TLSA and TTL are not checked for an MX on other machines, such as a backup MX.
The verdict is "unknown" where it depends on something that doctor cannot see: a router's NAT, the sender of a mail in an SPF macro, or the authority in a TLSA record.
"""


def cell(text: str) -> str:
    return text.replace("|", "\\|")


def document() -> str:
    parts = [HEAD]
    for area, title in TITLES.items():
        parts.append(f"\n### {title} (`--only {area}`)\n\n| check | looks at | if it is wrong |\n|---|---|---|")
        parts += [
            f"| `{check.name}` | {cell(check.looks_at)} | {cell(check.impact)} |"
            for check in CHECKS
            if check.area == area
        ]
    return "\n".join(parts) + "\n" + TAIL


if __name__ == "__main__":
    sys.stdout.write(document())
