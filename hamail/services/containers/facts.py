"""Collects doctor's facts about Docker on this machine. They need no storage, so a spare has them too."""

from collections.abc import Iterable

from hamail.core.model.cluster_spec import GroupSpec
from hamail.core.model.group_parts import GroupParts
from hamail.core.model.machine_facts import TEXT_CHARS_MAX, ProgramFacts
from hamail.services.containers import network, open_relay
from hamail.services.docker import engine, rules
from hamail.system.host import Host
from hamail.system.programs import is_installed

FACTS = "containers"  # The key in `MachineFacts.programs`.
# The keys in `ProgramFacts.settings`. Each value has one entry in a line.
MISSING_PROGRAMS = "missing programs"
WRONG_SETTINGS = "wrong settings"
PROXY = "proxy"
RELAY = "relay"  # One of the verdicts below, and the reply to the last test. Only the active node has it.
OPEN, REFUSED, UNDECIDED = "open", "refused", "undecided"


def has_only_stacks(groups: Iterable[GroupSpec]) -> bool:
    """True if all mail is served by containers. A Postfix or Dovecot on the machine is then none of hamail's."""
    all_parts = [GroupParts(group) for group in groups]
    return any(parts.stack for parts in all_parts) and not any(parts.mail_programs for parts in all_parts)


def collect_facts(host: Host) -> ProgramFacts:
    missing = [program for program in (engine.PROGRAM, *network.PROGRAMS) if not is_installed(program)]
    try:
        settings = engine.read_settings(host)
    except OSError as error:
        return ProgramFacts(problem=f"{engine.SETTINGS} cannot be read: {error.strerror}"[:TEXT_CHARS_MAX])
    found = {
        MISSING_PROGRAMS: "\n".join(missing),
        WRONG_SETTINGS: "\n".join(rules.problems_of_node(settings, engine.driver_of_pair(host))),
        PROXY: "runs" if network.has_proxy() else "",
    }
    if answer := open_relay.last_answer():
        verdict = OPEN if answer.is_open else REFUSED if answer.refuses else UNDECIDED
        found[RELAY] = f"{verdict} {answer.text}"
    return ProgramFacts(settings=found)
