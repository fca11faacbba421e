"""Doctor's facts and rules about backups. No finding is a failure, because a failover does not depend on backups.

For `hamailctl doctor`, each node runs `collect_facts`, and the checks then compare the results. A repository's secret
is the file with its address and password.
"""

import re
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from hamail.core.model import stack_backups
from hamail.core.model.cluster_spec import GroupSpec, ResourceSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.machine_facts import LINES_MAX, ProgramFacts
from hamail.ocf.parameters import BadParameter
from hamail.services.backup import restic_versions, secret_format, snapshot_folder
from hamail.services.backup.settings import FIRST, SECRETS, read_policy, secret_file, setup_command
from hamail.services.base.checks import CheckResults, Findings, check, ok, unknown, warn
from hamail.services.dovecot.facts import config_file
from hamail.services.postfix.facts import config_folders
from hamail.services.shared_settings import shared_files
from hamail.system.host import is_below
from hamail.system.programs import ProgramError, is_installed, output, read_head
from hamail.system.real_paths import real_path
from hamail.system.text.shell import shell_words
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

FACTS = "backup"  # The key in MachineFacts.programs. A release that cannot make backups does not send it.
# The keys of the facts. In addition, the digest of each secret is stored under the name of the secret's file.
RESTIC = "restic"
RESTIC_VERSION = "restic_version"
KEYS = "keys"  # The private keys that a backup would leave out, one on each line.
LAZY = "lazy_expunge_only_last_instance"  # The name of a setting of Dovecot, and of the fact whether it is on.
UNUSED = "unused_snapshots"  # The snapshot folders that nothing renews any longer, one on each line.
UNUSED_S = 8 * 86_400  # A snapshot counts as unused at this age. Another backup tool may renew it only once a week.
STORAGE_READ_S = 2


def collect_facts(groups: tuple[GroupSpec, ...]) -> ProgramFacts:
    """Collect this node's facts about restic, the secrets, keys that backups leave out, and unused snapshots."""
    facts = {name: secret_format.digest_of(secret) for name, secret in installed_secrets().items()}
    if is_installed("restic"):
        facts[RESTIC] = "installed"
        with suppress(ProgramError):
            facts[RESTIC_VERSION] = restic_versions.version_in(output("restic", "version"))
    if any(GroupParts(group).backups for group in groups):
        facts.update(_content_facts(groups))
    with suppress(ProbeFailed, ProbeHung):
        unused = run_with_deadline(lambda: "\n".join(_unused_snapshots(groups)), STORAGE_READ_S)
        if unused:
            facts[UNUSED] = unused
    return ProgramFacts(settings=facts)


def installed_secrets() -> dict[str, dict[str, str]]:
    """Return each usable secret by its file's name. A file with a suffix is a draft, or a secret that was replaced."""
    secrets = {}
    # The name of each backup secret begins with FIRST, which is "backup".
    for file in sorted(SECRETS.glob(f"{FIRST}*")):
        if not file.suffix:
            with suppress(secret_format.BadSecret):
                secrets[file.name] = secret_format.read(file)
    return secrets


def _mount_points(group: GroupSpec) -> list[str]:
    return [file_system.directory for file_system in GroupParts(group).file_systems]


def _content_facts(groups: tuple[GroupSpec, ...]) -> dict[str, str]:
    """Return the private keys that a backup would leave out, and whether Dovecot's setting LAZY is on."""
    # Only the mail on a plain disk is backed up, so a key elsewhere on it does not count as saved.
    mounts = [disk.directory for group in groups for disk in GroupParts(group).file_systems if not disk.is_plain]
    files = []
    for folder in config_folders(groups):
        files += shared_files.postfix_files(folder, mounts, for_backup=True)
    files += shared_files.dovecot_files(config_file(groups), mounts, for_backup=True)
    config_text = "\n".join(read_head(file) for file in files if file.suffix in (".cf", ".conf", ".ext"))
    settings = re.sub(r"(?m)^[ \t]*#.*", "", config_text)
    return {
        KEYS: "\n".join(_keys_left_out(settings, files, mounts)[:LINES_MAX]),
        LAZY: "yes" if re.search(rf"\b{LAZY}\s*=\s*yes", settings) else "",
    }


def _unused_snapshots(groups: tuple[GroupSpec, ...]) -> list[str]:
    """Return the snapshots that nothing renews any longer. This reads the storage, which may hang."""
    unused = []
    for group in groups:
        if GroupParts(group).backups:
            continue
        for mount in _mount_points(group):
            marks = Path(mount, snapshot_folder.FOLDER, snapshot_folder.MARKS)
            if marks.exists() and time.time() - marks.stat().st_mtime > UNUSED_S:
                unused.append(str(marks.parent))
    return unused


def _is_below_any(path: str, folders: Iterable[str]) -> bool:
    return any(is_below(path, folder) for folder in folders)


def _keys_left_out(settings: str, saved: list[Path], mounts: list[str]) -> list[str]:
    """Return the private keys that the settings name, unless they are in /etc, on the storage, or among `saved`."""
    key_lines = re.findall(r"(?im)^.*(?:key|chain).*", settings)
    # Find the absolute paths in these lines, such as /srv/tls/mail.key.
    named_paths = re.findall(r"(?<![\w/.}-])/[^\s,;:\"'<>]+", " ".join(key_lines))
    resolved = {real_path(path) for path in named_paths if not _is_below_any(path, mounts)}
    covered = ["/etc", *mounts, *map(real_path, saved)]
    left_out = [Path(path) for path in sorted(resolved) if not _is_below_any(path, covered)]
    return [str(file) for file in left_out if file.is_file() and "PRIVATE KEY" in read_head(file)]


def _facts_by_node(findings: Findings, group: str) -> dict[str, dict[str, str]]:
    by_node = {}
    for node in findings.spec.groups[group].nodes:
        facts = findings.program_facts(node, FACTS)
        if facts:
            by_node[node] = facts.settings
    return by_node


def _backups(findings: Findings) -> Iterator[tuple[str, ResourceSpec]]:
    """Yield each backup resource with the name of its group."""
    for name, group in sorted(findings.spec.groups.items()):
        for resource in GroupParts(group).backups:
            yield name, resource


@check(
    "backup-ready",
    "whether there are backups, and whether each mail server has a known restic and the same secret",
    "deleted or damaged mail cannot be restored, or backups end with the next move",
)
def check_ready(findings: Findings) -> CheckResults:
    yield from _groups_without_backups(findings)
    yield from _snapshots_without_backups(findings)
    for group, resource in _backups(findings):
        results = list(_servers_not_ready(findings, group, resource.name))
        yield from results or [ok(f"{group}/{resource.name}", "each mail server has restic and the same secret")]


def _groups_without_backups(findings: Findings) -> CheckResults:
    if findings.before_start:
        return
    groups = [group for _, group in sorted(findings.spec.groups.items())]
    for group in stack_backups.groups_without_backups(groups, is_reported=findings.backup_reported):
        remedy = "hamailctl backup setup REPOSITORY, or report your own backups: hamailctl backup done"
        risk = "lost mail cannot be restored" if findings.spec.is_single else "a failover does not undo a deletion"
        yield unknown(group.name, f"no backup is set up or reported, and {risk}", remedy)


def _snapshots_without_backups(findings: Findings) -> CheckResults:
    for node in findings.mail_nodes():
        facts = findings.program_facts(node, FACTS)
        if facts is None:
            continue
        for folder in facts.settings.get(UNUSED, "").splitlines():
            text = f"no backup uses the snapshot in {folder} any longer, and it keeps deleted mail on the disk"
            yield warn(node, text, f"on {node}: rm -r {shell_words(folder)}")


def _servers_not_ready(findings: Findings, group: str, resource: str) -> CheckResults:
    by_node = _facts_by_node(findings, group)
    file = secret_file(resource)
    command = setup_command(resource)
    digests = {node: facts[file.name] for node, facts in by_node.items() if file.name in facts}
    remedy = f"on {min(digests)}: {command}" if digests else f"{command} --secret COPY"
    for node, facts in by_node.items():
        if RESTIC not in facts:
            yield warn(node, "restic is not installed", remedy)
        if RESTIC_VERSION in facts and not restic_versions.is_known(facts[RESTIC_VERSION]):
            cause = restic_versions.describe_unknown(facts[RESTIC_VERSION])
            yield warn(node, f"{cause}, so a search through the backups is slow", f"on {node}: upgrade hamail")
        if node not in digests:
            yield warn(node, f"the secret {file} is missing or damaged", remedy)
    if len(set(digests.values())) > 1:
        text = f"{file} is not the same on {' and '.join(digests)}"
        yield warn(group, text, f"on the server with the right one: {command} --replace")
    for node in findings.spec.groups[group].nodes:
        if node not in by_node:
            yield unknown(node, "it has sent no facts about backups")


@check(
    "backup-contents",
    "private keys that the mail services name and the backup leaves out; lazy_expunge_only_last_instance",
    "restored mail cannot be decrypted, or Dovecot no longer keeps deleted mail",
)
def check_contents(findings: Findings) -> CheckResults:
    for group, resource in _backups(findings):
        if _facts_by_node(findings, group):
            results = list(_content_problems(findings, group, resource))
            yield from results or [ok(f"{group}/{resource.name}", "no key was found that the backup leaves out")]


def _content_problems(findings: Findings, group: str, resource: ResourceSpec) -> CheckResults:
    try:
        also = read_policy(resource.parameters).also
    except BadParameter:
        also = []
    for node, facts in _facts_by_node(findings, group).items():
        for key in facts.get(KEYS, "").splitlines():
            if not _is_below_any(key, also):
                remedy = f"add it to the parameter `also` of {group}/{resource.name}: hamailctl config edit"
                yield warn(node, f"the backup leaves out the key {key}", remedy)
        dovecot = findings.settings_by_node("dovecot").get(node, {})
        mail_format = dovecot.get("mail_location", dovecot.get("mail_driver", ""))
        if facts.get(LAZY) and not mail_format.startswith("mdbox"):
            text = "during a backup, Dovecot does not keep deleted mail, as it counts the snapshot's link as a copy"
            yield warn(node, text, f"set {LAZY} = no")


CHECKS = (check_ready, check_contents)
