"""Check that replication is set up to lose no acknowledged write, and that all nodes run matching versions."""

from collections.abc import Iterator

from msgspec.structs import replace

from hamail.config.rules.fencing import UNBOUNDED_LOSS_REASON, resources_with_unbounded_loss
from hamail.core.model.cluster_spec import GroupSpec, RequiredProof
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.machine_facts import DovecotSurvey, MachineFacts, PostfixSurvey, unpack_survey
from hamail.services.base.checks import CheckResults, Findings, fail, format_by_node, ok, unknown, values_differ, warn

UNPROTECTED = 'with requires = "copies", a lost server could go on writing there after the failover'


def check_replication_settings(findings: Findings) -> CheckResults:
    for group, name, facts_by_node in findings.replica_facts():
        for node in findings.spec.groups[group].nodes:
            subject = f"{group}/{name} on {node}"
            facts = facts_by_node.get(node)
            if facts is None:
                yield unknown(subject, findings.why_no_machine_facts(node))
            elif facts.problem:
                yield unknown(subject, facts.problem)
            elif not facts.mistakes:
                yield ok(subject, "is set up as hamail needs it")
            if facts:
                for mistake in facts.mistakes:
                    verdict = fail if mistake.unsafe else warn
                    yield verdict(subject, mistake.text, f"on {node}: {mistake.remedy}")


def check_versions(findings: Findings) -> CheckResults:
    for group, name, facts_by_node in findings.replica_facts():
        subject = f"{group}/{name}"
        known = {node: facts.version for node, facts in facts_by_node.items() if facts.version}
        if len(known) < 2:
            yield unknown(subject, "fewer than two nodes have reported their version")
        elif not values_differ(known):
            yield ok(subject, f"version {min(known.values())} on {' and '.join(sorted(known))}")
        elif values_differ({node: version.partition(".")[0] for node, version in known.items()}):
            text = (
                f"has a different major version on each node ({format_by_node(known)}): a copy may be unable to follow"
            )
            yield fail(subject, text, "install the same version on all nodes")
        else:
            yield warn(
                subject, f"has a different version on each node ({format_by_node(known)})", "upgrade the older one"
            )


def check_data_is_mirrored(findings: Findings) -> CheckResults:
    """Check that the mail really lies on DRBD, which a group with `requires = "copies"` otherwise takes on trust."""
    groups_relying_on_copies = {
        name: group for name, group in findings.spec.groups.items() if group.requires is RequiredProof.COPIES
    }
    other_groups = {name: group for name, group in findings.spec.groups.items() if name not in groups_relying_on_copies}
    # This view of the findings tells whether a path is on the storage of one of those other groups.
    findings_of_other_groups = replace(findings, spec=replace(findings.spec, groups=other_groups))
    for name, group in sorted(groups_relying_on_copies.items()):
        for node in group.nodes:
            subject = f"{name} on {node}"
            if (machine := findings.machine(node)) is None:
                yield unknown(subject, findings.why_no_machine_facts(node))
                continue
            # Only the active node can see what lies beneath a layer such as LVM.
            # The keys of `machine.storage` and `machine.on_drbd` are "GROUP/RESOURCE".
            mounted = {
                key: storage
                for key, storage in machine.storage.items()
                if key.startswith(f"{name}/") and storage.mounted
            }
            unmirrored_disks = [facts.device for key, facts in mounted.items() if not machine.on_drbd.get(key)]
            if unmirrored_disks:
                remedy = 'put the file system on the DRBD device, or use requires = "fencing"'
                yield fail(subject, f"{' and '.join(unmirrored_disks)} does not lie on DRBD: {UNPROTECTED}", remedy)
            unmirrored_paths = [
                path
                for path, stored in _mail_paths(group, machine)
                if not stored or findings_of_other_groups.is_on_storage(path)
            ]
            if unmirrored_paths:
                remedy = "move it to the mirrored disk: /usr/share/doc/hamail/docs/07-what-moves.md"
                yield fail(
                    subject,
                    f"mail in {', '.join(unmirrored_paths[:4])} is not on the mirrored disk: {UNPROTECTED}",
                    remedy,
                )
            elif not unmirrored_disks:
                yield ok(subject, "no mail and no file system was found outside the mirrored disk")


def _mail_paths(group: GroupSpec, machine: MachineFacts) -> Iterator[tuple[str, bool]]:
    """Yield the group's queues and mailbox folders, each with whether it is on the storage of any group."""
    parts = GroupParts(group)
    postfix_folders = {server.config for server in parts.postfix}
    instances = unpack_survey(machine.postfix.settings, list[PostfixSurvey]) if machine.postfix else None
    yield from ((instance.queue, instance.stored) for instance in instances or () if instance.folder in postfix_folders)
    survey = unpack_survey(machine.dovecot.settings, DovecotSurvey) if machine.dovecot else None
    if survey and parts.dovecot:
        yield from ((path, True) for path in survey.stored)
        # A spare cannot list Dovecot's users, so it also reports folders that nobody uses.
        yield from ((path, False) for path in survey.outside if survey.listed)


def check_loss_requires_fence(findings: Findings) -> CheckResults:
    """Warn if the configuration allows an outdated replica to be promoted without fencing the old primary.

    Earlier versions of hamail accepted such a configuration.
    """
    for name, group in sorted(findings.spec.groups.items()):
        unbounded = resources_with_unbounded_loss(group)
        if not unbounded and any(resource_spec.replication for resource_spec in group.resources):
            yield ok(name, "promotes no old copy without a fence")
        for resource in unbounded:
            yield warn(
                f"{name}/{resource}",
                f"has `loss` together with requires = {group.requires.value!r}: {UNBOUNDED_LOSS_REASON}",
                "use requires = 'fencing', or remove `loss`; until then, any other change of cluster.toml is refused",
            )
