"""The databases' key follows the node's, and cannot act as the node."""

import os
from collections.abc import Iterator

import msgspec
import pytest
from cryptography import x509

from hamail.admin.certificate_renewal import CertificateFolder, renew, renew_with_token
from hamail.config.cluster import parse_cluster
from hamail.daemon.transport.certificates import CertificateError, CertificateFiles, own_identity
from hamail.pki.authority import create_authority, issue, new_request
from hamail.pki.enrolment.client import CertificateAndKey, IssuerClient, IssuerError
from hamail.pki.enrolment.messages import CertifyDatabase, CheckCertificates, Joined, Renew
from hamail.services.base.database_agent_helpers import key_and_certificate, key_mistakes
from hamail.system.errors import SetupError
from tests.unit.pki.enrol_kit import Room, join, served

pytestmark = pytest.mark.root  # a renewal gives its files to a group


@pytest.fixture
def room(tmp_path, monkeypatch) -> Iterator[Room]:
    yield from served(tmp_path, monkeypatch)


@pytest.fixture
def own(room: Room, monkeypatch) -> CertificateFolder:
    monkeypatch.setattr("hamail.admin.certificate_renewal.DATABASE_HOOKS", room.folder)
    (room.folder / "mariadb.conf").touch()
    welcome, key = join(room.token(node="n2"), "n2")
    own = CertificateFolder(room.folder / "pki", os.getegid())
    own.folder.mkdir()
    own.ca_bundle.write_text(welcome.authorities)
    own.certificate.write_text(key + welcome.certificate)
    return own


def spec_of(room: Room):
    """Only n1 is asked, and it is the issuer on loopback."""
    spec = parse_cluster(room.cluster_file.read_text(), "the test")
    return msgspec.structs.replace(spec, nodes={"n1": msgspec.structs.replace(spec.nodes["n1"], address="127.0.0.1")})


def renewed(room: Room, own: CertificateFolder, force: bool = False):
    return renew(own, spec_of(room), "n2", force=force, port=room.port)


def certificate(path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def is_trusted(own: CertificateFolder) -> bool:
    issuer = certificate(own.database_key).extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    authorities = x509.load_pem_x509_certificates(own.ca_bundle.read_bytes())
    return any(ca.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value == issuer for ca in authorities)


def test_only_a_node_with_a_database_gets_one_and_then_no_longer_shares_its_own(
    room: Room, own: CertificateFolder
) -> None:
    (room.folder / "mariadb.conf").unlink()
    renewed(room, own)
    assert key_and_certificate(own.folder) == own.certificate.read_text()
    assert [mistake.name for mistake in key_mistakes(own.folder, "MariaDB")] == ["node-key"]
    (room.folder / "mariadb.conf").touch()
    renewed(room, own)
    database, node = certificate(own.database_key), certificate(own.certificate)
    assert key_and_certificate(own.folder) == own.database_key.read_text()
    assert database.subject == node.subject and database.public_key() != node.public_key()
    assert database.not_valid_after_utc >= node.not_valid_after_utc
    assert not list(key_mistakes(own.folder, "MariaDB"))


@pytest.mark.slow
def test_neither_the_transport_nor_the_issuer_accepts_it(room: Room, own: CertificateFolder) -> None:
    renewed(room, own)
    own.database_key.chmod(0o600)
    with pytest.raises(CertificateError):
        own_identity(CertificateFiles(authority=own.ca_bundle, certificate=own.database_key, key=own.database_key))
    ask = IssuerClient(
        ("127.0.0.1", room.port), "mail", own.ca_bundle.read_text(), CertificateAndKey(pem=own.database_key.read_text())
    )
    request = new_request("mail", "n2")[1]
    for message in (Joined(), CheckCertificates(trusts=()), Renew(request=request), CertifyDatabase(request=request)):
        with pytest.raises(IssuerError) as raised:
            ask(message, object)
        assert raised.value.refused


@pytest.mark.slow
def test_it_is_replaced_exactly_when_the_node_s_key_is(room: Room, own: CertificateFolder) -> None:
    seen = []
    for force in (False, False, True):
        renewed(room, own, force=force)
        seen.append(own.database_key.read_text())
    assert seen[0] == seen[1] != seen[2]
    room.keep.revoke("n2", "stolen")
    spec = spec_of(room)
    spec = msgspec.structs.replace(spec, nodes={**spec.nodes, "n2": spec.nodes["n1"]})
    renew_with_token(own, spec, "n2", room.token(node="n2"))
    assert own.database_key.read_text() not in seen


@pytest.mark.slow
def test_a_change_of_the_ca_waits_for_it(room: Room, own: CertificateFolder, monkeypatch) -> None:
    advance = room.keep.advance_rotation
    monkeypatch.setattr(room.keep, "advance_rotation", lambda _: advance(("n2",)))
    renewed(room, own)
    room.keep.begin_rotation()
    renewed(room, own)
    with monkeypatch.context() as broken:
        broken.setattr("hamail.pki.enrolment.issuer.sign_database_certificate", lambda *_: open("/nonexistent"))
        for _ in range(3):
            with pytest.raises(SetupError):
                renewed(room, own)
            assert room.keep.state.phase == "changing" and is_trusted(own)
    assert renewed(room, own).phase == "settled" and is_trusted(own)


def test_certificates_that_are_issued_by_hand_include_one(tmp_path) -> None:
    create_authority(tmp_path / "ca", "mail")
    issue(tmp_path / "ca", "mail", "n1", tmp_path / "n1")
    assert (tmp_path / "n1/node.key").read_text() not in key_and_certificate(tmp_path / "n1")
