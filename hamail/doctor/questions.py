"""Which DNS queries to make, based on the settings of the mail programs. Pure."""

from hamail.doctor.dns_facts import DkimSelector
from hamail.doctor.findings import Findings

DOMAINS_MAX = 20
LISTS = ("virtual_mailbox_domains", "mydestination")
LOCAL = (".localdomain", ".localhost", ".local")  # never in the DNS


def hostname(f: Findings) -> str:
    """Postfix's myhostname, from the first node that reports it. A name without a dot is not looked up."""
    for node in f.mail_nodes():
        program = f.program(node, "postfix")
        name = program.settings.get("myhostname", "") if program else ""
        if "." in name:
            return name.lower()
    return ""


def domains(f: Findings) -> tuple[str, ...]:
    """Names that Postfix accepts mail for. Lookup tables cannot be listed."""
    found: list[str] = []
    own = hostname(f)
    for node in f.mail_nodes():
        program = f.program(node, "postfix")
        for key in LISTS if program else ():
            assert program is not None
            for word in program.settings.get(key, "").replace(",", " ").split():
                name = word.lower().rstrip(".")
                if name.endswith(LOCAL) or (key == "mydestination" and _is_machine(f, name)):
                    continue
                if "." in name and not set(name) & set(":/$!") and name != own and not name.startswith("localhost."):
                    found.append(name)
    return tuple(dict.fromkeys(found))[:DOMAINS_MAX]


def _is_machine(f: Findings, name: str) -> bool:
    """Debian puts the machine's full name into mydestination, for system mail."""
    machines = {*f.spec.nodes, *(machine.hostname.lower() for machine in f.machines().values())}
    first, _, rest = name.partition(".")
    return "." in rest and (name in machines or first in machines)


def selectors(f: Findings, given: tuple[str, ...], names: tuple[str, ...]) -> tuple[DkimSelector, ...]:
    """ "NAME" is meant for every domain, "DOMAIN:NAME" for one; keys that a node signs with come on top."""
    found: list[DkimSelector] = []
    for text in given:
        domain, _, selector = text.rpartition(":")
        for name in (domain,) if domain else names:
            found.append(DkimSelector(domain=name, selector=selector, source="given"))
    for node, machine in f.machines().items():
        for key in machine.dkim:
            found.append(
                DkimSelector(
                    domain=key.domain, selector=key.selector, public=key.public, problem=key.problem, source=node
                )
            )
    return tuple(found)
