"""The rules that Dovecot's configuration must follow so that the mailboxes can move between nodes.

`hamailctl doctor` checks every rule. `hamailctl init` can also fix some rules. Each of those rules is tested by a
function that yields Fault objects: doctor reports the faults, and init applies their fixes. Each fix is defined right
below its test.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from hamail.core import wording
from hamail.core.model.machine_facts import DovecotSurvey, MachineFacts, unpack_survey
from hamail.services.base.checks import (
    CheckResult,
    CheckResults,
    Fault,
    Findings,
    Scope,
    Verdict,
    check,
    fail,
    format_by_node,
    is_address_in,
    ok,
    results_for_faults,
    unknown,
    values_differ,
    warn,
)
from hamail.services.base.config_proposal import ConfigProposal
from hamail.services.base.listen_addresses import WILDCARD_ADDRESSES, is_machine_specific, split_list
from hamail.services.dovecot import facts, versions
from hamail.services.dovecot.mailbox_paths import mail_roots
from hamail.services.dovecot.settings import CONFIG, ConfigBlock

NAMED_MAX = 4  # A message lists at most this many names.
REPLICATOR_GUIDE = "/usr/share/doc/hamail/docs/12-upgrading-arriving-leaving.md"
_HOSTNAME_COMMENT = (
    "\n# One name on both servers, so that Dovecot does not wait for locks that the other one has left behind.\n"
)


@dataclass(frozen=True)
class DovecotEditor:
    """Proposes changes to dovecot.conf and the files that it includes."""

    proposal: ConfigProposal
    config: ConfigBlock  # Dovecot's non-default settings, as they were before any proposed change.
    files: Sequence[str]
    hostname: str  # The name of the mail service.

    def replace(self, pattern: str, new: str | Callable[[re.Match[str]], str]) -> list[str]:
        """Replace a pattern in all configuration files, and return the files that changed."""
        return [file for file in self.files if self.proposal.replace(file, pattern, new)]

    def set(self, key: str, value: str, why: str) -> None:
        """Set `key` globally, and in every block that has its own value for it."""
        self.replace(rf"^(\s*{key}\s*=).*", rf"\1 {value}")
        if not self.config.get(key):
            self.proposal.append(CONFIG, f"{key} = {value}\n")
        self.proposal.reasons.append(f"{key} = {value}: {why}")


Faults = Iterator[Fault[DovecotEditor]]


def _surveys(findings: Findings) -> dict[str, DovecotSurvey]:
    """Return each node's report on Dovecot's configuration and mail folders, if the node has sent one."""
    return {
        node: survey
        for node, values in findings.settings_by_node("dovecot").items()
        if (survey := unpack_survey(values, DovecotSurvey))
    }


def _short_list(names: Sequence[str]) -> str:
    return ", ".join(names[:NAMED_MAX]) + (" and more" if names[NAMED_MAX:] else "")


@check("dovecot-settings", "Dovecot is installed, and its settings can be read", "the start on this node fails")
def check_settings(findings: Findings) -> CheckResults:
    if not findings.uses_mail_server("dovecot"):
        return

    def check_node(node: str, machine: MachineFacts) -> CheckResults:
        if machine.dovecot is None:
            yield fail(node, "Dovecot is not installed", f"on {node}: apt install dovecot-imapd dovecot-lmtpd")
        elif machine.dovecot.problem:
            yield fail(node, f"its settings cannot be read: {machine.dovecot.problem}", f"on {node}: doveconf -n")
        else:
            yield ok(node, "Dovecot with readable settings")

    yield from findings.check_each_machine(check_node)


@check(
    "dovecot-version",
    f"Dovecot is a version whose files hamail knows ({versions.KNOWN_TEXT}), also on a far server",
    "no far copy and no merge; IMAP UIDs are not raised after a restore; backups of dbox do not expire",
)
def check_version(findings: Findings) -> CheckResults:
    surveys = _surveys(findings)
    for node, values in findings.settings_by_node("dovecot").items():
        if node in surveys and surveys[node].unknown_format:
            yield warn(node, surveys[node].unknown_format, "upgrade hamail, unless that file is only damaged")
        elif version := values.get("dovecot_version"):
            yield judge_version(node, version)
        else:
            yield unknown(node, "Dovecot has not printed its version", f"on {node}: dovecot --version")
    jobs = findings.status.jobs if findings.status else ()
    for job in jobs:
        if job.far and job.far.dovecot:
            yield judge_version(job.far.server, job.far.dovecot)
        elif job.far:
            remedy = "check that it answers, and upgrade hamail there and on the nodes"
            yield unknown(job.far.server, "it has not reported its version of Dovecot", remedy)


def judge_version(server: str, version: str) -> CheckResult:
    if versions.is_known(version):
        return ok(server, f"hamail knows the files of Dovecot {version}")
    return warn(server, versions.describe_unknown(version), f"on {server}: upgrade hamail")


@check(
    "dovecot-clients",
    "shutdown_clients is yes",
    "sessions outlive the stop, the unmount fails, and the node is fenced for it",
    Scope.PAIR,
)
def check_shutdown_clients(findings: Findings) -> CheckResults:
    for node, values in findings.settings_by_node("dovecot").items():
        yield from results_for_faults(
            node, shutdown_clients_faults(values.get("shutdown_clients", "yes"), node), "shutdown_clients = yes"
        )


def shutdown_clients_faults(value: str, node: str = "") -> Faults:
    """Yield a fault unless Dovecot's shutdown_clients setting is "yes".

    Otherwise sessions outlive Dovecot's stop and block the unmount of the storage, which gets the node fenced.
    """
    if value != "yes":
        text = f"shutdown_clients = {value}: sessions outlive Dovecot's stop and keep the storage busy"
        yield Fault(
            Verdict.FAIL, text, f"on {node}: set shutdown_clients = yes in dovecot.conf", _enable_shutdown_clients
        )


def _enable_shutdown_clients(editor: DovecotEditor) -> None:
    editor.set("shutdown_clients", "yes", "sessions that outlive a stop keep the storage mounted")


@check(
    "dovecot-listen",
    "`listen` includes the floating address, without depending on it",
    "Dovecot does not start while the address is not there yet",
    Scope.PAIR,
)
def check_listen(findings: Findings) -> CheckResults:
    for node, values in findings.settings_by_node("dovecot").items():
        survey = unpack_survey(values, DovecotSurvey) or DovecotSurvey()
        addresses = (*split_list(values.get("listen", "*")), *survey.bound)
        hosts = list(dict.fromkeys(word.strip("[]") for word in addresses))
        yield from results_for_faults(
            node, listen_faults(hosts, survey.proxied, findings.vips(), node), f"listens on {', '.join(hosts)}"
        )


def listen_faults(hosts: Sequence[str], proxied: bool, vips: Sequence[str], node: str = "") -> Faults:
    """Yield a fault if Dovecot listens on specific addresses instead of wildcards.

    `hosts` are the addresses from the `listen` setting and from individual listeners, without IPv6 brackets.
    """
    if vip_hosts := [host for host in hosts if is_address_in(host, vips)]:
        text = f"listens explicitly on the floating address ({', '.join(vip_hosts)}): it cannot start before that is up"
        remedy = f"on {node}: listen = *, ::   (or put the address before Dovecot with `after`)"
        yield Fault(Verdict.WARN, text, remedy, _listen_everywhere)
    elif not set(hosts) & WILDCARD_ADDRESSES and not proxied:
        wanted = "the floating address" if vips else "all addresses"
        text = f"listens on {', '.join(hosts) or 'nothing'}, and not on {wanted}"
        yield Fault(Verdict.FAIL, text, f"on {node}: listen = *, ::", _listen_everywhere)
    elif specific_hosts := list(filter(is_machine_specific, hosts)):
        text = f"a listener is bound to {', '.join(specific_hosts)}, which does not move with the group"
        yield Fault(Verdict.WARN, text, f"on {node}: write * instead of that address", _listen_everywhere)


def _listen_everywhere(editor: DovecotEditor) -> None:
    proposal = editor.proposal
    bound = list(filter(is_machine_specific, facts.all_listen_addresses(editor.config)))
    internal = [address for address in bound if not proposal.is_public(address)]
    setting = r"^(\s*(?:listen|address)\s*=\s*)([^#]*[^#\s])"
    if not bound:
        proposal.remarks.append(
            "Dovecot only listens on loopback, and hamail does not change that. To serve clients: listen = *, ::"
        )
    elif editor.replace(setting, lambda match: match[1] + _with_wildcard_addresses(match[2], internal)):
        proposal.reasons.append("listen: Dovecot listens on all addresses, including the floating one")


def _with_wildcard_addresses(value: str, internal: list[str]) -> str:
    """Replace the specific addresses in a `listen` value with wildcards.

    If all specific addresses are in `internal`, return the value unchanged, so that a private LMTP port stays private.
    """
    addresses = split_list(value.strip('"'))
    particular = [address for address in addresses if is_machine_specific(address)]
    if all(address in internal for address in particular):
        return value
    # Each IP version (True for IPv6) with a specific or wildcard address gets one wildcard in place of its addresses.
    opened_families = {
        ":" in address for address in addresses if address in particular or address.strip("[]") in WILDCARD_ADDRESSES
    }
    return ", ".join(
        dict.fromkeys(
            ("::" if ":" in address else "*") if (":" in address) in opened_families else address
            for address in addresses
        )
    )


@check(
    "dovecot-mailboxes",
    "every user's mail, dbox indexes and attachments are on the storage, and their paths lead there on both nodes",
    "the mailboxes stay on the dead node",
    Scope.PAIR,
)
def check_mailboxes(findings: Findings) -> CheckResults:
    surveys = _surveys(findings)
    for node, values in findings.settings_by_node("dovecot").items():
        if not findings.mount_points():
            yield unknown(node, "no group mounts storage")
        elif node in surveys:
            yield from _mailbox_results_from_survey(node, surveys)
        else:
            yield from _mailbox_results_from_settings(findings, node, values)


def _mailbox_results_from_survey(node: str, surveys: dict[str, DovecotSurvey]) -> CheckResults:
    """Check that `node` keeps all mailboxes on the group's storage.

    `surveys` holds each node's report of its mail folders. A spare node cannot list Dovecot's users, so only the active
    node's report shows which folders no user reads.
    """
    own_survey = surveys[node]
    adopt = f"on {node}: hamailctl storage adopt"
    faults = [
        fail(node, wording.render_statement(obstacle), wording.render_remedy(obstacle))
        for obstacle in own_survey.obstacles
    ]
    unused = {path for survey in surveys.values() for path in survey.unread} if not own_survey.listed else set()
    if outside := [path for path in own_survey.outside if path not in unused]:
        text = f"mail is below {_short_list(outside)}, on {node}'s own disk: it does not move with the group"
        faults.append(fail(node, text, adopt))
    for other, survey in surveys.items():
        paths = survey.links if survey.unknown else survey.needed
        for path in paths:
            if own_survey.links.get(path) != survey.links[path] and path not in outside:
                text = f"{path} leads to {survey.links[path]} on {other}, but not on {node}: its mail is not seen there"
                make_result = fail if path in survey.needed else warn
                faults.append(make_result(node, text, adopt))
    yield from faults
    if unread := [path for path, has_mail in own_survey.unread.items() if has_mail]:
        yield warn(node, f"{_short_list(unread)} on {node}'s own disk holds mail that Dovecot does not serve", adopt)
    complete_surveys = [survey for survey in (own_survey, *surveys.values()) if not survey.unknown]
    if not complete_surveys:
        yield unknown(node, wording.render_statement(own_survey.unknown), wording.render_remedy(own_survey.unknown))
    elif not faults and (complete_surveys[0] is own_survey or not complete_surveys[0].outside):
        below = (
            f"are below {_short_list(complete_surveys[0].stored)}, on" if complete_surveys[0].stored else "are all on"
        )
        yield ok(node, f"the mailboxes {below} the storage that moves with the group")


def _mailbox_results_from_settings(findings: Findings, node: str, values: dict[str, str]) -> CheckResults:
    """Check that the mailboxes are on the group's storage, judging only by Dovecot's settings.

    This is the fallback for a node that could not make its DovecotSurvey (a report of its mail folders).
    """
    roots = mail_roots(values)
    local_roots = [place for place in roots if not findings.is_on_storage(place.path)]
    if fixed_paths := [place.path for place in local_roots if not place.by_home]:
        text = f"mail is below {' and '.join(fixed_paths)}, on {node}'s own disk: it does not move with the group"
        yield fail(node, text, f"on {node}: upgrade hamail, then hamailctl storage adopt")
    elif local_roots:
        text = "the place of the mailboxes depends on each user's home, which cannot be seen here"
        yield unknown(node, text, "doveadm user -f home USER must be on the group's storage")
    else:
        below = " and ".join(place.path for place in roots)
        yield ok(node, f"the mailboxes are below {below}, which moves with the group")


@check(
    "dovecot-users",
    "system users have the same ids, .forward, .procmailrc and active Sieve script on both nodes",
    "after a move their mail bounces, or is sorted differently",
    Scope.PAIR,
)
def check_system_users(findings: Findings) -> CheckResults:
    surveys = _surveys(findings)
    people = _differing_keys([survey.people for survey in surveys.values()])
    if people:
        text = (
            f"{_short_list(people)}: missing on one node, or with different ids; their mail is unreachable after a move"
        )
        yield fail("system users", text, "create them on both nodes with the same ids (useradd -m -u, usermod -u)")
    if rules := _differing_keys([survey.rules for survey in surveys.values()]):
        text = (
            f"{_short_list(rules)}: not the same on both nodes, so mail is forwarded or sorted differently after a move"
        )
        yield warn("system users", text, "copy them to the other node (rsync -a)")
    if not people and not rules and len(surveys) > 1 and any(survey.people for survey in surveys.values()):
        yield ok("system users", "have the same ids and mail rules on both nodes")


def _differing_keys(tables: list[dict[str, str]]) -> list[str]:
    return sorted({key for table in tables for key in table if any(other.get(key) != table[key] for other in tables)})


@check(
    "dovecot-fsync",
    "mail_fsync is always; with mbox, mail_nfs_storage is yes",
    "after a power cut or a fence, mailbox indexes or mbox files are damaged",
    Scope.PAIR,
)
def check_fsync(findings: Findings) -> CheckResults:
    for node, values in findings.settings_by_node("dovecot").items():
        if value := values.get("mail_fsync"):
            yield from results_for_faults(node, fsync_faults(value, node), "mail_fsync = always")
    for node, survey in _surveys(findings).items():
        if survey.syncs_mbox is not None:
            right = "mail_nfs_storage = yes: mbox files are synced after a rewrite"
            yield from results_for_faults(node, mbox_faults(survey.syncs_mbox, node), right)


def fsync_faults(value: str, node: str = "") -> Faults:
    """Yield a fault unless `value`, a global or per-block value of Dovecot's mail_fsync setting, is "always"."""
    if value != "always":
        verdict = Verdict.FAIL if value == "never" else Verdict.WARN
        harm = "loses accepted mail" if value == "never" else "can damage the mailbox indexes"
        text = f"mail_fsync = {value}: a power cut or a fence {harm}"
        yield Fault(verdict, text, f"on {node}: set mail_fsync = always in dovecot.conf", _set_mail_fsync_always)


def _set_mail_fsync_always(editor: DovecotEditor) -> None:
    editor.set("mail_fsync", "always", "otherwise a power cut or a fence damages the mailbox indexes")


def mbox_faults(syncs_mbox: bool | None, node: str = "") -> Faults:
    if syncs_mbox is False:
        text = "mbox files are not synced after a rewrite: a power cut or a fence damages those that were just read"
        remedy = f"on {node}: set mail_nfs_storage = yes in dovecot.conf, even without NFS"
        yield Fault(Verdict.WARN, text, remedy, _enable_mbox_fsync)


def _enable_mbox_fsync(editor: DovecotEditor) -> None:
    editor.set("mail_nfs_storage", "yes", "otherwise a power cut damages mbox files that were just read")


@check(
    "dovecot-locks",
    "DOVECOT_HOSTNAME is the same on both nodes",
    "a mailbox waits two minutes for a lock that the other node has left behind",
    Scope.PAIR,
)
def check_lock_hostname(findings: Findings) -> CheckResults:
    if names := {node: survey.lock_name for node, survey in _surveys(findings).items()}:
        yield from results_for_faults(
            "DOVECOT_HOSTNAME", lock_faults(names), f"is {min(names.values())} on {' and '.join(names)}"
        )


def lock_faults(names: dict[str, str]) -> Faults:
    """Yield a fault unless Dovecot writes the same host name into lock files on all nodes."""
    if values_differ(names) or not all(names.values()):
        shown = format_by_node({node: name or "not set" for node, name in names.items()})
        text = f"is not the same on all nodes ({shown}): a lock that is left after a move can block a mailbox"
        remedy = "set it in import_environment on both nodes; /usr/share/doc/hamail/docs/07-what-moves.md"
        yield Fault(Verdict.WARN, text, remedy, _set_common_lock_hostname)


def _set_common_lock_hostname(editor: DovecotEditor) -> None:
    # Set DOVECOT_HOSTDOMAIN as well as the host name, or Dovecot would look the name up in DNS at every start.
    names = {"DOVECOT_HOSTNAME": editor.hostname.partition(".")[0], "DOVECOT_HOSTDOMAIN": editor.hostname}
    if editor.config.is_2_4_or_later:
        lines = "import_environment {\n" + "".join(f"  {key} = {value}\n" for key, value in names.items()) + "}"
    else:
        lines = "import_environment = $import_environment " + " ".join(map("=".join, names.items()))
    editor.proposal.append(CONFIG, f"{_HOSTNAME_COMMENT}{lines}\n")
    editor.proposal.reasons.append(
        "DOVECOT_HOSTNAME: no mailbox waits for a lock that the other server has left behind"
    )


@check(
    "dovecot-replicator",
    "Dovecot's own replication is switched off",
    "Dovecot exchanges changes with outdated mailboxes, or with itself after a move",
)
def check_replicator(findings: Findings) -> CheckResults:
    for node, survey in _surveys(findings).items():
        if survey.replication is None:
            yield unknown(node, "its hamail does not report whether Dovecot replicates", f"on {node}: upgrade hamail")
        elif survey.replication:
            remedy = f"on {node}: remove these settings, unless they name a third server; see {REPLICATOR_GUIDE}"
            yield warn(node, replication_problem(survey.replication), remedy)
        else:
            yield ok(node, "Dovecot's replicator is off")


def replication_problem(settings: Sequence[str]) -> str:
    """Describe a replicator that is still on. init has no fix, because the other server may still have newer mail."""
    return f"Dovecot's replicator is still set up ({', '.join(settings)}), but hamail has only one set of mailboxes"


@check(
    "dovecot-base",
    "base_dir lies on the node's own disk",
    "sockets of the other machine look like live ones",
    Scope.PAIR,
)
def check_base_dir(findings: Findings) -> CheckResults:
    for node, values in findings.settings_by_node("dovecot").items():
        path = values.get("base_dir", "")
        if findings.is_on_storage(path):
            text = f"base_dir {path} is on the storage that moves: sockets of another machine would be found there"
            yield fail(node, text, f"on {node}: base_dir = /run/dovecot")
        else:
            yield ok(node, f"its sockets are in {path or '/run/dovecot'}, on the node itself")


CHECKS = (
    check_settings,
    check_version,
    check_shutdown_clients,
    check_listen,
    check_mailboxes,
    check_system_users,
    check_fsync,
    check_lock_hostname,
    check_replicator,
    check_base_dir,
)
