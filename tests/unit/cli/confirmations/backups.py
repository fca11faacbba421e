"""The questions of backups and restores."""

from contextlib import nullcontext
from unittest.mock import Mock

from hamail.admin import local_node
from hamail.admin.backup.repository import Backup
from hamail.admin.backup.restore_user import FolderPlan
from hamail.cli.commands import backup_setup, restore
from hamail.core.model.cluster_spec import ResourceSpec
from tests.unit.cli.confirmation_scenes import bare_machine


def without_backups(stage):
    bare_machine(stage)
    stage.change_resources(ResourceSpec(name="disk", agent="hamail:filesystem", parameters={"directory": "/srv/mail"}))
    stage.patch.setattr(local_node, "own_name", lambda: "n1")
    stage.patch.setattr("hamail.services.backup.settings.SECRETS", stage.folder)
    stage.patch.setattr(backup_setup.BackupSetup, "_facts_of_others", lambda _: {})
    stage.patch.setattr(backup_setup.servers, "send", lambda *_: "")
    stage.ends_at(backup_setup.servers, "install_programs")


def missing_mail(stage):
    work = Mock(damage="", plan=lambda: [FolderPlan(folder="INBOX", mails=1, missing=1)])
    store = Mock(locked=lambda _: nullcontext())
    backup = Backup(id="0" * 64, at_ms=0, cluster="mail", group="mail", good=True, paths=[])
    work.old.name = work.live.name = "ann"
    work.parent = "Restored"
    stage.patch.setattr(restore, "working_on_store", lambda *_: nullcontext((store, Mock())))
    stage.patch.setattr(restore, "open_repository", lambda *_: Mock(choose=lambda *_: backup))
    stage.patch.setattr(restore, "audited", lambda *_, **__: nullcontext())
    stage.patch.setattr(restore.restore_user, "prepare", lambda *_: nullcontext(work))
    stage.ends_at(work, "add_missing")


QUESTIONS = {
    "backup setup": (without_backups, "backup setup rest:https://vault.example.org/", "install_programs"),
    "restore": (missing_mail, "restore ann", "add_missing"),
}
