"""What the copier sends to a far server besides the mail, and what it reports about system users."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hamail.admin.ssh import single
from hamail.admin.sync.messages import SYNC, Account, Answer
from hamail.admin.sync.transfer import Transfer
from hamail.disaster_recovery.far_copy import accounts
from hamail.disaster_recovery.far_copy.accounts import SessionPair
from hamail.services.dovecot.mailboxes.users import User


def test_not_even_the_set_up_forces_its_files_on_a_former_far_server(monkeypatch):
    pair = Mock(transfer=Transfer(source="n1", target="oslo", groups=["mail"], changes=["a file"]))
    monkeypatch.setattr(accounts, "far_pair", lambda *_: nullcontext(pair))
    for name in ("Server", "local_node", "_send_databases", "_send_system_users"):
        monkeypatch.setattr(accounts, name, Mock())
    accounts.first_refresh(Mock(), Mock(is_stack=False), Mock())
    assert not pair.copy.call_args.kwargs.get("force")
    assert pair.require_all_compared.called


@pytest.mark.parametrize(("changed", "is_reported"), [("anna", True), ("admin", False), ("virtual", False)])
def test_a_changed_password_is_reported_only_for_a_system_user_with_mail(tmp_path, monkeypatch, changed, is_reported):
    def user(uid, name):
        return User(uid=uid, gid=uid, home="", paths=[], namespaces=[{"mail_path": str(tmp_path / name)}])

    (tmp_path / "anna").mkdir()
    (tmp_path / "virtual").mkdir()
    users = {"anna": user(1000, "anna"), "admin": user(1001, "admin"), "virtual": user(5000, "virtual")}
    theirs = {name: Account(1000 + number, 100, "old") for number, name in enumerate(users)}
    ours = theirs | {changed: theirs[changed]._replace(password_digest="new")}
    here = Mock(state=SimpleNamespace(spec=SimpleNamespace(nodes={"n1": None})), files_it_has_had=set)
    here.name = "n1"
    here.for_far_server = lambda: here
    here.answer = lambda _: Answer(accounts=ours)
    far = SYNC.answered_by(lambda _: Answer(accounts=theirs))
    session = SimpleNamespace(server="oslo", ask=lambda _, request: single.answer_once([far], request))
    pair = SessionPair(here, "mail", session)
    monkeypatch.setattr(accounts.changes, "list_users", lambda _: users)
    pair.compare([], trust_times=False)
    assert (changed in accounts._outdated_system_users(Mock(), pair)) == is_reported
