"""A suspended account whose keys of mail_crypt come from the user database cannot be read until it is enabled."""

import base64
from pathlib import Path

import pytest

from hamail.services.mail import losses
from tests.unit.disaster_recovery.backup.room import MOUNT, SUITE, UID, USERS, Room, inside, is_2_4
from tests.unit.disaster_recovery.far_copy.mirror_rooms import Mirror, mail_files
from tests.unit.disaster_recovery.far_copy.two_rooms import FAR_DISK
from tests.unit.disaster_recovery.far_copy.usual_server import merge, save
from tests.unit.services.support import sh

pytestmark = [pytest.mark.privileged, pytest.mark.slow, pytest.mark.needs("dovecot")]
FOLDER_KEYS_2_3 = """mail_attribute_dict = file:%h/attributes
plugin {
  mail_crypt_curve = prime256v1
  mail_crypt_save_version = 2
}"""
FOLDER_KEYS_2_4 = """crypt_user_key_curve = prime256v1
mail_attribute {
  dict file {
    path = %{home}/attributes
  }
}"""


def fields_with_keys() -> str:
    key = Path("/run/mail.key")
    sh("openssl", "genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256", "-out", key)
    private = base64.b64encode(key.read_bytes()).decode()
    public = base64.b64encode(sh("openssl", "pkey", "-in", key, "-pubout").encode()).decode()
    prefix = "userdb_mail_crypt_"
    return f"{prefix}global_private_key={private} {prefix}global_public_key={public} {prefix}save_version=2"


def set_accounts(sites: Mirror, fields: str, *names: str) -> None:
    text = "".join(f"{name}::{UID}:{UID}::{Room.home(name)}::{fields}\n" for name in names)
    USERS.write_text(text)
    sites.far.path(USERS).write_text(text)
    sites.main.stop()
    sites.main.start()
    sites.far.run("systemctl", "restart", "dovecot.service")


def encrypted_sites(form: str, secret: str, *names: str) -> tuple[Mirror, str]:
    """Also return the fields that each account has."""
    extra = "mail_plugins = mail_crypt\n"
    if secret == "password":
        extra += FOLDER_KEYS_2_4 if is_2_4() else FOLDER_KEYS_2_3
        fields = f"userdb_{'crypt_user_key_password' if is_2_4() else 'mail_crypt_private_password'}=hush"
    else:
        fields = fields_with_keys()
    sites = Mirror(form, names, extra=extra)
    set_accounts(sites, fields, *names)
    return sites, fields


def copied(form: str, secret: str) -> None:
    """Of the suspended accounts, Bob's is copied in part, Cleo's in full, and Dora's not at all."""
    names = ("ann", "bob", "cleo", "dora")
    sites, fields = encrypted_sites(form, secret, *names)
    for name in ("ann", "bob", "cleo"):
        sites.save(name, "old")
    sites.expect_mirror()
    sites.save("bob", "last")
    sites.save("dora", "only")
    set_accounts(sites, fields, "ann")
    sites.save("ann", "new")
    sites.settle()
    facts = sites.expect_mirror("ann")
    assert [name for name in names if name in facts.lacking] == ["bob", "dora"] and not losses.current(MOUNT), facts

    set_accounts(sites, fields, *names)
    assert not sites.expect_mirror(*names).lacking
    assert [sites.far.tokens(name) for name in names[1:]] == [["last", "old"], ["old"], ["only"]]
    assert not mail_files(MOUNT) and not mail_files(FAR_DISK / "mail"), "the mail is encrypted"
    set_accounts(sites, fields, "ann")
    assert not sites.expect_mirror().lacking and not losses.current(MOUNT)


@pytest.mark.parametrize(("form", "secret"), [("maildir", "password"), ("mdbox", "key")])
def test_uncopied_mail_is_named_until_the_account_has_been_enabled(form: str, secret: str) -> None:
    inside(copied, form, secret, suite=SUITE if secret == "password" else "")  # The keys' fields are those of 2.3.


def merged() -> None:
    sites, fields = encrypted_sites("maildir", "password", "ann", "bob")
    for name in ("ann", "bob"):
        sites.save(name, "old")
    sites.settle()
    sites.save("bob", "last")
    set_accounts(sites, fields, "ann")
    sites.far_hamailctl("far", "takeover", "--yes").check()
    save(sites, sites.far, "ann", "far")
    code, result = merge(sites, "--yes")
    assert code == 1 and "ann" not in result["unmerged"] and sites.main.tokens("ann") == ["far", "old"], result

    set_accounts(sites, fields, "ann", "bob")
    assert merge(sites, "--yes")[0] == 0
    assert not sites.expect_mirror("ann", "bob").lacking and sites.far.tokens("bob") == ["last", "old"]


def test_the_others_are_merged_and_the_account_follows_once_it_is_enabled() -> None:
    inside(merged)
