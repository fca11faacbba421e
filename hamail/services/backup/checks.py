"""Doctor's facts and rules about backups. No finding is a failure, because a failover does not depend on backups."""

import hashlib
import os
import re
import shlex
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.machine_facts import LINES_MAX, ProgramFacts
from hamail.ocf.parameters import BadParameter
from hamail.services.backup.settings import AGENT_NAME, FIRST, SECRETS, read_policy, secret_file
from hamail.services.base.checks import CheckResults, Findings, check, ok, unknown, warn
from hamail.services.dovecot.facts import config_file
from hamail.services.filesystem.settings import file_systems
from hamail.services.mail import shared_files
from hamail.services.postfix.facts import config_folders
from hamail.system.host import is_below
from hamail.system.programs import is_installed, read_head
from hamail.system.safe_walk import BACKUP_FOLDER
from hamail.system.text.files import read_text
from hamail.system.timed_probe import ProbeFailed, ProbeHung, run_with_deadline

FACTS = "backup"  # The key in MachineFacts.programs. A release that cannot make backups does not send it.
# The other facts are the secrets' digests.
RESTIC = "restic"
KEYS = "keys"
LAZY = "lazy_expunge_only_last_instance"
UNUSED = "unused_snapshots"
UNUSED_S = 8 * 86_400  # Another backup tool may take the snapshot only once a week.


def digest(assignments: Iterable[str]) -> str:
    """Two bytes are enough to notice that two secrets differ, and too few to confirm a guessed password."""
    return hashlib.sha256(repr(sorted(assignments)).encode()).hexdigest()[:4]


def collect_facts(groups: tuple[GroupSpec, ...]) -> ProgramFacts:
    found = {RESTIC: "installed"} if is_installed("restic") else {}
    for file in sorted(SECRETS.glob(f"{FIRST}*")):
        with suppress(ValueError):
            words = shlex.split(read_text(file, secret=True), comments=True)
            if not file.suffix and any(word.startswith("RESTIC_REPOSITORY=") for word in words):
                found[file.name] = digest(word for word in words if word != "export")
    resources = [one for group in groups for one in group.resources]
    if any(one.agent == AGENT_NAME for one in resources):
        mounts = [one.parameters["directory"] for one in resources if "directory" in one.parameters]
        files = [
            file
            for folder in config_folders(groups)
            for file in shared_files.postfix_files(folder, mounts, for_backup=True)
        ]
        files += shared_files.dovecot_files(config_file(groups), mounts, for_backup=True)
        text = "\n".join(read_head(file) for file in files if file.suffix in (".cf", ".conf", ".ext"))
        text = re.sub(r"(?m)^[ \t]*#.*", "", text)
        found[KEYS] = "\n".join(_keys_left_out(text, files, mounts)[:LINES_MAX])
        found[LAZY] = "yes" if re.search(rf"\b{LAZY}\s*=\s*yes", text) else ""
    with suppress(ProbeFailed, ProbeHung):
        if unused := run_with_deadline(lambda: "\n".join(_unused_snapshots(groups)), 2):
            found[UNUSED] = unused
    return ProgramFacts(settings=found)


def _unused_snapshots(groups: tuple[GroupSpec, ...]) -> list[str]:
    """Return the snapshots that nothing renews any longer. This reads the storage, which may hang."""
    without = tuple(group for group in groups if all(one.agent != AGENT_NAME for one in group.resources))
    files = (Path(mount, BACKUP_FOLDER, "marks") for _, mount in file_systems(without).values())  # Each run writes it.
    return [str(file.parent) for file in files if file.exists() and time.time() - file.stat().st_mtime > UNUSED_S]


def _keys_left_out(settings: str, saved: list[Path], mounts: list[str]) -> list[str]:
    """Return the private keys that the settings name, unless they are in /etc, on the storage, or among `saved`."""
    named = set(re.findall(r"(?<![\w/.}-])/[^\s,;:\"'<>]+", " ".join(re.findall(r"(?im)^.*(?:key|chain).*", settings))))
    real = {os.path.realpath(path) for path in named if not any(is_below(path, mount) for mount in mounts)}
    covered = ["/etc", *mounts, *map(os.path.realpath, saved)]
    left = (Path(path) for path in sorted(real) if not any(is_below(path, top) for top in covered))
    return [str(file) for file in left if file.is_file() and "PRIVATE KEY" in read_head(file)]


def _facts_by_node(f: Findings, group: str) -> dict[str, dict[str, str]]:
    return {node: facts.settings for node in f.spec.groups[group].nodes if (facts := f.program_facts(node, FACTS))}


@check(
    "backup-ready",
    "whether there are backups, and whether each mail server has restic and the same secret",
    "deleted or damaged mail cannot be restored, or backups end with the next move",
)
def check_ready(f: Findings) -> CheckResults:
    resources = f.resources(AGENT_NAME)
    for group in sorted(f.spec.groups.keys() - {group for group, _ in resources}):
        stored = any(name == group for name, _ in f.resources("hamail:filesystem", "heartbeat:Filesystem"))
        if stored and not (f.backup_reported or f.before_start):
            remedy = "hamailctl backup setup REPOSITORY, or report your own backups: hamailctl backup done"
            yield unknown(group, "no backup is set up or reported, and a failover does not undo a deletion", remedy)
    for node in f.mail_nodes():
        found = f.program_facts(node, FACTS)
        for folder in found.settings.get(UNUSED, "").splitlines() if found else ():
            text = f"no backup uses the snapshot in {folder} any longer, and it keeps deleted mail on the disk"
            yield warn(node, text, f"on {node}: rm -r {shlex.quote(folder)}")
    for group, resource in resources:
        facts = _facts_by_node(f, group)
        file = secret_file(resource.name)
        command = "hamailctl backup setup" + (f" --name {resource.name}" if resource.name != FIRST else "")
        digests = {node: found[file.name] for node, found in facts.items() if file.name in found}
        remedy = f"on {min(digests)}: {command}" if digests else f"{command} --secret COPY"
        results = [warn(node, "restic is not installed", remedy) for node in facts if RESTIC not in facts[node]]
        results += [warn(node, f"the secret {file} is missing", remedy) for node in facts if node not in digests]
        if len(set(digests.values())) > 1:
            text = f"{file} is not the same on {' and '.join(digests)}"
            results.append(warn(group, text, f"on the server with the right one: {command} --replace"))
        silent = (node for node in f.spec.groups[group].nodes if node not in facts)
        results += [unknown(node, "it has sent no facts about backups") for node in silent]
        yield from results or [ok(f"{group}/{resource.name}", "each mail server has restic and the same secret")]


@check(
    "backup-contents",
    "private keys that the mail services name and the backup leaves out; lazy_expunge_only_last_instance",
    "restored mail cannot be decrypted, or Dovecot no longer keeps deleted mail",
)
def check_contents(f: Findings) -> CheckResults:
    for group, resource in f.resources(AGENT_NAME):
        also = []
        results = []
        with suppress(BadParameter):
            also = read_policy(resource.parameters).also
        for node, facts in _facts_by_node(f, group).items():
            for key in facts.get(KEYS, "").splitlines():
                if not any(is_below(key, path) for path in also):
                    remedy = f"add it to the parameter `also` of {group}/{resource.name}: hamailctl config edit"
                    results.append(warn(node, f"the backup leaves out the key {key}", remedy))
            dovecot = f.settings_by_node("dovecot").get(node, {})
            if facts.get(LAZY) and not dovecot.get("mail_location", dovecot.get("mail_driver", "")).startswith("mdbox"):
                text = "Dovecot does not keep deleted mail, because it counts the snapshot's link as another copy"
                results.append(warn(node, text, f"set {LAZY} = no"))
        if _facts_by_node(f, group):
            yield from results or [ok(f"{group}/{resource.name}", "no key was found that the backup leaves out")]


CHECKS = (check_ready, check_contents)
