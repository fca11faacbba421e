"""The question of `backup repair`."""

from unittest.mock import Mock

from hamail.disaster_recovery.backup.repair import BackupRepair
from hamail.disaster_recovery.backup.repositories.damage import Damage
from hamail.disaster_recovery.backup.repositories.repository import Repository
from tests.unit.cli.confirmations.backups import on_a_pair


def damaged_repository(stage):
    on_a_pair(stage).with_backups()
    inventory = Mock(unavailable_packs=set(), damaged_packs=set(), cached_copies_of_lost_packs=list)
    survey = Mock(inventory=inventory, unreadable=[], **{"damage.return_value": Damage(text="an index file")})
    stage.patch.setattr(Repository, "examine", lambda *_: survey)
    stage.ends_at(BackupRepair, "_take_turn")


QUESTIONS = {"backup repair": (damaged_repository, "backup repair", "_take_turn")}
