"""Fetch and check the TLS certificates that clients receive at the floating or public addresses."""

import ssl
from datetime import UTC, datetime

from cryptography import x509
from msgspec.structs import replace

from hamail.admin.doctor.dns.host_records import moving_names, service_hostnames
from hamail.core.model.node_report import MailPort, floating_addresses, offered_ports, public_addresses
from hamail.monitoring.probe import connection, delivery_check
from hamail.monitoring.probe.connection import DELIVERY_PROTOCOLS, GREETING_BYTES_MAX, UNVERIFIED_TLS, ProbedService
from hamail.services.base.checks import CheckResults, Findings, ServedCertificate, fail, ok, unknown, warn
from hamail.services.mail.certificate_names import dns_names, matches_host
from hamail.system.mail_client import join_endpoint

TIMEOUT_S = 10.0
# For each protocol, the command that starts TLS, and the beginning of a successful reply.
STARTTLS = {"imap": (b"a STARTTLS\r\n", b"a OK"), "pop3": (b"STLS\r\n", b"+OK")}


def fetch_all(findings: Findings) -> dict[str, ServedCertificate]:
    """Fetch the certificate of each mail service at each floating address. A key looks like "SMTP 10.0.0.100:25"."""
    certificates = {}
    owners = {view.name: view.owner or "" for view in findings.status.groups} if findings.status else {}
    for group in findings.spec.groups.values():
        owner = owners.get(group.name, "")
        public_ips = findings.addresses_of_single_server(owner)[:1] or public_addresses(findings.spec, group, owner)
        for ports_of_service in offered_ports(group, findings.reports.values(), public_ips).values():
            for address in floating_addresses(group) or public_ips:
                ports_at_address = [port for port in ports_of_service if port.address == address]
                if not ports_at_address:
                    continue
                usable_port = connection.first_usable_port(ports_at_address)
                served = fetch(usable_port) if usable_port else ServedCertificate(why=connection.UNTRUSTED_PROXY_TEXT)
                named_port = usable_port or ports_at_address[0]
                use = "SMTP" if named_port.service in DELIVERY_PROTOCOLS else "IMAP"
                certificates[_endpoint_label(named_port)] = replace(served, use=use)
    return certificates


def _endpoint_label(port: MailPort) -> str:
    protocol = "SMTP" if port.service in DELIVERY_PROTOCOLS else port.service.removesuffix("s").upper()
    return f"{protocol} {join_endpoint(port.address, port.number)}"


def fetch(port: MailPort) -> ServedCertificate:
    fetcher = _fetch_smtp if port.service in DELIVERY_PROTOCOLS else _fetch_imap_or_pop3
    try:
        return fetcher(connection.service_for_port(port), TIMEOUT_S + port.delay_s)
    except (OSError, ValueError) as error:
        return ServedCertificate(why=f"does not answer: {error}")


def _fetch_smtp(service: ProbedService, timeout_s: float) -> ServedCertificate:
    with delivery_check.open_smtp(service, UNVERIFIED_TLS, service.host, timeout_s) as link:
        if link.has_extn("starttls"):
            link.starttls(context=UNVERIFIED_TLS)
        return _peer_certificate(link.sock)


def _fetch_imap_or_pop3(service: ProbedService, timeout_s: float) -> ServedCertificate:
    with delivery_check.connect(service, timeout_s, UNVERIFIED_TLS, service.host) as sock, sock.makefile("rb") as lines:
        # The connection has begun unencrypted, so ask the server to start TLS.
        if not service.protocol.tls:
            command, success_prefix = STARTTLS[service.name]
            if not lines.readline(GREETING_BYTES_MAX).startswith(service.protocol.greeting):
                return ServedCertificate(why="does not answer with a greeting")
            sock.sendall(command)
            answer = lines.readline(GREETING_BYTES_MAX)
            # Skip a late IMAP greeting to get the reply to STARTTLS. The greeting is late if Dovecot first sends the
            # line "Waiting for authentication process", which the code above mistakes for the greeting.
            if answer.startswith(b"* OK"):
                answer = lines.readline(GREETING_BYTES_MAX)
            if answer.startswith(success_prefix):
                with UNVERIFIED_TLS.wrap_socket(sock) as encrypted:
                    return _peer_certificate(encrypted)
        return _peer_certificate(sock)


def _peer_certificate(sock: object) -> ServedCertificate:
    if isinstance(sock, ssl.SSLSocket):
        return ServedCertificate(der=sock.getpeercert(binary_form=True))
    return ServedCertificate(why="offers no STARTTLS")


def check_served_certificates(findings: Findings) -> CheckResults:
    """Check that clients receive the configured certificate, and that it is unexpired and names the mail host."""
    # This maps "SMTP" and "IMAP" to the certificate that the servers' settings name for them.
    configured = {
        use: certificate_facts.der
        for machine in findings.machines().values()
        for use, certificate_facts in machine.certificates.items()
        if certificate_facts.der
    }
    for endpoint, served in findings.served.items():
        if served.der is None:
            yield unknown(endpoint, served.why)
            continue
        try:
            certificate = x509.load_der_x509_certificate(served.der)
        except ValueError as error:
            yield fail(endpoint, f"serves a certificate that cannot be read: {error}", "put a valid one there")
            continue
        names = dns_names(certificate)
        expires_at = certificate.not_valid_after_utc
        expected_names = [findings.dns.hostname] if findings.dns else []
        # Without a floating address, both servers use this certificate, but each has its own name.
        if findings.dns and findings.public_addresses() and not findings.vips() and not findings.spec.is_single:
            expected_names = (
                service_hostnames(findings, findings.dns) if served.use == "SMTP" else moving_names(findings)
            )
        missing_names = " and ".join(
            host for host in expected_names if host and not any(matches_host(name, host) for name in names)
        )
        if expires_at <= datetime.fromtimestamp(findings.at_ms / 1000, UTC):
            yield fail(
                endpoint,
                f"its certificate expired on {expires_at:%Y-%m-%d}",
                f"renew it{findings.on_each_server}, and reload",
            )
        elif missing_names:
            text = f"its certificate is for {', '.join(names) or 'no name'}, not for {missing_names}"
            yield warn(endpoint, text, f"get one that names {missing_names}")
        elif served.use in configured and configured[served.use] != served.der:
            yield warn(endpoint, "does not serve the configured certificate", "reload the service; see what renewed it")
        else:
            yield ok(endpoint, f"serves the certificate for {', '.join(names[:3]) or 'no name'}")
