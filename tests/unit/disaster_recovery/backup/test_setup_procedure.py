"""The guards of `backup setup` and of the server that receives the secret, with a fake restic."""

import json
import re
from types import SimpleNamespace

import pytest

from hamail.admin.ssh import keys, peers
from hamail.core.model.group_parts import GroupParts
from hamail.disaster_recovery.backup.setting_up import access, handover
from hamail.disaster_recovery.backup.setting_up import secret as secret_files
from hamail.disaster_recovery.backup.setting_up.handover import HANDOVER, Handover
from hamail.disaster_recovery.backup.setting_up.secret_choice import SetupOptions
from hamail.disaster_recovery.backup.setting_up.setup import BackupSetup
from hamail.system.errors import SetupError
from hamail.system.packages import apt
from tests.unit.disaster_recovery.backup import fake_restic
from tests.unit.disaster_recovery.backup.fake_restic import Vault
from tests.unit.disaster_recovery.backup.pair import (
    ADDRESS,
    DONE,
    FAILED,
    NOT_DONE,
    REFUSED,
    SECRET,
    exit_code,
    failure_of,
)
from tests.unit.procedures.kit import files_in

OTHER = "rest:https://other.example.org/mail"
SFTP = "sftp:vault@vault.example.org:/mail"


def set_up(pair, repository=ADDRESS, *, typed="", yes=True, is_interactive=False, **options):
    def make(context):
        given = SetupOptions(repository=repository, **options)
        return BackupSetup(context, given, lambda *_: typed, is_interactive=is_interactive)

    return pair.run(make, yes=yes)


def everything(pair):
    return (
        files_in(pair.folder, ignoring=["backup.draft", "backup-b.draft"]),
        set(pair.restic.vaults),
        pair.cluster.source,
    )


def assert_refused(pair, *words, **options):
    before = everything(pair)
    assert exit_code(lambda: set_up(pair, *words, **options)) == REFUSED
    assert everything(pair) == before


def secret_on(pair, node, name="backup"):
    return secret_files.load(pair.secrets[node] / name)


def backups_of(pair, group="mail"):
    return GroupParts(pair.cluster.state().spec.groups[group]).backups


def mounted(pair, point="/mnt/share", fstype="nfs4"):
    mount = SimpleNamespace(point=point, fstype=fstype, device=point)
    pair.patch.setattr(handover.mounts, "mount_of", lambda _: mount)


def test_both_servers_get_the_same_private_secret_and_a_repetition_changes_nothing(new_pair):
    assert set_up(new_pair, every="2h", append_only=True).created
    assert secret_on(new_pair, "n1") == secret_on(new_pair, "n2")
    assert {(folder / "backup").stat().st_mode & 0o777 for folder in new_pair.secrets.values()} == {0o600}
    password = secret_on(new_pair, "n1")["RESTIC_PASSWORD"]
    assert len(password) > 40 and password not in "".join([*new_pair.console.lines, new_pair.cluster.source])
    (resource,) = backups_of(new_pair)
    assert (resource.after, resource.critical) == (("storage",), False)
    assert resource.parameters == {"every": "2h", "expire": "false"}
    before = everything(new_pair)
    assert not set_up(new_pair).created and not set_up(new_pair, "").created
    assert everything(new_pair) == before


def add_second_group(pair):
    source = pair.bare_source
    second = source[source.index("[groups.mail]") : source.index("[groups.mail.resources.dovecot]")]
    pair.cluster.configure(source + re.sub(r"([./])mail\b", r"\1lists", second))


def test_one_group_does_not_change_the_repository_of_another(new_pair):
    add_second_group(new_pair)
    set_up(new_pair, group="mail")
    assert_refused(new_pair, OTHER, group="lists", replace=True)
    assert set_up(new_pair, OTHER, group="lists", name="b").created
    assert secret_on(new_pair, "n1")["RESTIC_REPOSITORY"] == ADDRESS


def test_a_group_that_was_left_out_stays_out_without_an_address(new_pair):
    add_second_group(new_pair)
    assert set_up(new_pair, group="lists").groups == ["lists"]
    assert set_up(new_pair, "").groups == ["lists"] and not backups_of(new_pair)
    assert sorted(set_up(new_pair).groups) == ["lists", "mail"]


@pytest.mark.parametrize(("name", "value"), [("silent", True), ("is_peer_old", True), ("refusals", ("not now",))])
def test_nothing_begins_unless_the_cluster_is_ready(new_pair, name, value):
    setattr(new_pair.cluster, name, value)
    assert_refused(new_pair)


@pytest.mark.parametrize("options", [{"name": "dovecot"}, {"group": "other"}, {"repository": ""}], ids=str)
def test_a_wrong_name_is_refused(new_pair, options):
    assert_refused(new_pair, **options)


def test_a_password_in_the_address_is_refused_and_not_repeated(new_pair):
    error = failure_of(lambda: set_up(new_pair, "rest:https://ann:hush@vault.example.org/"))
    assert "hush" not in error.reason + error.hint and not new_pair.restic.calls


def test_the_login_of_a_rest_server_is_kept_only_in_the_secret(new_pair):
    result = set_up(new_pair, "rest:https://ann@vault.example.org/mail", typed="hush/")
    assert secret_on(new_pair, "n2")["RESTIC_REPOSITORY"] == "rest:https://ann:hush%2F@vault.example.org/mail"
    assert result.repository == ADDRESS and "hush" not in "".join(new_pair.console.lines)


def test_a_folder_must_be_shared_and_not_on_the_mail_disk(new_pair):
    share = str(new_pair.folder / "share")
    mounted(new_pair)
    (new_pair.folder / "link").symlink_to(new_pair.mount)
    assert_refused(new_pair, f"{new_pair.folder}/link/backups")
    mounted(new_pair, "/", "ext4")
    assert_refused(new_pair, share)
    mounted(new_pair, fstype="ext4")
    new_pair.has_ssh = False
    assert_refused(new_pair, share)
    new_pair.has_ssh = True
    sent = []
    real_receive = handover.receive
    new_pair.patch.setattr(handover, "receive", lambda *given: sent.append(given[2]) or real_receive(*given))
    assert set_up(new_pair, share).created
    assert sent[-1].marker and not files_in(new_pair.folder / "share")


def test_another_secret_is_given_up_only_on_request_and_is_kept(pair):
    assert_refused(pair, OTHER)
    (pair.folder / "copy").write_text(f"RESTIC_REPOSITORY={ADDRESS}\nRESTIC_PASSWORD=other\n")
    pair.vault.password = "other"
    assert_refused(pair, "", secret=pair.folder / "copy")
    set_up(pair, OTHER, replace=True)
    for folder in pair.secrets.values():
        (kept,) = folder.glob("backup.until-*")
        assert (secret_files.load(kept), kept.stat().st_mode & 0o777) == (SECRET, 0o600)


def test_a_repository_that_has_vanished_is_not_silently_replaced(pair):
    pair.restic.vaults.clear()
    assert_refused(pair)
    assert set_up(pair, replace=True).created


def test_an_unreachable_repository_is_not_created(new_pair):
    new_pair.restic.errors["cat"] = [fake_restic.UNREACHABLE]
    assert_refused(new_pair)


@pytest.mark.parametrize("has_draft", [False, True])
def test_no_second_secret_is_made_up_while_the_other_server_has_one(pair, has_draft):
    (pair.secrets["n1"] / "backup").unlink()
    if has_draft:
        secret_files.write(pair.secrets["n1"] / "backup.draft", SECRET | {"RESTIC_REPOSITORY": OTHER})
    assert_refused(pair, OTHER)
    assert_refused(pair, typed=SECRET["RESTIC_PASSWORD"])


def test_the_backups_of_a_cluster_with_the_same_name_are_adopted_only_on_purpose(new_pair):
    new_pair.restic.vaults[ADDRESS] = Vault("old")
    new_pair.vault.plant(1)
    assert_refused(new_pair, typed="wrong", adopt=True)
    assert_refused(new_pair, typed="old", is_interactive=True)
    assert_refused(new_pair, typed="old", yes=False)
    assert not set_up(new_pair, typed="old", yes=False, is_interactive=True).created
    for folder in new_pair.secrets.values():
        (folder / "backup").unlink()
    assert not set_up(new_pair, typed="old", adopt=True).created


def test_two_resources_never_share_a_repository_or_a_file(pair):
    pair.restic.vaults[OTHER] = pair.vault
    for address in (ADDRESS, OTHER):
        assert_refused(pair, address, name="b", typed=pair.vault.password, adopt=True)
    set_up(pair, f"{OTHER}2", name="b")
    assert_refused(pair, f"{OTHER}3", name="backup-b", replace=True)


def test_nothing_is_scheduled_while_the_other_server_has_another_secret(pair):
    pair.cluster.configure(pair.bare_source)
    other = SECRET | {"RESTIC_PASSWORD": "other"}
    secret_files.write(pair.secrets["n2"] / "backup", other)
    assert exit_code(lambda: set_up(pair)) == FAILED
    assert secret_on(pair, "n2") == other and not backups_of(pair)


def test_without_ssh_nothing_is_scheduled_until_the_secret_was_copied(new_pair):
    new_pair.has_ssh = False
    assert exit_code(lambda: set_up(new_pair)) == FAILED
    secret_files.write(new_pair.secrets["n2"] / "backup", SECRET)
    assert exit_code(lambda: set_up(new_pair)) == FAILED
    secret_files.write(new_pair.secrets["n2"] / "backup", secret_on(new_pair, "n1"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("hamail.services.backup.checks.is_installed", lambda _: False)
        assert exit_code(lambda: set_up(new_pair)) == FAILED
    assert not backups_of(new_pair)
    assert exit_code(lambda: set_up(new_pair)) == DONE and backups_of(new_pair)


def test_an_error_after_restic_was_installed_is_no_refusal(new_pair):
    new_pair.installed.clear()
    installed = []
    new_pair.patch.setattr(apt, "install_packages", installed.extend)
    new_pair.restic.errors["cat"] = [fake_restic.UNREACHABLE]
    assert (exit_code(lambda: set_up(new_pair)), installed) == (FAILED, ["restic"])


def test_a_new_host_key_needs_a_yes_and_the_ssh_key_stays_for_the_next_attempt(new_pair):
    new_pair.patch.setattr(access, "host_keys", lambda _: access.HostKeys("host key\n", "fingerprint"))
    answers = iter([True, False])
    new_pair.console.confirm = lambda _: next(answers)
    assert exit_code(lambda: set_up(new_pair, SFTP, yes=False)) == NOT_DONE and not new_pair.restic.calls
    new_pair.restic.errors["cat"] = [fake_restic.DENIED]
    error = failure_of(lambda: set_up(new_pair, SFTP))
    new_pair.patch.setattr(access, "host_keys", lambda _: access.HostKeys("an impostor\n", "fingerprint"))
    set_up(new_pair, SFTP)
    secret = secret_on(new_pair, "n2")
    line = f'restrict,command="internal-sftp" {keys.public_key_of(secret["HAMAIL_SSH_KEY"])} hamail-backup'
    assert (error.code, error.reasons, secret["HAMAIL_SSH_HOSTS"]) == (REFUSED, (line,), "host key\n")


@pytest.mark.parametrize(("rejections", "expected"), [(1, 0), (2, REFUSED)])
def test_at_a_terminal_the_key_is_added_on_the_server_once(new_pair, rejections, expected):
    added = []
    new_pair.patch.setattr(access, "host_keys", lambda _: access.HostKeys("host key\n", ""))
    new_pair.patch.setattr(access, "authorize_key", added.append)
    new_pair.restic.errors["cat"] = [fake_restic.DENIED] * rejections
    assert exit_code(lambda: set_up(new_pair, SFTP, yes=False, is_interactive=True)) == expected
    assert len(added) == 1


def test_an_unusable_ssh_key_is_refused(new_pair):
    (new_pair.folder / "key").write_text("no key")
    assert_refused(new_pair, SFTP, ssh_key=new_pair.folder / "key")


WRONG_HANDOVERS = {
    "for another node": {"node": "n1"},
    "a path as the name": {"name": "backup/../../x"},
    "no password": {"secret": {"RESTIC_REPOSITORY": ADDRESS}},
    "another repository": {"repository_id": "other"},
    "a marker that is not there": {"marker": ".hamail-1"},
}


@pytest.mark.parametrize("wrong", WRONG_HANDOVERS)
def test_the_other_server_keeps_only_a_secret_that_it_has_verified(new_pair, wrong):
    new_pair.restic.vaults[ADDRESS] = Vault(SECRET["RESTIC_PASSWORD"])
    spec = new_pair.cluster.state().spec
    fields = {"node": "n2", "name": "backup", "secret": SECRET, "repository_id": new_pair.vault.id}
    with new_pair.on_n2():
        with pytest.raises(SetupError):
            handover.receive(spec, "n2", Handover(**fields | WRONG_HANDOVERS[wrong]))
        with pytest.raises(SetupError):
            handover.receive(spec, "witness", Handover(**fields | {"node": "witness"}))
        assert not files_in(new_pair.folder / "n2")
        handover.receive(spec, "n2", Handover(**fields))
    assert secret_on(new_pair, "n2") == SECRET


def test_the_bytes_on_the_wire_are_those_of_older_releases(new_pair):
    released = b'backup {"node":"n2","name":"","secret":{},"repository_id":"","marker":"","replace":false}'
    assert HANDOVER.encode(Handover(node="n2")) == released
    assert json.loads(peers.send("n2", "", released)) == {"error": ""}
    for answer, is_error in ((b'{"error":"","installed":false}', False), (b'{"error":"no"}', True), (b"", True)):
        new_pair.patch.setattr(peers, "send", lambda *_, answer=answer: answer)
        assert bool(handover.send(new_pair.cluster.state().spec, "n1", Handover(node="n2"))) == is_error


def test_the_other_server_refuses_a_folder_that_is_on_its_mail_disk(new_pair):
    secret = SECRET | {"RESTIC_REPOSITORY": str(new_pair.mount)}
    vault = new_pair.restic.vaults.setdefault(str(new_pair.mount), Vault(SECRET["RESTIC_PASSWORD"]))
    request = Handover(node="n2", name="backup", secret=secret, repository_id=vault.id)
    assert handover.send(new_pair.cluster.state().spec, "n1", request)


def test_a_new_repository_does_not_get_the_password_of_another(pair, monkeypatch):
    monkeypatch.setenv("RESTIC_PASSWORD", SECRET["RESTIC_PASSWORD"])
    set_up(pair, OTHER, name="b")
    password = secret_on(pair, "n2", "backup-b")["RESTIC_PASSWORD"]
    assert password == pair.restic.vaults[OTHER].password != SECRET["RESTIC_PASSWORD"]
