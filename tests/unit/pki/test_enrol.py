"""Becoming a node: who gets a certificate, for which name, and who does not."""

import json
import socket
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from hamail.pki.authority import (
    PkiError,
    create_authority,
    load_authority,
    new_key,
    new_request,
    private_pem,
    public_pem,
    sign_node_certificate,
)
from hamail.pki.ca_store import CaStore, RotationPhase, fingerprint
from hamail.pki.enrolment import issuer
from hamail.pki.enrolment.client import CertificateAndKey, IssuerClient, IssuerError, client_for_token, find_issuer
from hamail.pki.enrolment.issuer import REFUSALS_PER_MINUTE, Issuer, Requester
from hamail.pki.enrolment.messages import (
    Acknowledged,
    CertificateInstructions,
    CheckCertificates,
    Joined,
    JoinOffer,
    PreviewJoin,
    Renew,
    Renewed,
    node_of,
)
from hamail.pki.enrolment.server import CONNECTIONS_PER_HOST_MAX
from hamail.pki.enrolment.tokens import (
    OPEN_MAX,
    PREFIX,
    WRONG_SECRETS_MAX,
    Token,
    TokenRefused,
    decode_token,
    encode_token,
)
from hamail.services.backup.settings import secret_file
from tests.steady import PATIENCE_S, wait_until
from tests.unit.pki.enrol_kit import MINUTE_NS, Room, credential, join, member


def names(certificate: str) -> str:
    return node_of(x509.load_pem_x509_certificate(certificate.encode()), "mail")


# The token's text

TOKEN = Token(cluster="mail", host="10.0.0.11", port=7462, fingerprint=bytes(range(32)), id=b"123456", secret=b"s" * 20)


def test_a_token_is_read_as_it_was_written_also_with_broken_lines() -> None:
    text = encode_token(TOKEN)
    assert decode_token(text) == TOKEN
    assert decode_token(f"  {text[:50]}\n   {text[50:]}\n") == TOKEN


@pytest.mark.parametrize("cut", [1, 2, 5, 60])
def test_a_token_that_was_cut_or_mistyped_is_noticed(cut: int, expect_message) -> None:
    text = encode_token(TOKEN)
    with pytest.raises(PkiError) as raised:
        decode_token(text[:-cut])
    expect_message(raised.value)
    other = "A" if text[-cut - 3] != "A" else "B"
    with pytest.raises(PkiError) as raised:
        decode_token(text[: -cut - 3] + other + text[-cut - 2 :])
    expect_message(raised.value)


@pytest.mark.parametrize("text", ["", "hamail", PREFIX, PREFIX + "!!!!", PREFIX + "AAAA" * 400, "x" * 5000, "\0"])
def test_what_is_no_token(text: str) -> None:
    with pytest.raises(PkiError):
        decode_token(text)


def test_a_token_is_never_printed_with_its_secret() -> None:
    assert "ssss" not in repr(TOKEN) and TOKEN.secret.hex() not in repr(credential(TOKEN))


# Joining


def test_a_node_joins(room: Room) -> None:
    welcome, key = join(room.token(), "n2")
    assert names(welcome.certificate) == "n2" and not welcome.rejoining
    assert welcome.secrets == {f"{room.secrets}/pdu": "canary-of-the-pdu\n"}
    assert "PRIVATE" not in welcome.certificate + welcome.authorities
    member(room, welcome, key)(Joined(), Acknowledged)
    assert room.keep.state.joined == ("n1", "n2")
    assert '"what": "issued"' in room.told() and '"what": "joined"' in room.told()
    assert "canary" not in room.told()


def test_only_mail_servers_get_the_password_of_the_test_account(room: Room) -> None:
    file = room.secrets / "test-account"
    file.write_text("canary-of-the-account\n")
    with room.cluster_file.open("a") as text:
        text.write('[groups.mail.resources.dovecot]\nagent = "hamail:dovecot"\nafter = ["storage"]\n')
        text.write(f'parameters = {{ probe_user = "test", probe_password_file = "{file}" }}\n')
    assert join(room.token(), "n2")[0].secrets[str(file)] == "canary-of-the-account\n"
    assert join(room.token(witness=True), "n3", witness=True)[0].secrets == {}


@pytest.mark.parametrize("name", ["backup", "offsite"])
def test_a_new_mail_server_gets_the_whole_secret_of_the_backups(room: Room, name: str) -> None:
    file, text = room.secrets / secret_file(name).name, f"HAMAIL_CA={'x' * 9000}\n"
    file.write_text(text)
    with room.cluster_file.open("a") as source:
        source.write(f'[groups.mail.resources.{name}]\nagent = "hamail:backup"\nafter = ["storage"]\n')
    assert join(room.token(), "n2")[0].secrets[str(file)] == text
    assert join(room.token(witness=True), "n3", witness=True)[0].secrets == {}


def test_a_witness_gets_no_secrets(room: Room) -> None:
    welcome, _ = join(room.token(witness=True), "n3", witness=True)
    assert names(welcome.certificate) == "n3" and welcome.secrets == {}


def test_the_machine_is_found_by_its_address(room: Room, expect_message) -> None:
    token = room.token()
    offer = client_for_token(token)(
        PreviewJoin(credential=credential(token), addresses=("127.0.0.1", "10.0.0.12")), JoinOffer
    )
    assert offer.node == "n2"
    with pytest.raises(IssuerError) as caught:
        client_for_token(token)(PreviewJoin(credential=credential(token), addresses=("10.9.9.9",)), JoinOffer)
    expect_message(caught.value)
    assert "n2 10.0.0.12" in caught.value.hint


def test_a_node_that_was_set_up_before_is_told_so(room: Room) -> None:
    """Its new journal must stand for a lost one: an empty one that votes could vote twice."""
    welcome, key = join(room.token(), "n2")
    again, _ = join(room.token(), "n2")
    assert not again.rejoining, "a try that was never finished is no membership"
    member(room, welcome, key)(Joined(), Acknowledged)
    assert join(room.token(node="n2"), "n2")[0].rejoining


# Who does not


def test_a_token_is_good_once(room: Room, expect_message) -> None:
    token = room.token()
    join(token, "n2")
    with pytest.raises(IssuerError) as raised:
        join(token, "n2")
    expect_message(raised.value, "n2")
    assert raised.value.reason in room.told()


def test_the_same_request_is_answered_again(room: Room) -> None:
    """The answer may have been lost on the way."""
    token = room.token()
    _, request = new_request("mail", "n2")
    assert names(join(token, "n2", request=request)[0].certificate) == "n2"
    assert names(join(token, "n2", request=request)[0].certificate) == "n2"


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_a_token_for_a_role_makes_nobody_into_a_node_that_is_there(room: Room, node: str, expect_message) -> None:
    """Whoever gets hold of it must not be able to become the node that keeps the authority, or one that serves."""
    room.keep.record_joined("n2")
    with pytest.raises(IssuerError) as caught:
        join(room.token(), node)
    expect_message(caught.value)
    assert f"hamailctl token create --node {node}" in caught.value.hint
    assert names(join(room.token(node=node), node)[0].certificate) == node


def test_a_token_runs_out(room: Room, expect_message) -> None:
    token = room.token(minutes=30)
    room.now_ns += 30 * MINUTE_NS
    with pytest.raises(IssuerError) as raised:
        join(token, "n2")
    expect_message(raised.value)


def test_wrong_secrets_close_the_token(room: Room, expect_message) -> None:
    token = room.token()
    wrong = msgspec.structs.replace(token, secret=b"x" * 20)
    for _ in range(WRONG_SECRETS_MAX - 1):
        with pytest.raises(IssuerError) as guessed:
            join(wrong, "n2")
    with pytest.raises(IssuerError) as raised:
        join(wrong, "n2")
    expect_message(raised.value)
    with pytest.raises(IssuerError) as raised:
        join(token, "n2")
    expect_message(raised.value)
    expect_message(guessed.value)
    assert sum("reason" in json.loads(line) for line in room.told().splitlines()) == WRONG_SECRETS_MAX + 1
    assert room.told().count(guessed.value.reason) >= WRONG_SECRETS_MAX - 1


def test_who_does_not_know_a_token_can_close_none(room: Room, expect_message) -> None:
    token = room.token()
    for number in range(2 * WRONG_SECRETS_MAX):
        with pytest.raises(IssuerError) as raised:
            join(msgspec.structs.replace(token, id=bytes([number]) * 6), "n2")
        expect_message(raised.value)
    join(token, "n2")


def test_the_secret_goes_to_nobody_else(room: Room, tmp_path: Path, expect_message) -> None:
    """Somebody in between answers with an authority of his own: he hears no secret."""
    other = tmp_path / "other"
    other.mkdir()
    false = Room(other)
    heard: list[object] = []
    real = false.issuer.answer
    false.issuer.answer = lambda request, peer: (heard.append(request), real(request, peer))[1]
    false.serve()
    try:
        with pytest.raises(IssuerError) as caught:
            join(msgspec.structs.replace(room.token(), port=false.port), "n2")
        expect_message(caught.value)
        expect_message(caught.value.hint)
        assert [type(request).__name__ for request in heard] == ["GetAuthorities"]
    finally:
        false.close()


def test_a_node_s_certificate_does_not_make_an_issuer(room: Room, expect_message) -> None:
    """A hostile hamaild has a genuine certificate, and the authority's certificate is public."""
    key = new_key()
    certificate = sign_node_certificate(load_authority(room.folder / "keep" / "1"), "n1", key.public_key(), days=10)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    file = room.folder / "n1.pem"
    file.write_bytes(private_pem(key) + public_pem(certificate))
    context.load_cert_chain(file)
    listener = socket.create_server(("127.0.0.1", 0))
    heard: list[bytes] = []

    import threading

    def answer() -> None:
        connection, _ = listener.accept()
        try:
            with context.wrap_socket(connection, server_side=True) as tls:
                heard.append(tls.recv(100))
        except OSError:
            pass

    thread = threading.Thread(target=answer, daemon=True)
    thread.start()
    ask = IssuerClient(listener.getsockname()[:2], "mail", room.keep.bundle())
    token = room.token()
    with pytest.raises(IssuerError) as raised:
        ask(PreviewJoin(credential=credential(token), addresses=()), JoinOffer)
    expect_message(raised.value)
    thread.join(PATIENCE_S)
    listener.close()
    assert heard in ([], [b""])


@pytest.mark.parametrize(
    ("node", "witness", "made_for", "data"),
    [
        ("n3", False, {}, ("n3",)),
        ("n2", False, {"witness": True}, ("n2",)),
        ("n2", False, {"node": "n1"}, ("n1", "n2")),
        ("n9", False, {}, ("'n9'",)),
        ("n3", False, {"witness": True}, ("n3",)),
        ("n2", True, {}, ("n2",)),
    ],
)
def test_a_token_is_for_its_role(room: Room, node: str, witness: bool, made_for: dict, data, expect_message) -> None:
    token = room.token(**made_for)
    with pytest.raises(IssuerError) as raised:
        join(token, node, witness=witness)
    expect_message(raised.value, *data)
    right = made_for.get("node") or ("n3" if made_for.get("witness") else "n2")
    join(token, right, witness=right == "n3")  # nothing was used up


def swapped_name() -> str:
    return new_request("mail", "n1")[1]


def other_cluster() -> str:
    return new_request("post", "n2")[1]


def altered() -> str:
    der = bytearray(
        x509.load_pem_x509_csr(new_request("mail", "n2")[1].encode()).public_bytes(serialization.Encoding.DER)
    )
    der[-1] ^= 1
    return x509.load_der_x509_csr(bytes(der)).public_bytes(serialization.Encoding.PEM).decode()


def wishes(*names: x509.GeneralName, authority: bool = False, key: object = None) -> str:
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    builder = builder.add_extension(x509.SubjectAlternativeName(list(names)), critical=False)
    if authority:
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    signed = builder.sign(key or ec.generate_private_key(ec.SECP256R1()), hashes.SHA256())
    return signed.public_bytes(serialization.Encoding.PEM).decode()


N2 = x509.UniformResourceIdentifier("hamail://mail/n2")
TAMPERED = {
    "another node": (swapped_name, ("hamail://mail/n1", "n2")),
    "another cluster": (other_cluster, ("hamail://post/n2",)),
    "altered on the way": (altered, ()),
    "a second name": (lambda: wishes(N2, x509.DNSName("n1")), ("hamail://mail/n2", "n1")),
    "no name": (lambda: wishes(x509.DNSName("")), ()),
    "wants to be an authority": (lambda: wishes(N2, authority=True), ("2.5.29.19",)),
    "another kind of key": (
        lambda: wishes(N2, key=rsa.generate_private_key(public_exponent=65537, key_size=2048)),
        (),
    ),
    "garbage": (lambda: "garbage", ()),
    "huge": (lambda: "x" * 5000, ("4096",)),
}


@pytest.mark.parametrize("kind", TAMPERED)
def test_a_tampered_request_is_refused(room: Room, kind: str, expect_message) -> None:
    make, data = TAMPERED[kind]
    token = room.token()
    with pytest.raises(IssuerError) as raised:
        join(token, "n2", request=make())
    expect_message(raised.value, *data)
    assert '"what": "issued"' not in room.told()
    join(token, "n2")  # the token is still valid


def test_so_many_tokens_and_no_more(room: Room) -> None:
    for _ in range(OPEN_MAX):
        room.token()
    with pytest.raises(TokenRefused, match="token close"):
        room.token()
    room.now_ns += 31 * MINUTE_NS
    room.token()


def test_secrets_are_kept_from_others(room: Room) -> None:
    room.token()
    files = [*room.tokens.folder.iterdir(), *room.keep.folder.rglob("*.key"), room.keep.folder / "state.json"]
    assert {oct(file.stat().st_mode & 0o777) for file in files} == {"0o600"}
    assert room.tokens.folder.stat().st_mode & 0o077 == 0


def test_no_secret_lies_on_the_disk(room: Room) -> None:
    token = room.token()
    join(token, "n2")
    for file in room.folder.rglob("*"):
        assert not file.is_file() or token.secret.hex().encode() not in file.read_bytes()


def test_garbage_is_answered_with_a_refusal(room: Room) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(cadata=room.keep.bundle())
    for line in (b"\n", b"{}\n", b'{"ask":"join"}\n', b"\xff\xfe\n", b"[" * 3000 + b"\n"):
        with socket.create_connection(("127.0.0.1", room.port)) as plain, context.wrap_socket(plain) as tls:
            tls.sendall(line)
            assert b'"refused"' in tls.recv(4096)


def test_a_line_without_end_is_hung_up_on(room: Room) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(cadata=room.keep.bundle())
    with socket.create_connection(("127.0.0.1", room.port)) as plain, context.wrap_socket(plain) as tls:
        try:
            tls.sendall(b"x" * 100_000)
            assert tls.recv(100) == b""
        except OSError:
            pass


def test_handshakes_that_are_never_finished_are_few(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each costs memory, and the issuer has little: what kills it often enough closes its port for good."""
    monkeypatch.setattr("hamail.pki.enrolment.server.HANDSHAKE_S", 3600)
    held = [socket.create_connection(("127.0.0.1", room.port)) for _ in range(CONNECTIONS_PER_HOST_MAX)]
    wait_until(lambda: room.server._hosts.total() == len(held))
    with socket.create_connection(("127.0.0.1", room.port), timeout=PATIENCE_S) as one_more:
        assert one_more.recv(1) == b"", "hung up on at once, not when its handshake has taken too long"
    for one in held:
        one.close()
    wait_until(lambda: not room.server._hosts)
    assert join(room.token(), "n2")


def test_refusals_do_not_push_what_was_issued_out_of_the_audit(room: Room) -> None:
    peer = Requester("10.9.9.9")
    for _ in range(3 * REFUSALS_PER_MINUTE):
        room.issuer.answer(Joined(), peer)
    assert room.told().count("10.9.9.9") == REFUSALS_PER_MINUTE and len(room.told().splitlines()) < 40
    room.now_ns += MINUTE_NS
    room.issuer.answer(Joined(), peer)
    assert room.told().count("10.9.9.9") == REFUSALS_PER_MINUTE + 1
    assert join(room.token(), "n2") and '"what": "issued"' in room.told()


# With a certificate


def test_without_a_certificate_nothing_is_renewed(room: Room, expect_message) -> None:
    ask = IssuerClient(("127.0.0.1", room.port), "mail", room.keep.bundle())
    for request in (CheckCertificates(trusts=()), Renew(request=new_request("mail", "n2")[1]), Joined()):
        with pytest.raises(IssuerError) as raised:
            ask(request, Acknowledged)
        expect_message(raised.value)


def test_a_certificate_of_another_authority_is_nothing(room: Room, tmp_path: Path) -> None:
    create_authority(tmp_path / "x", "mail")
    key = new_key()
    certificate = sign_node_certificate(load_authority(tmp_path / "x"), "n2", key.public_key(), days=10)
    pair = CertificateAndKey(pem=(private_pem(key) + public_pem(certificate)).decode())
    with pytest.raises(IssuerError):
        IssuerClient(("127.0.0.1", room.port), "mail", room.keep.bundle(), pair)(
            CheckCertificates(trusts=()), CertificateInstructions
        )


def test_a_node_renews_itself_and_nobody_else(room: Room, expect_message) -> None:
    welcome, key = join(room.token(), "n2")
    ask = member(room, welcome, key)
    new, request = new_request("mail", "n2")
    renewed = ask(Renew(request=request), Renewed)
    assert names(renewed.certificate) == "n2" and renewed.certificate != welcome.certificate
    with pytest.raises(IssuerError) as raised:
        ask(Renew(request=new_request("mail", "n1")[1]), Renewed)
    expect_message(raised.value, "hamail://mail/n1")
    assert new not in room.told()


def test_a_node_that_is_none_any_more_is_refused(room: Room, expect_message) -> None:
    welcome, key = join(room.token(), "n2")
    room.cluster_file.write_text(room.cluster_file.read_text().replace("n2", "n4"))
    with pytest.raises(IssuerError) as raised:
        member(room, welcome, key)(CheckCertificates(trusts=()), CertificateInstructions)
    expect_message(raised.value, "n2", "mail")


def test_who_keeps_the_authority_is_found_among_the_nodes(room: Room, expect_message) -> None:
    closed = socket.create_server(("127.0.0.1", 0))
    port = closed.getsockname()[1]
    closed.close()
    welcome, key = join(room.token(), "n2")
    pair = CertificateAndKey(pem=key + welcome.certificate)
    ask = find_issuer([("127.0.0.1", port), ("127.0.0.1", room.port)], "mail", welcome.authorities, pair)
    assert not ask(CheckCertificates(trusts=()), CertificateInstructions).renew
    with pytest.raises(IssuerError) as raised:
        find_issuer([("127.0.0.1", port)], "mail", welcome.authorities, pair)
    expect_message(raised.value)


def test_a_certificate_is_renewed_months_before_it_ends(room: Room) -> None:
    later = datetime.now(UTC) + timedelta(days=500)
    room.issuer = Issuer(room.keep, room.tokens, room.audit, room.cluster_file, lambda: room.now_ns, lambda: later)
    welcome, _ = join(room.token(), "n2")
    peer_certificate = x509.load_pem_x509_certificate(welcome.certificate.encode())
    answer, _ = room.issuer.answer(CheckCertificates(trusts=()), issuer.Requester("h", "n2", peer_certificate))
    assert isinstance(answer, CertificateInstructions) and answer.renew


# Another authority


def test_the_authority_changes_without_a_moment_of_distrust(room: Room, expect_message) -> None:
    """At every step each node's certificate must be good in the eyes of every other one."""
    holds = {node: join(room.token(node=node, witness=node == "n3"), node, node == "n3") for node in ("n1", "n2", "n3")}
    held = {node: (w.certificate, w.authorities, key) for node, (w, key) in holds.items()}
    first = room.keep.bundle()
    room.keep.begin_rotation()
    with pytest.raises(Exception) as raised:
        room.keep.begin_rotation()
    expect_message(raised.value)
    phases = []
    for _ in range(5):
        for node, (certificate, authorities, key) in list(held.items()):
            pair = CertificateAndKey(pem=key + certificate)
            ask = IssuerClient(("127.0.0.1", room.port), "mail", authorities, pair)
            orders = ask(CheckCertificates(trusts=fingerprints(authorities)), CertificateInstructions)
            if orders.renew:
                key, request = new_request("mail", node)  # noqa: PLW2901
                certificate = ask(Renew(request=request), Renewed).certificate  # noqa: PLW2901
            held[node] = (certificate, orders.authorities, key)
            phases.append(room.keep.state.phase)
            for one, (shown, _, _) in held.items():
                for other, (_, trusted, _) in held.items():
                    assert good(shown, trusted), f"{other} would not believe {one} in phase {phases[-1]}"
    assert list(dict.fromkeys(phases)) == [RotationPhase.INTRODUCING, RotationPhase.CHANGING, RotationPhase.SETTLED]
    assert {authorities for _, authorities, _ in held.values()} == {room.keep.bundle()} != {first}
    assert not (room.keep.folder / "1").exists(), "the old key is gone"
    assert room.told().count('"what": "authority"') == 2


def test_what_a_former_authority_has_certified_is_refused_at_once(room: Room, expect_message) -> None:
    """By the process that was running when it was forgotten as well: a stolen certificate must not outlive a change."""
    welcome, key = join(room.token(), "n2")
    stolen = CertificateAndKey(pem=key + welcome.certificate)
    room.keep.begin_rotation()
    room.keep.advance_rotation(())
    room.keep.advance_rotation(())
    assert room.keep.state.phase is RotationPhase.SETTLED
    for _ in range(2):  # the first one meets a context of before; after it there is a new one
        ask = IssuerClient(("127.0.0.1", room.port), "mail", welcome.authorities + room.keep.bundle(), stolen)
        with pytest.raises(IssuerError):
            ask(Renew(request=new_request("mail", "n2")[1]), Renewed)
    assert '"what": "renewed"' not in room.told()
    expect_message([line["reason"] for line in map(json.loads, room.told().splitlines()) if "reason" in line][:1], "n2")


def test_a_node_that_is_away_holds_the_change_up(room: Room) -> None:
    held = {node: join(room.token(node=node), node) for node in ("n1", "n2")}
    room.keep.begin_rotation()
    for _ in range(3):
        for welcome, key in held.values():
            member(room, welcome, key)(
                CheckCertificates(trusts=fingerprints(room.keep.bundle())), CertificateInstructions
            )
    assert room.keep.state.phase is RotationPhase.INTRODUCING
    assert room.keep.waiting_for(("n1", "n2", "n3")) == ("n3",)


def test_a_change_that_was_cut_off_can_begin_again(tmp_path: Path) -> None:
    keep = CaStore(tmp_path / "keep")
    keep.create("mail")
    create_authority(tmp_path / "keep" / "2", "mail")  # and then the power went
    assert len(keep.trusted_certificates()) == 1
    keep.begin_rotation()
    assert len(keep.trusted_certificates()) == 2


def fingerprints(bundle: str) -> tuple[str, ...]:
    return tuple(fingerprint(c) for c in x509.load_pem_x509_certificates(bundle.encode()))


def good(certificate: str, authorities: str) -> bool:
    loaded = x509.load_pem_x509_certificate(certificate.encode())
    for authority in x509.load_pem_x509_certificates(authorities.encode()):
        if loaded.issuer == authority.subject and issuer._is_signed_by(loaded, authority):
            return True
    return False
