"""`hamailctl backup done` ends with 0 on every node, and warns on one without the mail."""

import json

import pytest
from msgspec.structs import replace

from hamail.core.model import backup_reports
from hamail.core.model.cluster_spec import ResourceSpec

STORAGE = ResourceSpec(name="storage", agent="heartbeat:Filesystem", parameters={"directory": "/srv/mail"})


def set_owners(backend, **owners):
    """The group `mail` has a file system, and any other group has none. The command runs on n1."""
    state = backend.st
    mail = replace(state.spec.groups["mail"], resources=(STORAGE,))
    specs = {name: mail if name == "mail" else replace(mail, name=name, resources=()) for name in owners}
    groups = {name: replace(state.group("mail"), owner=owner) for name, owner in owners.items()}
    backend.st = replace(state, spec=replace(state.spec, groups=specs), groups=groups)


@pytest.mark.parametrize(
    ("owners", "options", "doubtful"),
    [
        ({"mail": "n1"}, (), False),
        ({"mail": "n2"}, (), True),
        ({"mail": None}, (), True),
        ({"mail": "n2", "lists": "n1"}, (), True),
        ({"mail": "n2"}, ("--from-spare",), False),
    ],
)
def test_every_report_is_recorded_and_ends_with_0(run, backend, owners, options, doubtful):
    set_owners(backend, **owners)
    code, _, err = run("backup", "done", *options)
    assert (code, bool(err)) == (0, doubtful)
    code, out, err = run("backup", "done", "--json", *options)
    assert bool(err) is doubtful
    assert (code, json.loads(out)["schema"]) == (0, "hamail/backup-done/1")
    assert [backup_reports.is_doubtful(report.at_ms) for report in backend.submitted] == [doubtful, doubtful]
