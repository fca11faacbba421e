"""`hamailctl init`: what it looks at, what it refuses, and that it does all or nothing."""

from pathlib import Path

import pytest

from hamail.admin.node_provisioning import node_toml, require_not_set_up
from hamail.admin.setup import init
from hamail.admin.setup.answers import parse_fence_option, parse_name_and_address
from hamail.admin.setup.config_template import cluster_toml
from hamail.config.cluster import parse_cluster
from hamail.config.machine_checks import check_node_settings
from hamail.config.node_settings import load_node
from hamail.daemon.transport.certificates import CertificateFiles, own_identity
from hamail.pki.ca_store import CaStore
from hamail.services.base.file_transaction import UNFINISHED_RECORD, FileTransaction, NewFile
from hamail.system.errors import SetupError
from tests.screens import mentions
from tests.unit.admin.setup.kit import DEVICE, Bench, answers, layout, no_journal

__all__ = ["no_journal"]


def plan(bench: Bench, **changes: object) -> init.InitPlan:
    return init.plan_init(answers(bench.root, **changes), bench, layout(bench.root))


def tree(root: Path) -> dict[str, bytes]:
    return {str(p): p.read_bytes() for p in sorted(root.rglob("*")) if p.is_file()}


# What is written


def test_the_configuration_says_what_was_answered(bench: Bench) -> None:
    spec = plan(bench).spec
    assert (spec.name, sorted(spec.nodes), spec.nodes["n3"].witness) == ("mail", ["n1", "n2", "n3"], True)
    assert spec.fencing["pdu"].secret_files == {"password": "/etc/hamail/secrets/pdu"}
    parameters = {r.name: r.parameters for r in spec.groups["mail"].resources}
    assert parameters["storage"] == {"device": DEVICE, "directory": "/srv/mail", "fstype": "ext4"}
    assert parameters["vip"] == {"address": "10.0.0.100/24", "interface": "eth0", "hold_s": "120"}
    assert spec.nodes["n1"].watchdog_device == "/dev/watchdog"


@pytest.mark.parametrize(
    "changes",
    [
        {"fences": (), "unsafe_reason": 'a "test" \\ only'},
        {"watchdog": ""},
        {"virtual": True},
        {"vips": ("10.0.0.100/24", "fd00::100/64")},
        {"cluster": "post-2"},
    ],
)
def test_every_kind_of_answer_makes_a_good_configuration(tmp_path: Path, changes: dict) -> None:
    given = answers(tmp_path, **changes)
    spec = parse_cluster(cluster_toml(given), "x")
    assert spec.groups["mail"].unsafe_reason == (given.unsafe_reason or None)
    assert all(line == line.rstrip() for line in cluster_toml(given).splitlines())
    assert max(map(len, cluster_toml(given).splitlines())) <= 130


def test_a_guest_gets_a_detection_that_outlasts_snapshots_and_migrations(tmp_path: Path) -> None:
    kinds = ({"virtual": True}, {"virtual": True, "hoster": "azure"}, {"hoster": "azure"})
    guest, azure, real = (parse_cluster(cluster_toml(answers(tmp_path, **kind)), "x") for kind in kinds)
    assert (guest.detection_ms, guest.watchdog_timeout_s) == (5000, 10)
    assert (azure.detection_ms, azure.watchdog_timeout_s) == (10_000, 15), "its guests stand still for longer"
    assert (real.detection_ms, real.watchdog_timeout_s) == (1000, 5)
    for spec in (guest, azure, real):  # else hamaild does not start there
        (tmp_path / "node.toml").write_text(node_toml("n1", spec, "init"))
        assert not check_node_settings(spec, load_node(tmp_path / "node.toml"))


@pytest.mark.parametrize(
    ("detection_ms", "virtual", "watchdog_s"), [(200, False, 5), (1500, True, 7), (5000, False, 5), (30_000, False, 35)]
)
def test_a_chosen_detection_gets_a_watchdog_that_fits(
    tmp_path: Path, detection_ms: int, virtual: bool, watchdog_s: int
) -> None:
    spec = parse_cluster(cluster_toml(answers(tmp_path, detection_ms=detection_ms, virtual=virtual)), "x")
    assert (spec.detection_ms, spec.watchdog_timeout_s) == (detection_ms, watchdog_s)
    (tmp_path / "node.toml").write_text(node_toml("n1", spec, "init"))
    assert not check_node_settings(spec, load_node(tmp_path / "node.toml"))


def test_the_secret_is_in_no_configuration_and_no_message(bench: Bench) -> None:
    made = plan(bench)
    assert made.secrets == {"/etc/hamail/secrets/pdu": "canary\n"}
    assert "canary" not in made.configuration and "canary" not in repr(made)


@pytest.mark.root
def test_the_first_node_is_whole(bench: Bench, no_journal: list[bool], monkeypatch: pytest.MonkeyPatch) -> None:
    made, place = plan(bench), layout(bench.root)
    inside(monkeypatch, bench)
    (bench.root / "keep").mkdir()
    init.apply_plan(made, place, keep=bench.root / "keep")
    own = own_identity(CertificateFiles.in_directory(place.etc / "pki"))
    assert (own.cluster, own.node) == ("mail", "n1")
    assert load_node(place.etc / "node.toml").watchdog_device == "/dev/watchdog"
    modes = {p.name: oct(p.stat().st_mode & 0o777) for p in place.etc.rglob("*") if p.is_file()}
    assert modes == {
        "ca.pem": "0o640",
        "node.pem": "0o640",
        "cluster.toml": "0o644",
        "node.toml": "0o644",
        "pdu": "0o600",
    }
    assert CaStore(bench.root / "keep").state.joined == ("n1",) and no_journal == [False]
    assert not (place.etc / UNFINISHED_RECORD).exists()


def inside(monkeypatch: pytest.MonkeyPatch, bench: Bench) -> None:
    """Secrets are named by their place on a real machine; here that is below the folder."""
    real = init.node_files

    def files_of(*words: object, **named: object) -> list[NewFile]:
        named["secrets"] = {str(bench.path(path)): text for path, text in named["secrets"].items()}
        return real(*words, **named)

    monkeypatch.setattr(init, "node_files", files_of)


# All or nothing


@pytest.mark.parametrize("step", ["authority", "files", "journal", "interrupt"])
@pytest.mark.root
def test_whatever_fails_nothing_is_left(
    bench: Bench, no_journal: list[bool], monkeypatch: pytest.MonkeyPatch, step: str, expect_message
) -> None:
    made, place = plan(bench), layout(bench.root)
    inside(monkeypatch, bench)
    before = tree(bench.root)

    def fail(*_: object, **__: object) -> None:
        raise KeyboardInterrupt if step == "interrupt" else SetupError("the disk is full", "make room")

    target = {
        "authority": ("hamail.admin.setup.init.CaStore.certify", fail),
        "files": ("hamail.services.base.file_transaction.write_atomically", refuse_node_toml),
        "journal": ("hamail.admin.node_provisioning.initialise_journal", fail),
        "interrupt": ("hamail.admin.node_provisioning.initialise_journal", fail),
    }[step]
    monkeypatch.setattr(*target)
    with pytest.raises(KeyboardInterrupt if step == "interrupt" else SetupError) as caught:
        init.apply_plan(made, place, keep=bench.root / "keep")
    assert tree(bench.root) == before
    assert not (bench.root / "keep").exists()
    if step != "interrupt":
        expect_message(caught.value.reason)


def refuse_node_toml(disk: object, path: Path, data: bytes, **named: object) -> None:
    if path.name == "node.toml":
        raise OSError(28, "No space left on device")
    path.write_bytes(data)
    path.chmod(named.get("mode", 0o600))


@pytest.mark.root
def test_a_set_up_that_was_cut_off_is_taken_back_by_the_next(tmp_path: Path) -> None:
    """As if the power had gone between any two of its writes."""
    files = [NewFile(path=tmp_path / "etc" / name, content=b"x", mode=0o600) for name in ("a", "b", "sub/c")]
    for written in range(len(files) + 1):
        placement = FileTransaction(tmp_path / "etc")
        placement.begin(files, [tmp_path / "keep"])
        (tmp_path / "keep").mkdir()
        placement.write_files(files[:written])
        after = FileTransaction(tmp_path / "etc")
        assert len(after.recover()) == written + 1
        assert [p for p in tmp_path.rglob("*") if p.is_file()] == [] and not (tmp_path / "keep").exists()
        assert FileTransaction(tmp_path / "etc").recover() == ()


@pytest.mark.root
def test_what_is_there_is_not_overwritten(
    bench: Bench, no_journal: list[bool], monkeypatch: pytest.MonkeyPatch, expect_message
) -> None:
    made, place = plan(bench), layout(bench.root)
    inside(monkeypatch, bench)
    init.apply_plan(made, place, keep=bench.root / "keep")
    before = tree(bench.root)
    with pytest.raises(SetupError) as caught:
        require_not_set_up(place, bench)
    expect_message(caught.value)
    assert len(caught.value.reasons) == 4
    expect_message(caught.value.reasons, "cluster.toml", "node.toml")
    with pytest.raises(SetupError) as raised:
        init.apply_plan(made, place, keep=bench.root / "keep")
    expect_message(raised.value)
    assert tree(bench.root) == before


# What it refuses


@pytest.mark.parametrize(
    ("changes", "data", "hint"),
    [
        ({"device": "/dev/sdb1"}, (), ("/dev/disk/by-uuid/1234-5678",)),
        ({"device": "/dev/nvme0n1p2"}, (), ("-l /dev/disk",)),
        ({"device": "/dev/disk/by-id/none"}, (), ()),
        ({"fstype": "xfs"}, ("ext4", "xfs"), ("--fstype ext4",)),
        (
            {"nodes": {"n1": "10.0.0.21", "n2": "10.0.0.12"}},
            (),
            ("--node",),
        ),
        (
            {"witness": {"n3": "10.0.0.11"}, "nodes": {"n1": "10.0.0.21", "n2": "10.0.0.12"}},
            (),
            (),
        ),
        ({"interface": "eth9"}, (), ()),
        ({"vips": ("10.9.0.100/24",)}, (), ()),
        ({"vips": ("10.0.0.100",)}, (), ()),
        ({"nodes": {"n1": "10.0.0.11"}}, (), ()),
        ({"fences": ()}, (), ()),
        ({"cluster": "Mail"}, (), ()),
        ({"mount": "srv"}, (), ()),
    ],
)
def test_refused_with_a_reason_and_nothing_written(
    bench: Bench, changes: dict, data, hint: str, expect_message
) -> None:
    answers(bench.root)  # its password file
    before = tree(bench.root)
    with pytest.raises(SetupError) as caught:
        plan(bench, **changes)
    expect_message(caught.value.reason, *data)
    assert all(mentions(caught.value.hint, datum) for datum in hint)
    if hint:
        expect_message(caught.value.hint)
    assert tree(bench.root) == before


def test_a_device_without_a_file_system(bench: Bench, expect_message) -> None:
    bench.said[("blkid",)] = (2, "")
    with pytest.raises(SetupError) as caught:
        plan(bench)
    expect_message(caught.value)
    assert caught.value.hint.endswith(f"mkfs.ext4 {DEVICE}")


@pytest.mark.parametrize(
    "line",
    [
        "UUID=1234-5678 /mnt/other ext4 defaults 0 2",
        "/dev/sdb1 /mnt/other ext4 defaults 0 2",
        "/dev/disk/by-uuid/1234-5678 /mnt ext4 rw 0 2",
        "/dev/sdz9 /srv/mail/ ext4 defaults 0 2",
    ],
)
def test_storage_that_the_boot_mounts_is_announced(bench: Bench, line: str, expect_message) -> None:
    (bench.root / "etc/fstab").write_text(f"# first\n{line}\n")
    expect_message(str(plan(bench).remarks), "2")
    (bench.root / "etc/fstab").write_text(
        f"# first\n{line.replace('defaults', 'noauto').replace(' rw ', ' noauto ')}\n"
    )
    assert "fstab" not in str(plan(bench).remarks)


def test_a_cron_job_that_uses_the_mail_is_announced(bench: Bench) -> None:
    (bench.root / "etc/crontab").write_text("0 3 * * * root rsync -a --delete /srv/mail/ /backup\n")
    assert any("/etc/crontab" in remark for remark in plan(bench).remarks)


def test_storage_that_is_mounted_now_is_told(bench: Bench, expect_message) -> None:
    (bench.root / "proc/self/mountinfo").write_text("30 1 8:17 / /srv/mail rw - ext4 /dev/sdb1 rw\n")
    expect_message([remark for remark in plan(bench).remarks if "/srv/mail" in remark], DEVICE)


def test_what_is_proposed(bench: Bench) -> None:
    import ipaddress

    assert bench.interface_for(ipaddress.ip_interface("10.0.0.100/24")) == "eth0"
    assert bench.interface_for(ipaddress.ip_interface("fd00::100/64")) == "eth1"
    assert bench.interface_for(ipaddress.ip_interface("10.5.0.100/24")) == ""
    assert bench.watchdog_device() == "/dev/watchdog"
    assert bench.addresses() == ("10.0.0.11", "fd00::11")


# What is said on the command line

NODES = {"n1": "10.0.0.11", "n2": "10.0.0.12"}


def test_a_fence_device_in_one_text() -> None:
    fence = parse_fence_option("pdu fence_apc_snmp n1=1 n2=2 ip=10.0.0.250 password=@/root/p other=@/root/q", NODES)
    assert fence.targets == {"n1": ("1",), "n2": ("2",)} and fence.parameters == {"ip": "10.0.0.250"}
    assert fence.secret_file("password") == "/etc/hamail/secrets/pdu"
    assert fence.secret_file("other") == "/etc/hamail/secrets/pdu.other"


def test_two_power_supplies_in_one_text() -> None:
    fence = parse_fence_option("pdu-b fence_x n1=1,3 n2=2 n2=4 ip=10.0.0.250 together=strips", NODES)
    assert fence.targets == {"n1": ("1", "3"), "n2": ("2", "4")}
    assert (fence.together, fence.parameters) == ("strips", {"ip": "10.0.0.250"})


@pytest.mark.parametrize(
    ("text", "data"),
    [
        ("", ()),
        ("pdu", ()),
        ("pdu n1=1", ()),
        ("pdu fence_x ip=1", ()),
        ("pdu fence_x n1", ("'n1'",)),
        ("pdu fence_x n1=", ("'n1'",)),
        ("PDU fence_x n1=1", ("'pdu'",)),
        ("pdu fence_x n1=1 password=canary", ("password",)),
        ("pdu fence_x n1=1 passwd=canary", ("passwd",)),
    ],
)
def test_a_fence_device_that_is_none(text: str, data, expect_message) -> None:
    with pytest.raises(SetupError) as caught:
        parse_fence_option(text, NODES)
    expect_message(caught.value, *data)
    assert "canary" not in caught.value.reason + caught.value.hint


@pytest.mark.parametrize("text", ["", "n1", "n1=", "=10.0.0.11", " = "])
def test_a_node_without_name_or_address(text: str, expect_message) -> None:
    with pytest.raises(SetupError) as raised:
        parse_name_and_address(text, "--node")
    expect_message(raised.value, "NAME=ADDRESS")


@pytest.mark.parametrize("content", [None, b"", b" \n"])
def test_a_secret_that_cannot_be_read(bench: Bench, content: bytes | None, expect_message) -> None:
    given = answers(bench.root)
    file = Path(given.fences[0].secrets["password"])
    file.unlink() if content is None else file.write_bytes(content)
    with pytest.raises(SetupError) as raised:
        init.plan_init(given, bench, layout(bench.root))
    expect_message(raised.value)


def test_a_witness_has_no_watchdog(tmp_path: Path) -> None:
    assert "watchdog" not in node_toml("n3", parse_cluster(cluster_toml(answers(tmp_path)), "x"), "join")
