"""What `init` takes over from a single server, and what it refuses or warns of."""

import pytest

from hamail.admin.setup.single.growth import Growth
from hamail.services.base import places
from hamail.system.errors import SetupError
from tests.unit.admin.setup.migration_kit import write
from tests.unit.procedures.kit import Console
from tests.unit.procedures.single_scenes import ADDED, SINGLE, SingleServerGrows


@pytest.fixture
def scene(tmp_path, monkeypatch):
    return SingleServerGrows(tmp_path.resolve(), monkeypatch)


def test_the_plan_names_protected_mail_that_will_not_move(scene):
    write(scene.root / "home/gone/Maildir/cur/1", "old")
    (scene.root / ".hamail-jobs").chmod(0o700)
    places.record(scene.root, [scene.root / "home/gone/Maildir", scene.root / "home/anna/Maildir"])
    console = Console()
    scene.make(scene.context(console)).check()
    assert any("/home/gone/Maildir" in warning for warning in console.warnings)
    assert not any("/home/anna/Maildir" in warning for warning in console.warnings)


def test_the_cluster_keeps_its_name(scene):
    growth = Growth(scene.machine, scene.layout, SINGLE + ADDED)
    assert growth.with_known_answers({"cluster": ""})["cluster"] == "mail"
    with pytest.raises(SetupError):
        growth.with_known_answers({"cluster": "other"})
