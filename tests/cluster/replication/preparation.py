"""Shell commands that prepare one node's database, or undo that, without asking the cluster."""

import shlex
from collections.abc import Mapping

IMPORTS = """from hamail.admin.certificate_renewal import provide_database_key
from hamail.admin.local_databases import preparation_for
"""


def _python(script: str) -> str:
    return shlex.join(["/usr/lib/hamail/bin/python", "-c", IMPORTS + script])


def prepare(kind: str, node: str, addresses: Mapping[str, str], *, first: bool) -> str:
    call = f"prepare({{}}, {node!r}, {dict(addresses)!r}, first={first})"
    return _python(f"provide_database_key()\npreparation_for({kind!r}).{call}")


def undo(kind: str) -> str:
    return _python(f"preparation_for({kind!r}).undo({{}})")
