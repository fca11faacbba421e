"""`hamailctl claim-name` takes only what the group does not hold, and a far copy's name only with --force."""

import pytest

from tests.unit.cli.confirmation_scenes import Stage
from tests.unit.cli.confirmations.names import name_held_by_another


@pytest.mark.parametrize(("options", "code", "effects"), [((), 3, []), (("--force",), 0, ["claim"])])
def test_a_far_copy_keeps_its_name_without_force(run, backend, tmp_path, monkeypatch, options, code, effects):
    name_held_by_another(stage := Stage(backend, tmp_path, monkeypatch), "cluster=mail group=mail far=oslo")
    assert (run("claim-name", "mail", "--yes", *options)[0], stage.effects()) == (code, effects)


def test_a_group_without_a_name_is_wrong_usage(run):
    assert run("claim-name", "mail", "--yes")[0] == 2
