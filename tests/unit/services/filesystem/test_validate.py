"""What would a mount say? Found out without one, and told by the storage agent where it is asked as a spare."""

import subprocess
import time
from pathlib import Path

import pytest

from hamail.services.filesystem import mount_validation
from tests.unit.services.disk import Disk
from tests.unit.services.support import call, meta, sh, unmounted_after

pytestmark = pytest.mark.root


def spare(disk: Disk, **given: str) -> str:
    answer = disk.call("validate-all", evidence="spare", **given)
    assert bool(answer.code) == bool(answer.reason)
    return answer.reason


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["disk", "xfs"])
def test_a_healthy_device_and_its_options(kind: str, request: pytest.FixtureRequest, expect_message) -> None:
    found: Disk = request.getfixturevalue(kind)
    before = Path(found.image).read_bytes()
    assert spare(found) == "" and spare(found, options="noatime,nodiratime,_netdev") == ""
    assert found.image.read_bytes() == before
    other = {"ext4": "xfs", "xfs": "ext4"}[found.fstype]
    expect_message(spare(found, fstype=other), found.fstype, other)
    assert not found.call("start").code and spare(found) == "", "also where it is mounted"


def test_a_mistyped_option_is_told_in_the_kernel_s_words(disk: Disk) -> None:
    for option in ("noatmie", "data=journalled", "commit=soon"):
        said, mount = spare(disk, options=f"noatime,{option}"), ["mount", "-o", option, disk.loop, "/mnt"]
        assert said.startswith(f"mount option '{option}': "), said
        assert subprocess.run(mount, check=False, capture_output=True).returncode, "and mount(8) says so, too"


def test_a_device_that_is_missing_empty_or_none(disk: Disk, tmp_path: Path, expect_message) -> None:
    expect_message(spare(disk, device="/dev/lnu"), "/dev/lnu")
    (tmp_path / "file").write_text("x")
    expect_message(spare(disk, device=str(tmp_path / "file")))
    subprocess.run(["dd", "if=/dev/zero", f"of={disk.loop}", "bs=64k", "count=1", "conv=fsync"], check=True)
    expect_message(spare(disk), "ext4")


def test_what_mount_itself_understands_is_not_put_to_the_file_system() -> None:
    assert (
        mount_validation.option_problem(
            "ext4", [*mount_validation.GENERIC_OPTIONS, "x-systemd.automount", "ro", "errors=remount-ro"]
        )
        == ""
    )
    assert mount_validation.option_problem("nosuchfs", ["whatever"]) == ""


def test_the_disk_of_another_group_is_told_while_that_one_uses_it(disk: Disk, expect_message) -> None:
    assert not disk.call("start", epoch=7).code
    told = meta(epoch="0", node="n2", cluster="c", group="web", evidence="spare")
    given = {"device": disk.device, "directory": f"{disk.directory}-of-web"}
    expect_message(call(disk.agent, "validate-all", told, **given).reason, "'mail'")


@pytest.mark.parametrize("fstype", ["ext4", "xfs"])
def test_the_options_that_mount_has_for_every_file_system(fstype: str) -> None:
    pairs = "atime auto dev diratime exec group iversion lazytime mand owner relatime strictatime suid user users"
    others = "async sync dirsync defaults _netdev nofail silent loud rw nosymfollow private rshared comment=x"
    options = [f"{no}{name}" for name in pairs.split() for no in ("", "no")] + others.split()
    assert mount_validation.option_problem(fstype, [*options, 'context="u:r:t:s0:c1', 'c2"', "rootcontext=u:r:t"]) == ""


def test_a_slow_read_is_no_verdict(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk.agent, "SPARE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(mount_validation, "read_device", lambda *_given: time.sleep(60))
    assert disk.call("validate-all", evidence="spare").code == 126


def test_a_device_that_the_node_has_mounted_for_itself(disk: Disk, tmp_path: Path, expect_message) -> None:
    own = tmp_path / "own"
    own.mkdir()
    with unmounted_after(own):
        sh("mount", disk.loop, own)
        expect_message(spare(disk), own)
    assert not disk.call("start").code
    assert spare(disk, directory=str(own)) == "", "the group's own mount is gone before the new one is made"
