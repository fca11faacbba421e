"""System users with mail follow the main site to the far server, whose own accounts stay. The real useradd runs."""

import subprocess
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from hamail.admin.twin import accounts, ssh_denial
from hamail.disaster_recovery.far_copy import system_users
from hamail.disaster_recovery.far_copy.protocol import SystemUsers
from hamail.services.base.places import Places
from hamail.services.base.setup_host import Machine
from hamail.services.dovecot.mailboxes.users import User
from tests.unit.disaster_recovery.backup.room import inside
from tests.unit.disaster_recovery.far_copy.sites import write

OLD, NEW, OWN = "$6$old$0123456789abc", "$6$new$0123456789abc", "$6$own$0123456789abc"
UIDS = {"anna": 21001, "bert": 21002, "cleo": 21003, "dirk": 21004, "emil": 21005}


def sent_by_main_site(folder, hashes, served=tuple(UIDS), maximum_age="9"):
    """What a main site with these accounts sends. dirk is an administrator there."""
    tables = {
        "passwd": [f"{name}:x:{UIDS[name]}:{UIDS[name]}::/home/{name}:/bin/sh" for name in hashes],
        "shadow": [f"{name}:{hashed}:1:0:{maximum_age}:7:::" for name, hashed in hashes.items()],
        "group": ["sudo:x:27:dirk", *(f"{name}:x:{UIDS[name]}:" for name in hashes)],
    }
    (folder / "etc").mkdir(parents=True, exist_ok=True)
    for table, lines in tables.items():
        (folder / "etc" / table).write_text("\n".join(lines))
    users = {name: User(uid=UIDS[name], gid=UIDS[name], home="", paths=[], namespaces=[]) for name in served}
    described = system_users.describe(Machine(folder), users, Places())
    return msgspec.json.decode(msgspec.json.encode(described), type=SystemUsers)


def test_only_the_passwords_of_users_with_mail_leave_the_main_site(tmp_path):
    sent = sent_by_main_site(tmp_path, dict.fromkeys(UIDS, OLD), served=("anna", "dirk"))
    assert (list(sent.served), sent.names) == (["anna"], list(UIDS))


def far_state(machine, folder, places):
    plan = SimpleNamespace(links=SimpleNamespace(links={}))
    store = SimpleNamespace(places=Places(places))
    return SimpleNamespace(machine=machine, folder=folder, plan=plan, store=store, locked_as_copy=nullcontext)


def test_the_rules_for_delivery_follow_except_for_an_account_of_the_far_server(tmp_path, monkeypatch):
    main, far = tmp_path / "main", tmp_path / "far"
    names = ("anna", "cleo", "dirk")
    sent_by_main_site(far, dict.fromkeys(names, OWN))
    passwd = far / "etc/passwd"
    passwd.write_text(passwd.read_text().replace(f"cleo:x:{UIDS['cleo']}", "cleo:x:22000"))
    for name in names:
        write(main / f"home/{name}/.forward", "away@example.org\n")
        write(far / f"home/{name}/.procmailrc", "old")
    monkeypatch.setattr(system_users.FarAccounts, "update", lambda *_: None)
    system_users.receive(far_state(Machine(far), far, ()), sent_by_main_site(main, dict.fromkeys(names, OLD)))
    assert {str(file.relative_to(far / "home")): file.read_text() for file in far.glob("home/*/.*")} == {
        "anna/.forward": "away@example.org\n",
        "cleo/.procmailrc": "old",
        "dirk/.forward": "away@example.org\n",
    }


def changes_of_accounts():
    folder = Path("/run/far-state")
    folder.mkdir()
    state = far_state(Machine(), folder, ["/home"])
    subprocess.run(["pwconv"], check=True)  # A room has an /etc of its own, without /etc/shadow.
    for name, hashed in (("bert", OLD), ("cleo", OWN)):
        subprocess.run(["useradd", "-M", "-u", str(UIDS[name]), "-p", hashed, name], check=True)
    subprocess.run(["useradd", "-M", "-u", str(UIDS["emil"]), "stranger"], check=True)

    def after(hashes, **options):
        system_users.receive(state, sent_by_main_site(folder / "main", hashes, **options))
        return {name: hashed for name, hashed in accounts.read_passwords(Path("/")).items() if name in UIDS}

    assert after(dict.fromkeys(UIDS, OLD)) == {"anna": OLD, "bert": OLD, "cleo": OWN}
    assert accounts.read_users(Path("/"))["anna"][:2] == (UIDS["anna"], UIDS["anna"])
    assert "DenyUsers anna" in Path(ssh_denial.DROP_IN).read_text()
    assert accounts.read_ageing(Path("/")) == dict.fromkeys(("anna", "bert"), accounts.Ageing("1", "9", ""))
    after(dict.fromkeys(UIDS, OLD), maximum_age="")
    assert not accounts.read_ageing(Path("/"))
    changed = {"anna": NEW, "bert": f"!{OLD}", "cleo": NEW}
    assert after(changed) == changed | {"cleo": OWN}
    accounts.replace_passwords({"anna": OWN})
    assert after(changed)["anna"] == OWN, "a password that was changed during a takeover stays"
    assert "anna" in after(changed, served=()), "a failed list of Dovecot's users removes nobody"
    assert after({}) == {"bert": "!", "cleo": OWN}


@pytest.mark.slow
def test_accounts_are_created_changed_and_removed_and_those_of_the_far_server_stay():
    inside(changes_of_accounts)
