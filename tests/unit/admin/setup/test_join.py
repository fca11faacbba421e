"""`hamailctl join` and the renewal, against a real issuer: all or nothing, and nothing by hand."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest
from cryptography import x509

from hamail.admin.certificate_renewal import CertificateFolder, renew
from hamail.admin.setup import join
from hamail.admin.setup.join import JoinPlan, JoinSession
from hamail.config.cluster import parse_cluster
from hamail.daemon.transport.certificates import CertificateFiles, own_identity
from hamail.pki.ca_store import RotationPhase
from hamail.pki.enrolment import issuer
from hamail.pki.enrolment.messages import Acknowledged, JoinAccepted, Joined, Refused
from hamail.services.base.file_transaction import FileTransaction, NewFile
from hamail.system.errors import SetupError
from tests.unit.admin.setup.kit import Bench, layout, no_journal
from tests.unit.pki.enrol_kit import Room

__all__ = ["no_journal"]

pytestmark = pytest.mark.root  # joining gives files to the group root

CONFIGURATION = """\
[cluster]
name = "mail"
[nodes.n1]
address = "127.0.0.1"
[nodes.n2]
address = "10.0.0.11"
watchdog_device = "/dev/watchdog"
[nodes.n3]
address = "10.0.0.13"
witness = true
[fencing.pdu]
agent = "fence_apc_snmp"
targets = { n1 = "1", n2 = "2" }
secret_files = { password = "%s/pdu" }
[groups.mail]
nodes = ["n1", "n2"]
[groups.mail.resources.storage]
agent = "hamail:filesystem"
parameters = { device = "/dev/disk/by-id/wwn-1", directory = "/srv/mail", fstype = "ext4" }
[groups.mail.resources.vip]
agent = "hamail:vip"
parameters = { address = "10.0.0.100/24", interface = "eth0" }
network_check = "off"
"""


@pytest.fixture
def room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Room]:
    room = Room(tmp_path)
    room.cluster_file.write_text(CONFIGURATION % room.secrets)
    monkeypatch.setattr(issuer, "SECRETS_FOLDER", room.secrets)
    monkeypatch.setattr(join, "SECRETS_FOLDER", str(room.secrets))
    room.serve()
    yield room
    room.close()


def plan(room: Room, bench: Bench, node: str = "", witness: bool = False) -> tuple[JoinSession, JoinPlan]:
    again = node if node in room.keep.state.joined else ""
    joining = JoinSession(room.token(node=again, witness=witness), bench, layout(bench.root))
    return joining, joining.plan(node=node, addresses=(), witness=witness)


def move_secret(room: Room, bench: Bench) -> None:
    """On another machine the file is not there yet; here it would be the issuer's own."""
    real = join.node_files

    def files_of(*words: object, **named: object) -> list:
        named["secrets"] = {str(bench.root / Path(path).name): text for path, text in named["secrets"].items()}
        return real(*words, **named)

    join.node_files = files_of


@pytest.fixture(autouse=True)
def restored(room: Room, bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(join, "node_files", join.node_files)
    move_secret(room, bench)


def test_a_mail_server_joins(room: Room, bench: Bench, no_journal: list[bool]) -> None:
    joining, made = plan(room, bench)
    assert (made.node, made.witness, made.watchdog, made.rejoining) == ("n2", False, "/dev/watchdog", False)
    joining.apply(made)
    place = layout(bench.root)
    assert own_identity(CertificateFiles.in_directory(place.etc / "pki")).node == "n2"
    assert (place.etc / "cluster.toml").read_text() == room.cluster_file.read_text()
    assert (bench.root / "pdu").read_text() == "canary-of-the-pdu\n"
    assert (bench.root / "pdu").stat().st_mode & 0o777 == 0o600
    assert no_journal == [False] and room.keep.state.joined == ("n1", "n2")


def test_a_witness_joins(room: Room, bench: Bench, no_journal: list[bool]) -> None:
    joining, made = plan(room, bench, node="n3", witness=True)
    assert made.watchdog is None and made.storage is None
    joining.apply(made)
    assert "watchdog" not in (layout(bench.root).etc / "node.toml").read_text().splitlines()[-1]
    assert not (bench.root / "pdu").exists()


def test_a_machine_in_the_place_of_a_lost_one(room: Room, bench: Bench, no_journal: list[bool]) -> None:
    room.keep.record_joined("n2")
    joining, made = plan(room, bench, node="n2")
    assert made.rejoining
    joining.apply(made)
    assert no_journal == [True], "its empty journal stands for a lost one: it does not vote at once"


def test_looking_uses_nothing_up(room: Room, bench: Bench, no_journal: list[bool]) -> None:
    before = sorted(bench.root.rglob("*"))
    joining, made = plan(room, bench)
    assert sorted(bench.root.rglob("*")) == before and not room.tokens.all(room.now_ns)[0].used_by
    joining.apply(made)


@pytest.mark.parametrize("what", ["journal", "last word", "interrupt"])
def test_whatever_fails_nothing_is_left(
    room: Room, bench: Bench, no_journal: list[bool], monkeypatch: pytest.MonkeyPatch, what: str
) -> None:
    joining, made = plan(room, bench)
    before = sorted(p for p in bench.root.rglob("*") if p.is_file())

    def fail(*_: object) -> None:
        raise KeyboardInterrupt if what == "interrupt" else SetupError("the disk is full")

    if what == "last word":
        real = room.issuer.answer
        refuse = (Refused(reason="not now"), False)
        monkeypatch.setattr(room.issuer, "answer", lambda q, p: refuse if isinstance(q, Joined) else real(q, p))
    else:
        monkeypatch.setattr("hamail.admin.node_provisioning.initialise_journal", fail)
    with pytest.raises(KeyboardInterrupt if what == "interrupt" else SetupError):
        joining.apply(made)
    assert sorted(p for p in bench.root.rglob("*") if p.is_file()) == before, "the journal too: nobody has run on it"
    assert room.keep.state.joined == ("n1",)


@pytest.mark.parametrize(
    ("change", "data"),
    [
        (lambda w: msgspec.structs.replace(w, certificate="none"), ()),
        (lambda w: msgspec.structs.replace(w, certificate=w.authorities), ("n2",)),
        (lambda w: msgspec.structs.replace(w, secrets={"/etc/shadow": "x"}), ("/etc/shadow",)),
        (lambda w: msgspec.structs.replace(w, secrets={"/etc/hamail/secrets/../node.toml": "x"}), ()),
    ],
)
def test_an_answer_that_is_wrong_changes_nothing(
    room: Room, bench: Bench, monkeypatch: pytest.MonkeyPatch, change, data, expect_message
) -> None:
    joining, made = plan(room, bench)
    real = room.issuer.answer

    def answer(request: object, peer: object) -> tuple[object, bool]:
        found, slow = real(request, peer)
        return (change(found) if isinstance(found, JoinAccepted) else found), slow

    monkeypatch.setattr(room.issuer, "answer", answer)
    before = sorted(bench.root.rglob("*"))
    with pytest.raises(SetupError) as raised:
        joining.apply(made)
    expect_message(raised.value, *data)
    assert sorted(bench.root.rglob("*")) == before


def test_a_machine_that_does_not_fit_keeps_its_token(room: Room, bench: Bench, expect_message) -> None:
    bench.here["eth0"] = (next(iter(bench.here["eth0"])),)
    bench.here["eth7"] = bench.here.pop("eth0")
    with pytest.raises(SetupError) as caught:
        plan(room, bench)
    expect_message(caught.value)
    expect_message(caught.value.reasons[0], "'eth0'")
    assert not room.tokens.all(room.now_ns)[0].used_by


def test_a_missing_watchdog_is_told(room: Room, bench: Bench) -> None:
    (bench.root / "dev/watchdog").unlink()
    assert any("modprobe softdog" in remark for remark in plan(room, bench)[1].remarks)


# Renewal


@pytest.fixture
def member(room: Room, bench: Bench, no_journal: list[bool]) -> CertificateFolder:
    joining, made = plan(room, bench)
    joining.apply(made)
    place = layout(bench.root)
    return CertificateFolder(place.etc / "pki", place.group_id)


def ask(room: Room, own: CertificateFolder, force: bool = False):
    return renew(own, parse_cluster(room.cluster_file.read_text(), "x"), "n2", force=force, port=room.port)


def test_nothing_is_due(room: Room, member: CertificateFolder) -> None:
    before = member.certificate.read_bytes()
    done = ask(room, member)
    assert not done.renewed and not done.trust_changed and done.phase == RotationPhase.SETTLED
    assert member.certificate.read_bytes() == before
    assert datetime.fromisoformat(done.expires) > datetime.now(UTC)


def test_renewed_with_a_new_key_in_one_rename(room: Room, member: CertificateFolder) -> None:
    before = member.certificate.read_text()
    assert ask(room, member, force=True).renewed
    after = member.certificate.read_text()
    assert after.split("BEGIN CERTIFICATE")[0] != before.split("BEGIN CERTIFICATE")[0]
    assert own_identity(CertificateFiles.in_directory(member.folder)).node == "n2"
    assert member.certificate.stat().st_mode & 0o777 == 0o640
    assert sorted(p.name for p in member.folder.iterdir()) == ["ca.pem", "node.pem"]


def test_certificate_and_key_in_two_files_become_one(room: Room, member: CertificateFolder) -> None:
    """As made by `python -m hamail.pki issue`."""
    text = member.certificate.read_text()
    key, begin, certificate = text.partition("-----BEGIN CERTIFICATE")
    (member.folder / "node.key").write_text(key)
    (member.folder / "node.key").chmod(0o640)
    member.certificate.write_text(begin + certificate)
    assert not ask(room, member).renewed
    assert ask(room, member, force=True).renewed
    assert not (member.folder / "node.key").exists()
    assert own_identity(CertificateFiles.in_directory(member.folder)).node == "n2"


@pytest.mark.slow
def test_another_authority_is_followed_step_by_step(room: Room, member: CertificateFolder) -> None:
    one = parse_cluster(room.cluster_file.read_text(), "x")
    room.keep.begin_rotation()
    nodes = ("n2",)
    seen = []
    real = room.keep.advance_rotation
    room.keep.advance_rotation = lambda _: real(nodes)  # the only node of this test
    for _ in range(5):
        done = renew(member, one, "n2", force=False, port=room.port)
        seen.append((done.phase, done.renewed, done.trust_changed))
        assert own_identity(CertificateFiles.in_directory(member.folder)).node == "n2", (
            "it could start again at any moment"
        )
    assert seen == [
        ("introducing", False, True),
        ("changing", True, False),
        ("settled", False, True),
        ("settled", False, False),
        ("settled", False, False),
    ]


@pytest.mark.parametrize("kind", ["strangers", "garbage"])
def test_a_node_takes_no_trust_in_which_it_would_not_believe_itself(
    room: Room, member: CertificateFolder, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kind: str
) -> None:
    from hamail.pki.authority import create_authority

    create_authority(tmp_path / "x", "mail")
    other = (tmp_path / "x" / "ca.pem").read_text() if kind == "strangers" else "garbage"
    real = room.issuer.answer

    def answer(request: object, peer: object) -> tuple[object, bool]:
        found, slow = real(request, peer)
        return (msgspec.structs.replace(found, authorities=other) if hasattr(found, "phase") else found), slow

    monkeypatch.setattr(room.issuer, "answer", answer)
    before = {p.name: p.read_bytes() for p in member.folder.iterdir()}
    with pytest.raises(SetupError):
        ask(room, member)
    assert {p.name: p.read_bytes() for p in member.folder.iterdir()} == before


def test_nobody_answers(room: Room, member: CertificateFolder, expect_message) -> None:
    room.port += 1
    on_loopback = room.cluster_file.read_text().replace('"10.0.0.11"', '"127.0.0.11"')
    room.cluster_file.write_text(on_loopback.replace('"10.0.0.13"', '"127.0.0.13"'))  # Every node is asked.
    with pytest.raises(SetupError) as raised:
        ask(room, member)
    expect_message(raised.value, "127.0.0.1", replace={r"\(.*\)": "(ERRORS)"})
    assert x509.load_pem_x509_certificate(member.certificate.read_bytes()) and Acknowledged()


LISTS = """
[groups.lists]
nodes = ["n1", "n2"]
[groups.lists.resources.storage]
agent = "hamail:filesystem"
parameters = { device = "/dev/disk/by-uuid/1234-5678", directory = "/srv/lists" }
[groups.lists.resources.vip]
agent = "hamail:vip"
parameters = { address = "10.0.0.101/24", interface = "eth0" }
network_check = "off"
[groups.lists.resources.postfix]
agent = "hamail:postfix"
parameters = { config_dir = "/etc/postfix-lists" }
[groups.mail.resources.postfix]
agent = "hamail:postfix"
"""


def test_the_mail_settings_get_the_address_and_disk_of_the_group_with_the_main_postfix(
    room: Room, bench: Bench
) -> None:
    nodes, groups = room.cluster_file.read_text().split("[groups.mail]\n")
    lists, postfix = LISTS.split("[groups.mail.")
    room.cluster_file.write_text(f"{nodes}{lists}[groups.mail]\n{groups}[groups.mail.{postfix}")
    made = plan(room, bench)[1]
    assert (made.vips, made.other_instances) == (("10.0.0.100/24",), ("/etc/postfix-lists",))
    assert made.storage is not None and made.storage.mount == "/srv/mail"


def test_the_first_machine_of_a_new_cluster_votes_at_once(room: Room, bench: Bench, no_journal: list[bool]) -> None:
    room.keep.record_joined("n2")
    joining, made = plan(room, bench, "n2")
    joining.apply(msgspec.structs.replace(made, new_cluster=True))
    assert (made.rejoining, no_journal) == (True, [False])


def test_a_secret_that_is_already_there_is_accepted_only_with_the_same_content(tmp_path: Path) -> None:
    tmp_path /= "etc"
    (tmp_path / "secrets").mkdir(parents=True)
    for name in ("pdu", "chat"):
        (tmp_path / "secrets" / name).write_text("one\n")
    placement = FileTransaction(tmp_path)
    with pytest.raises(SetupError):
        placement.begin([NewFile(path=tmp_path / "secrets/pdu", content=b"two", mode=0o600)], [])
    files = [NewFile(path=tmp_path / "secrets" / name, content=b"one", mode=0o600) for name in ("pdu", "new")]
    placement.begin(files, [])
    placement.write_files(files)
    placement.roll_back()
    assert sorted(path.name for path in (tmp_path / "secrets").iterdir()) == ["chat", "pdu"]
