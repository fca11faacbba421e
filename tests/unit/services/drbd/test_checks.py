"""What doctor learns of DRBD, from what its programs print."""

import os
from pathlib import Path

import pytest

from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.services.drbd import checks, settings
from hamail.services.filesystem import settings as filesystem_settings
from hamail.system.host import Host

HOSTS = [settings.DrbdHost(address=address, disk="/dev/sdb") for address in ("127.0.0.1", "192.0.2.2")]
GOOD = settings.render_resource_file("r0", "/dev/drbd0", HOSTS)
EVENTS = """exists resource name:r0 role:Primary suspended:fencing
exists connection name:r0 conn-name:n2 connection:Connecting role:Unknown
exists device name:r0 volume:0 minor:0 disk:UpToDate
exists peer-device name:r0 conn-name:n2 volume:0 replication:Off peer-disk:DUnknown resync-suspended:no
exists -
"""
SAID = {
    "/sys/module/drbd/version": "8.4.11\n",
    "/etc/drbd.conf": 'include "drbd.d/*.res";\ninclude "/etc/drbd.conf";',
    "/etc/drbd.d/r0.res": GOOD,
    "/etc/lvm/lvm.conf": "",
    "/boot/vmlinuz-6.1.0-9-amd64": "",
    "/boot/vmlinuz-6.1.0-10-amd64": "",
    "/boot/config-6.1.0-10-amd64": "CONFIG_BLK_DEV_DRBD=m\n",
    "drbdsetup show": GOOD,
    "drbdsetup events2": EVENTS,
    "modinfo -F": "",
    "wipefs --no-act": "drbd\next4\n",
    "lvmconfig --typeconfig": 'devices {\n\tfilter="a|.*|"\n\tglobal_filter="a|.*|"\n}\n',
}
DKMS = {"/var/lib/dkms/drbd/9.2.12/6.1.0-10-amd64/x86_64/module/drbd.ko": ""}
LVM = {"wipefs --no-act": "drbd\nLVM2_member\n"}


@pytest.fixture(autouse=True)
def own_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "hamail.services.base.conflicting_software.addresses_by_interface", lambda: {"lo": ("127.0.0.1/8",)}
    )


def looked(root: Path, changed: dict[str, str]) -> tuple:
    """`changed`: the content of a file, or what a command prints."""
    for name, content in (SAID | changed).items():
        if name.startswith("/"):
            (root / name[1:]).parent.mkdir(parents=True, exist_ok=True)
            (root / name[1:]).write_text(content)
    return checks.inspect_resource(
        Host(root, lambda *words, **_: (SAID | changed)[" ".join(words[:2])]), "r0", "/dev/drbd0"
    )


def dump(old: str, new: str) -> dict[str, str]:
    assert old in GOOD
    return {"/etc/drbd.d/r0.res": GOOD.replace(old, new)}


@pytest.mark.parametrize(
    ("peer", "files", "objects"),
    [
        ("11.0.0.2", {}, True),
        ("11.0.0.2", {"/sys/class/net/lo/uevent": "DEVTYPE=vlan\n", "/sys/class/net/wg0/tun_flags": ""}, True),
        ("11.0.0.2", {"/sys/class/net/lo/uevent": "DEVTYPE=wireguard\nINTERFACE=lo\n"}, False),
        ("11.0.0.2", {"/sys/class/net/lo/tun_flags": "0x1001\n"}, False),
        ("ipv6 [2a00::2]", {}, True),
        *((private, {}, False) for private in ("10.0.0.2", "100.64.0.2", "203.0.113.2", "ipv6 [2001:db8::2]")),
    ],
)
def test_a_public_path_must_be_encrypted(tmp_path: Path, peer: str, files: dict[str, str], objects: bool) -> None:
    mistakes = looked(tmp_path, dump("192.0.2.2", peer) | files)[2]
    assert [mistake.name for mistake in mistakes] == ["public"] * objects


def test_version_and_state(tmp_path: Path) -> None:
    version, facts, mistakes = looked(tmp_path, {})
    assert (version, mistakes, facts.addresses) == ("8.4.11", [], ("127.0.0.1:7789", "192.0.2.2:7789"))
    assert (facts.connection, facts.disk, facts.peer_disk, facts.frozen) == ("Connecting", "UpToDate", "DUnknown", True)


@pytest.mark.parametrize(
    ("changed", "data"),
    [
        (dump("fencing resource-and-stonith;", ""), ("r0", "dont-care")),
        ({"drbdsetup show": GOOD.replace("protocol C", "protocol A")}, ("protocol",)),
        (dump("protocol C;", "after-sb-0pri discard-zero-changes;"), ()),
        (DKMS, ("DRBD 9",)),
        (DKMS | {"/sys/kernel/security/lockdown": "none [integrity]"}, ()),
        ({"/boot/config-6.1.0-10-amd64": "# CONFIG_BLK_DEV_DRBD is not set"}, ("6.1.0-10-amd64",)),
        (dump("127.0.0.1", "192.0.2.1"), ()),
        (dump("192.0.2.2", "127.0.0.1"), ()),
        (LVM, ()),
        (LVM | {"lvmconfig --typeconfig": 'global_filter=["a|sdb|","r|.*|"]'}, ()),
        (LVM | {"lvmconfig --typeconfig": 'global_filter=["r|^/dev/sdb$|","a|.*|"]'}, None),
        (dump("protocol C;", "quorum majority;"), ()),
        (dump("c-min-rate 4M;", ""), ("250 KiB/s",)),
        (dump("c-min-rate 4M;", "c-min-rate 0;"), ()),
        (dump("floating 127.0.0.1:7789 {", f"on {os.uname().nodename} {{ address 192.0.2.1:7789;"), None),
        (dump("protocol C;", "rr-conflict violently;"), ("rr-conflict",)),
        (dump("protocol C;", "rr-conflict retry-connect;"), None),
    ],
)
def test_mistakes(tmp_path: Path, changed: dict[str, str], data, expect_message) -> None:
    mistakes = [mistake.text for mistake in looked(tmp_path, changed)[2]]
    assert len(mistakes) == (data is not None)
    if mistakes:
        expect_message(mistakes, *data)


def test_drbd_is_found_behind_a_link_and_beneath_lvm(tmp_path: Path) -> None:
    number = tmp_path.stat().st_dev
    for folder in ("dev", "sys/dev/block", "sys/block/dm-3/slaves", "sys/block/drbd7", "state"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "dev/mail").symlink_to("drbd1")
    (tmp_path / f"sys/dev/block/{os.major(number)}:{os.minor(number)}").symlink_to("../../block/dm-3")
    assert checks.drbd_devices_beneath(Host(tmp_path), "/dev/mail") == ("/dev/drbd1",)
    assert checks.drbd_devices_beneath(Host(tmp_path), "/state") == ()
    (tmp_path / "sys/block/dm-3/slaves/drbd7").symlink_to("../../drbd7")
    assert checks.drbd_devices_beneath(Host(tmp_path), "/state") == ("/dev/drbd7",)


@pytest.mark.parametrize(("after", "present"), [(("disk",), True), ((), False)])
def test_a_copy_that_cannot_be_read_does_not_count_as_missing(tmp_path: Path, after: tuple, present: bool) -> None:
    place = {"device": str(tmp_path / "drbd0"), "directory": str(tmp_path / "mail")}
    resources = (
        ResourceSpec(name="disk", agent="hamail:drbd"),
        ResourceSpec(name="fs", agent="hamail:filesystem", parameters=place, after=after),
    )
    facts = filesystem_settings.storage_facts((GroupSpec(name="mail", nodes=("n1", "n2"), resources=resources),))[
        "mail/fs"
    ]
    assert (facts.present, bool(facts.problem), facts.bare) == (present, not present, "missing")
