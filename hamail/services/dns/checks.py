"""Doctor's facts and rule about the credentials of hamail:dns."""

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.machine_facts import TEXT_CHARS_MAX, ProgramFacts
from hamail.registry import DNS_AGENT
from hamail.services.backup.checks import digest
from hamail.services.base.checks import CheckResults, Findings, check, ok, unknown, values_differ, warn
from hamail.services.dns.settings import Settings
from hamail.services.vip.provider.api import ProviderError
from hamail.services.vip.provider.custom_programs import require_trusted

FACTS = "dns"  # The key in MachineFacts.programs. The keys of its settings are "GROUP/RESOURCE FACT".


def collect_facts(groups: tuple[GroupSpec, ...]) -> ProgramFacts:
    found = {}
    for group, resource in ((g, r) for g in groups for r in g.resources if r.agent == DNS_AGENT):
        settings = Settings.of(resource.parameters)
        key = f"{group.name}/{resource.name}"
        try:
            if settings.command:
                require_trusted(settings.command)
                found[f"{key} digest"] = digest(settings.secret().split())
            else:
                given = settings.credentials()
                found |= {f"{key} digest": digest(map(str, given)), f"{key} primary": given.server}
        except ProviderError as error:
            found[f"{key} problem"] = error.reason[:TEXT_CHARS_MAX]
    return ProgramFacts(settings=found)


def _by_node(f: Findings, group: str, resource: str, fact: str) -> dict[str, str]:
    key = f"{group}/{resource} {fact}"
    facts = {n: f.program_facts(n, FACTS) for n in f.spec.groups[group].nodes}
    return {node: found.settings[key] for node, found in facts.items() if found and key in found.settings}


def primaries(f: Findings) -> set[str]:
    """Return the addresses of the primary name servers that the nodes send their updates to."""
    return {a for group, r in f.resources(DNS_AGENT) for a in _by_node(f, group, r.name, "primary").values()}


@check(
    "dns-credentials",
    "whether each mail server has the same, usable credentials file for hamail:dns",
    "after a move, the name still points at the other server",
)
def check_credentials(f: Findings) -> CheckResults:
    for group, resource in f.resources(DNS_AGENT):
        problems, digests = (_by_node(f, group, resource.name, fact) for fact in ("problem", "digest"))
        results = [warn(node, problem, f"correct that on {node}") for node, problem in problems.items()]
        silent = (node for node in f.spec.groups[group].nodes if node not in problems | digests)
        results += [unknown(node, "it has sent no facts about these credentials") for node in silent]
        if values_differ(digests):
            text = f"{resource.parameters.get('credentials_file')} is not the same on {' and '.join(digests)}"
            results.append(warn(group, text, "copy the right one to the other server, with scp -p"))
        yield from results or [ok(f"{group}/{resource.name}", "each mail server has the same credentials")]
