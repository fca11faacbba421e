"""Check that users, certificates, configuration files and versions match on all nodes, and that keys are private.

Without these checks, a difference between the nodes often shows only after mail has moved to another node.
"""

import hashlib
from datetime import UTC, datetime
from pathlib import PurePath

from cryptography import x509

from hamail.core.model.base import KEY_GROUP
from hamail.core.model.group_parts import folders_of, is_auxiliary, is_basic_mail_resource, is_stack
from hamail.core.model.resource_kinds import service_resources
from hamail.services.base.checks import CheckResults, Findings, fail, format_by_node, ok, unknown, warn
from hamail.services.containers.facts import has_only_stacks
from hamail.system.text import lists
from hamail.system.text.shell import shell_words

EXPIRY_WARN_DAYS = 21
EXPIRY_FAIL_DAYS = 2
FILES_SHOWN_MAX = 6
# System users whose ids may differ between nodes if hamail does not manage their service (such as PostgreSQL), because
# the service's files then never move to another node.
NODE_LOCAL_USERS = ("_rspamd", "postgres", "mysql")


def check_users(findings: Findings) -> CheckResults:
    """Check that users and groups have the same ids on all nodes, because files store their owner as a number."""
    yield from findings.results_for_missing_facts()
    machines = findings.machines()
    if len(machines) < 2 or _runs_only_containers(findings):
        return
    mismatch = False
    resources = [resource for group in findings.spec.groups.values() for resource in group.resources]
    # A unit with its own folders needs no equal ids, because the folders get the ids of the node that mounts them.
    only_mail = all(
        is_basic_mail_resource(resource) or is_auxiliary(resource) or folders_of(resource) for resource in resources
    )
    # These users' ids may differ, because no resource moves their files between the nodes.
    exempt_users = {
        name for name in NODE_LOCAL_USERS if only_mail and all(name in machine.users for machine in machines.values())
    }
    for name in sorted({name for machine in machines.values() for name in machine.users} - exempt_users):
        ids = {
            node: f"{machine.users[name].uid}:{machine.users[name].gid}"
            for node, machine in machines.items()
            if name in machine.users
        }
        missing = [node for node in machines if node not in ids]
        if len(set(ids.values())) > 1:
            mismatch = True
            remedy = f"give {name} the same ids everywhere (usermod -u, groupmod -g), and chown its files"
            yield fail(
                f"user {name}",
                f"has different ids on each node ({format_by_node(ids)}): it cannot read its files",
                remedy,
            )
        elif missing:
            mismatch = True
            text = f"exists on {' and '.join(ids)}, not on {' and '.join(missing)}"
            uid, _, _ = next(iter(ids.values())).partition(":")
            remedy = f"on {missing[0]}: useradd --system --uid {uid} {shell_words(name)}"
            yield warn(f"user {name}", text, remedy)
    for name in sorted({name for machine in machines.values() for name in machine.groups} - exempt_users):
        numbers = {node: machine.groups[name] for node, machine in machines.items() if name in machine.groups}
        if len(set(numbers.values())) > 1:
            mismatch = True
            remedy = f"groupmod -g NUMBER {shell_words(name)} on one of them, and chgrp its files"
            yield fail(f"group {name}", f"has a different id on each node ({format_by_node(numbers)})", remedy)
    if not mismatch:
        yield ok("users", f"{len(machines[min(machines)].users) - len(exempt_users)} users have the same ids")


def _runs_only_containers(findings: Findings) -> bool:
    """True if the groups have no service but stacks, whose users are defined in their images."""
    services = [
        resource
        for group in findings.spec.groups.values()
        for resource in group.resources
        if resource.name in service_resources(group.resources)
    ]
    return bool(services) and all(map(is_stack, services))


def check_certificates(findings: Findings) -> CheckResults:
    """Check that all nodes have the same valid certificate, so that clients see no change when mail moves."""
    if has_only_stacks(findings.spec.groups.values()):
        return  # A stack's certificate moves with it.
    yield from findings.results_for_missing_facts()
    machines = findings.machines()
    uses = sorted({use for machine in machines.values() for use in machine.certificates})  # A use is "SMTP" or "IMAP".
    for use in uses:
        certificates = {
            node: machine.certificates[use] for node, machine in machines.items() if use in machine.certificates
        }
        unusable = {node: certificate for node, certificate in certificates.items() if certificate.problem}
        for node, certificate in unusable.items():
            yield fail(
                f"{use} on {node}", f"{certificate.path} {certificate.problem}", f"put the certificate there on {node}"
            )
        missing = [node for node in machines if node not in certificates]
        for node in missing:
            text = f"has no certificate configured, while {' and '.join(certificates)} has"
            yield fail(f"{use} on {node}", text, "configure TLS the same way on both")
        if unusable or missing:
            continue
        fingerprints = {
            node: hashlib.sha256(certificate.der).hexdigest()[:16] for node, certificate in certificates.items()
        }
        if len(set(fingerprints.values())) > 1:
            text = (
                f"the nodes have different certificates ({format_by_node(fingerprints)}): "
                "clients may refuse the other one"
            )
            yield fail(use, text, "copy certificate and key to both, and renew them together")
        elif len(certificates) > 1 or findings.spec.is_single:
            yield from _check_expiry(findings, use, next(iter(certificates.values())).der)
    if not uses and machines:
        yield unknown("TLS", "neither SMTP nor IMAP is configured with a certificate")


def _check_expiry(findings: Findings, use: str, der: bytes) -> CheckResults:
    try:
        certificate = x509.load_der_x509_certificate(der)
    except ValueError as error:
        yield fail(use, f"the certificate cannot be read: {error}", "put a valid one there")
        return
    days = (certificate.not_valid_after_utc - datetime.fromtimestamp(findings.at_ms / 1000, UTC)).days
    until = certificate.not_valid_after_utc.strftime("%Y-%m-%d")
    if days < EXPIRY_FAIL_DAYS:
        yield fail(use, f"the certificate expires on {until}", f"renew it{findings.on_each_server}")
    elif days < EXPIRY_WARN_DAYS:
        yield warn(use, f"the certificate expires on {until}, in {days} days", f"renew it{findings.on_each_server}")
    else:
        what = "the certificate is" if findings.spec.is_single else "the same certificate on all nodes,"
        yield ok(use, f"{what} valid until {until}")


def check_configuration_files(findings: Findings) -> CheckResults:
    if has_only_stacks(findings.spec.groups.values()):
        return  # A stack's settings move with it.
    yield from findings.results_for_missing_facts()
    machines = findings.machines()
    if len(machines) < 2:
        return
    if len({findings.reports[node].version for node in machines}) > 1:
        yield unknown("configuration", "the files are compared only between nodes with the same version of hamail")
        return
    if _different_releases(findings):
        yield unknown("configuration", "the files are compared only between nodes with the same operating system")
        return
    files = {node: machine.files for node, machine in machines.items()}
    names = sorted({name for digests in files.values() for name in digests})
    different = [name for name in names if len({digests.get(name, "") for digests in files.values()}) > 1]
    left_out = max(machine.files_left_out for machine in machines.values())
    if different:
        shown = lists.some_of(different, FILES_SHOWN_MAX)
        text = f"not the same on {' and '.join(sorted(machines))}: {shown}"
        yield warn("configuration", text, "make them equal: hamailctl sync")
    elif left_out:
        yield unknown("configuration", f"{len(names)} files are the same; {left_out} more were not compared")
    elif names:
        yield ok("configuration", f"{len(names)} files of the mail programs are the same")
    else:
        yield unknown("configuration", "no configuration of a mail program was found")


def check_private_keys(findings: Findings) -> CheckResults:
    exposed = {node: report.exposed_key for node, report in sorted(findings.reports.items()) if report.exposed_key}
    for node, key in exposed.items():
        remedy = f"on {node}: chgrp -R {KEY_GROUP} {shell_words(PurePath(key).parent)}"
        yield fail(node, f"every member of the group hamail can read {key}", remedy)
    if not exposed and not findings.before_start:
        yield ok("keys", "no node reports that its key is exposed")


def _different_releases(findings: Findings) -> dict[str, str]:
    """Return each mail server's release of the operating system, or {} unless they are known to differ."""
    reported = {node: findings.reports[node].os_release for node in findings.machines()}
    releases = {node: release for node, release in reported.items() if release}
    return releases if len(set(releases.values())) > 1 else {}


def check_python(findings: Findings) -> CheckResults:
    outdated = {node: report.outdated_python for node, report in findings.reports.items() if report.outdated_python}
    for node, python in sorted(outdated.items()):
        text = f"runs hamail with {python}, which is no longer the system's Python, and which apt may remove"
        yield warn(node, text, f"on {node}: make a new Python environment, and install hamail from it")
    if not outdated and not findings.before_start:
        yield ok("Python", "no node reports that hamail depends on an outdated Python")


def check_versions(findings: Findings) -> CheckResults:
    if releases := _different_releases(findings):
        text = f"has different releases ({format_by_node(releases)})"
        yield warn("the operating system", text, "upgrade the older server; until then, change each setting on both")
    hamail_versions = {node: report.version for node, report in findings.reports.items() if report.version}
    if len(set(hamail_versions.values())) > 1:
        yield warn(
            "hamail",
            f"has different versions ({format_by_node(hamail_versions)})",
            "upgrade all nodes to the newest version",
        )
    for program, key in (("postfix", "mail_version"), ("dovecot", "dovecot_version")):
        versions = {}
        for node in findings.machines():
            facts = findings.program_facts(node, program)
            if facts is not None and facts.settings.get(key):
                versions[node] = facts.settings[key]
        if len(set(versions.values())) > 1:
            text = f"has different versions ({format_by_node(versions)})"
            yield warn(program.capitalize(), text, "install the same version on both nodes, on the spare first")
        elif len(versions) > 1:
            yield ok(program.capitalize(), f"{next(iter(versions.values()))} on {' and '.join(sorted(versions))}")
