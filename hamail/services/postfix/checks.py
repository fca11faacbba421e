"""The rules that Postfix's configuration must follow so that the mail service can move between nodes.

`hamailctl doctor` checks every rule. `hamailctl init` can also fix some rules. Each of those rules is tested by a
function that yields Fault objects: doctor reports the faults, and init applies their fixes. Each fix is defined right
below its test. Both commands take their facts from facts.py.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from ipaddress import ip_interface

from msgspec import structs

from hamail.core.model.group_parts import is_basic_mail_resource
from hamail.core.model.machine_facts import MachineFacts, PostfixSurvey, SmtpClientFacts, unpack_survey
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
from hamail.services.base.listen_addresses import is_loopback, is_machine_specific, split_list, split_listener
from hamail.services.companions.model import companions_in
from hamail.services.postfix import facts
from hamail.services.postfix.config_editor import PostfixEditor
from hamail.services.postfix.facts import BIND_SETTINGS
from hamail.services.postfix.settings import CONFIG, MasterService, PostfixInstance, ip_versions
from hamail.services.shared_settings.shared_files import filters_in

Faults = Iterator[Fault[PostfixEditor]]
ENFORCE = "smtp_bind_address_enforce"
# Matches the part after the transport's name in a per-transport setting, such as smtp_destination_rate_delay.
_PER_TRANSPORT = r"(destination_\w+|initial_destination_concurrency|transport_rate_delay)"


def _postconf_remedy(node: str, setting: str, folder: str = CONFIG, how: str = "-e") -> str:
    where = "" if folder == CONFIG else f" -c {folder}"
    return f"on {node}: postconf{where} {how} '{setting}' (it takes effect at the next start of Postfix)"


def _instance_surveys(findings: Findings) -> list[tuple[str, str, PostfixSurvey]]:
    """Return (node, label for check results, configuration summary) for each Postfix instance."""
    surveys = []
    for node, values in findings.settings_by_node("postfix").items():
        instances = unpack_survey(values, list[PostfixSurvey]) or [_survey_from_main_cf(values)]
        for instance in instances:
            label = node if instance.folder == CONFIG else f"{instance.folder} on {node}"
            surveys.append((node, label, instance))
    return surveys


def _survey_from_main_cf(values: dict[str, str]) -> PostfixSurvey:
    """Summarise Postfix's configuration from main.cf alone, for a node that could not make its own summary."""
    used = ip_versions(values.get("inet_protocols", "ipv4"))
    listening = values.get("inet_interfaces", "")
    bound = {family: values.get(BIND_SETTINGS[family], "").strip("[]") for family in sorted(used)}
    return PostfixSurvey(
        queue=values.get("queue_directory", ""),
        interfaces=listening,
        reachable=not all(map(is_loopback, split_list(listening))),
        senders=(SmtpClientFacts(name="smtp", bound=bound, enforced=values.get("smtp_bind_address_enforce") == "yes"),),
    )


@check("postfix-settings", "Postfix is installed, and its settings can be read", "the start on this node fails")
def check_settings(findings: Findings) -> CheckResults:
    if not findings.uses_mail_server("postfix"):
        return

    def check_machine(node: str, machine: MachineFacts) -> CheckResults:
        if machine.postfix is None:
            yield fail(node, "Postfix is not installed", f"on {node}: apt install postfix")
        elif machine.postfix.problem:
            yield fail(node, f"its settings cannot be read: {machine.postfix.problem}", f"on {node}: postfix check")
        else:
            yield ok(node, f"Postfix {machine.postfix.settings.get('mail_version', '')} with readable settings")

    yield from findings.check_each_machine(check_machine)


@check(
    "postfix-interfaces",
    "no instance or listener is bound to the address of one node or to the floating address",
    "without the address every Postfix command fails, even the stop",
)
def check_interfaces(findings: Findings) -> CheckResults:
    instances = _instance_surveys(findings)
    for node, subject, instance in instances:
        reachable = any(other.reachable for where, _, other in instances if where == node)
        faults = interface_faults(instance, findings.vips(), reachable, node)
        yield from results_for_faults(subject, faults, f"inet_interfaces = {instance.interfaces}")
        if not findings.spec.is_single:
            yield from results_for_faults(subject, listener_faults(instance, findings.vips(), node))


def interface_faults(instance: PostfixSurvey, vips: Sequence[str], reachable: bool, node: str = "") -> Faults:
    """Yield a fault if Postfix's inet_interfaces setting does not work with a floating address.

    `reachable` is True if any Postfix instance on this node accepts mail from outside.
    """
    value = instance.interfaces
    remedy = _postconf_remedy(node, "inet_interfaces = all", instance.folder)
    hosts = [word.strip("[]") for word in split_list(value)]
    named_vips = [host for host in hosts if is_address_in(host, vips)]
    if named_vips:
        text = (
            f"inet_interfaces names the floating address {', '.join(named_vips)}: without it every command of Postfix"
        )
        yield Fault(Verdict.FAIL, f"{text} fails, also `postfix stop`", remedy, _listen_everywhere)
    elif vips and any(map(is_machine_specific, split_list(value))):
        text = f"inet_interfaces = {value} does not include the floating address"
        yield Fault(Verdict.FAIL, text, remedy, _listen_everywhere)
    elif not reachable:
        text = f"it only listens on loopback (inet_interfaces = {value}): nobody outside can deliver mail"
        remedy = remedy if value != "all" else f"on {node}: add an smtp listener to master.cf"
        yield Fault(Verdict.FAIL, text, remedy, _leave_on_loopback)


def _listen_everywhere(editor: PostfixEditor) -> None:
    proposal = editor.proposal
    instance = editor.instance
    value = editor.instance.value("inet_interfaces")
    listeners = (split_listener(service.name) for service in instance.listening_services())
    if shared := sorted(port for host, port in listeners if not host and port in editor.taken_ports):
        proposal.blockers.append(
            f"{instance.folder} listens on {value} and shares port {shared[0]} with another Postfix instance. "
            "In a pair it has to listen on all addresses: give the instances different ports"
        )
        return
    own_addresses = list(filter(is_machine_specific, split_list(value)))
    if own_addresses and not any(map(proposal.is_public, own_addresses)):
        proposal.blockers.append(
            f"{instance.folder} listens on {value}, which the other server lacks, and listening on all addresses "
            "would change who can use it. Set inet_interfaces to all or to loopback-only"
        )
        return
    editor.set("inet_interfaces", "all")
    proposal.reasons.append(f"inet_interfaces = all: Postfix cannot even be stopped on a server that lacks {value}")


def _leave_on_loopback(editor: PostfixEditor) -> None:
    editor.proposal.remarks.append(
        "Postfix only listens on loopback, and hamail does not change that. "
        "To receive mail from outside: postconf -e 'inet_interfaces = all'"
    )


def listener_faults(instance: PostfixSurvey, vips: Sequence[str], node: str = "") -> Faults:
    """Yield a fault for each listener in master.cf that is bound to a specific address.

    Even the floating address is a fault, because Postfix starts before that address is up.
    """
    for name in dict.fromkeys(instance.bound):
        host, port = split_listener(name)
        remedy = f"on {node}: write {port} instead of {name} in {instance.folder}/master.cf"
        if is_address_in(host, vips):
            verdict = Verdict.WARN
            text = "cannot start before the floating address is up"
        else:
            verdict = Verdict.FAIL
            text = "cannot be reached at the floating address" if vips else "works on one node only"
        yield Fault(verdict, f"the listener {name} {text}", remedy, partial(_bind_listener_to_wildcard, name))


def _bind_listener_to_wildcard(name: str, editor: PostfixEditor) -> None:
    """Replace all listeners on the same port as the listener `name` with one listener on all addresses.

    If that would expose the port to clients that cannot reach it now, change nothing and report the problem instead.
    """
    proposal = editor.proposal
    port = split_listener(name)[1]
    services = [service for service in editor.instance.listening_services() if split_listener(service.name)[1] == port]
    bound = [service for service in services if is_machine_specific(split_listener(service.name)[0])]
    first = bound[0]
    if first.name != name:
        return  # The call for the port's first address-bound listener has already handled all listeners on this port.
    is_loopback_only = all(map(is_loopback, split_list(editor.instance.value("inet_interfaces"))))
    are_alike = all(replace(service, name=name) == first for service in services)
    is_public = any(proposal.is_public(split_listener(service.name)[0]) for service in bound)
    if is_loopback_only or port in editor.taken_ports or not are_alike or not is_public:
        proposal.blockers.append(
            f"{editor.master}: {name} is bound to an address that the other server lacks, and opening it on "
            f"all addresses would change who can use it. Make one listener for port {port}, without an address "
            "or on 127.0.0.1"
        )
        return
    for service in services:
        if service is not first:
            editor.comment_out(service)
    editor.set_field(first, 0, name.rpartition(":")[2])
    proposal.reasons.append(f"{name} in master.cf: listens on all addresses, including the floating one")


@check(
    "postfix-source",
    "services that send to the outside use the floating address, over IPv4 and IPv6; local filters do not",
    "after a move outgoing mail comes from an address that SPF and PTR do not know",
    Scope.PAIR,
)
def check_source_address(findings: Findings) -> CheckResults:
    for node, subject, instance in _instance_surveys(findings):
        if not findings.vips():
            yield _check_public_source(findings, node, subject, instance)
            continue
        faults: dict[str, list[str]] = {}
        for sender in instance.senders:
            for _, text, options in _source_address_faults(sender, findings.vips()):
                faults.setdefault(text, []).extend(
                    [f"{sender.name}/unix/{key}={value}" for key, value in options.items()] or [""]
                )
        for text, settings in faults.items():
            remedy = _postconf_remedy(node, "' '".join(settings), instance.folder, "-P")
            yield warn(subject, text, remedy if all(settings) else "list the addresses of both nodes in SPF")
        used = sorted({address for sender in instance.senders if sender.outside for address in sender.bound.values()})
        if not faults:
            yield ok(subject, f"outgoing mail leaves from {', '.join(used)} only" if used else "sends only locally")


def _check_public_source(findings: Findings, node: str, subject: str, instance: PostfixSurvey) -> CheckResult:
    """Check that mail leaves from the node's public addresses. A private source address may be behind NAT."""
    public = findings.spec.nodes[node].public_addresses
    machine = findings.machine(node)
    if not public or machine is None:
        return unknown(node, "no group has a floating address")
    own = [ip for given in machine.networks.values() for text in given if (ip := ip_interface(text).ip).is_global]
    for family, bound in (binding for sender in instance.senders if sender.outside for binding in sender.bound.items()):
        sources = [ip for ip in own if ip.version == family and (not bound or is_address_in(str(ip), [bound]))]
        if sources and not any(is_address_in(str(ip), public) for ip in sources):
            text = f"outgoing mail leaves from {sources[0]}, whose SPF and PTR are not checked"
            return warn(subject, text, f"make it the public_address of {node}, or change {BIND_SETTINGS[family]}")
    return ok(subject, f"no outgoing address other than {', '.join(public)} was found")


def _source_address_faults(
    sender: SmtpClientFacts, vips: Sequence[str], needs_ipv6: bool = False
) -> Iterator[tuple[int, str, dict[str, str]]]:
    """Yield (IP version, problem, fix) for each wrong source address of one of Postfix's SMTP clients.

    The fix is a possibly empty dict of options for master.cf. Outgoing mail must leave from the floating address,
    because receivers check the PTR and SPF records of the sending address.
    """
    floating = {6 if ":" in vip else 4: vip for vip in reversed(vips)}
    enforce = {} if sender.enforced else {ENFORCE: "yes"}
    for family, address in sender.bound.items():
        if family in floating:
            options = {BIND_SETTINGS[family]: floating[family]} | enforce
        else:
            options = {"inet_protocols": "ipv4"} if 4 in sender.bound and 4 in floating and not needs_ipv6 else {}
        if sender.local and is_machine_specific(address):
            yield (
                family,
                f"{sender.name} calls a local filter from {address}, which it may refuse",
                {BIND_SETTINGS[family]: ""},
            )
        elif not sender.outside:
            continue
        elif not address:
            text = f"outgoing mail over IPv{family} leaves from the node's own address"
            yield family, f"{text}: after a move SPF and PTR may not match", {} if sender.local else options
        elif not is_address_in(address, vips):
            yield family, f"outgoing mail leaves from {address}, which does not move with the group", options
        elif enforce:
            yield family, f"{ENFORCE} is not yes: without the floating address Postfix silently uses another", enforce


def fix_source_address(editor: PostfixEditor) -> None:
    """Fix the source address of each SMTP client in master.cf.

    A client that sends both to a local filter and to other servers is split into two clients.
    """
    proposal = editor.proposal
    instance = editor.instance
    if not proposal.addresses:
        return  # Without a floating address, each server keeps sending from its own.
    for key in BIND_SETTINGS.values():
        value = instance.value(key)
        if is_machine_specific(value) and not is_address_in(value.strip("[]"), proposal.addresses):
            editor.set(key, "")
            instance = replace(instance, settings=instance.settings | {key: ""})
            proposal.reasons.append(f"{key}: the other server does not have {value}")
    for service in instance.services_running("smtp"):
        sender = facts.describe_sender(instance, service)
        if sender.outside:
            _fix_outgoing_bind_address(editor, instance, service, sender)
        # Read the bind addresses for both IPv4 and IPv6, because `sender.bound` covers only the IP versions in use.
        bound = {family: instance.value(key, service) for family, key in BIND_SETTINGS.items()}
        for family, _, _ in _source_address_faults(
            structs.replace(sender, bound=bound, outside=False), proposal.addresses
        ):
            editor.set_option(service, BIND_SETTINGS[family], "")
            proposal.reasons.append(f"{service.name} in master.cf: local filters only accept clients on loopback")


def _fix_outgoing_bind_address(
    editor: PostfixEditor, instance: PostfixInstance, service: MasterService, sender: SmtpClientFacts
) -> None:
    proposal = editor.proposal
    new_options = dict[str, str]()
    needs_ipv6 = any(":" in host and not is_loopback(host) for host in facts.destinations(instance, service))
    for family, _, options in _source_address_faults(
        structs.replace(sender, local=False), proposal.addresses, needs_ipv6
    ):
        new_options |= options
        if not options:
            proposal.remarks.append(f"mail over IPv{family} leaves from each server's own address: list both in SPF")
    outgoing = _split_off_outside_transport(editor, service) if sender.local else service
    # Set the options in a fixed order, so that master.cf ends up identical on both servers.
    for key in (*BIND_SETTINGS.values(), ENFORCE, "inet_protocols"):
        if key in new_options:
            editor.set_option(outgoing, key, new_options[key])
    if new_options.keys() - {"inet_protocols"}:
        proposal.reasons.append("smtp_bind_address: mail to the outside leaves from the floating address")
    if "inet_protocols" in new_options:
        proposal.reasons.append("inet_protocols=ipv4 for outgoing mail: there is no floating IPv6 address to send from")


def _split_off_outside_transport(editor: PostfixEditor, service: MasterService) -> MasterService:
    """Copy the SMTP transport `service`, and make the copy the default transport for outgoing mail.

    The original transport is kept, because it sends to a local filter and lookup tables may refer to it.
    """
    proposal = editor.proposal
    instance = editor.instance
    name = f"{service.name}-outside"
    editor.copy_service(service, name)
    editor.set("default_transport", name + instance.value("default_transport").removeprefix(service.name))
    for key in re.findall(rf"(?m)^{re.escape(service.name)}_{_PER_TRANSPORT}\s*=", proposal.proposed_text(editor.main)):
        editor.set(f"{name}_{key}", f"${{{service.name}_{key}}}")
    proposal.reasons.append(f"default_transport = {name}: {service.name} also sends to a program on this server")
    return replace(service, name=name)


@check(
    "postfix-queue",
    "every instance is in a group, and its queue and the files that aliases deliver to are on the storage",
    "mail that was accepted stays on the dead node",
    Scope.PAIR,
)
def check_queue(findings: Findings) -> CheckResults:
    managed = {server.config for parts in findings.group_parts() for server in parts.postfix}
    paths: dict[str, dict[str, str]] = {}
    for node, subject, instance in _instance_surveys(findings):
        if instance.folder not in {CONFIG, *managed}:
            remedy = f'hamailctl config edit: add a hamail:postfix resource with config_dir = "{instance.folder}"'
            yield fail(subject, "this instance is in no group, so hamail does not start or stop it", remedy)
        if not findings.mount_points():
            yield unknown(node, "no group mounts storage")
        elif not findings.is_on_storage(instance.queue) and (
            faults := list(queue_faults(instance, findings.mount_points()[0], node))
        ):
            yield from results_for_faults(subject, faults)
        else:
            paths.setdefault(instance.folder, {})[node] = instance.queue
            yield ok(subject, f"the queue {instance.queue} moves with the group")
    for folder, queues in paths.items():
        if values_differ(queues):
            text = f"the nodes use different queues ({format_by_node(queues)}): waiting mail is not sent after a move"
            yield fail(folder, text, "set the same queue_directory on both")
    if not findings.mount_points():
        return
    for node, values in findings.settings_by_node("postfix").items():
        if files := [
            path for path in values.get(facts.ALIAS_FILES, "").splitlines() if not findings.is_on_storage(path)
        ]:
            text = f"aliases deliver to {', '.join(files)} on {node}'s own disk: that mail stays behind after a move"
            yield warn(node, text, f"let the aliases deliver to a user, or to a file in {findings.mount_points()[0]}")


def queue_faults(instance: PostfixSurvey, mount: str, node: str = "") -> Faults:
    """Yield a fault if the queue is not on the storage, because accepted mail must move with the group."""
    if not instance.stored:
        text = f"the queue {instance.queue} is on {node}'s own disk: accepted mail stays behind when {node} dies"
        remedy = f"set queue_directory to a folder in {mount}; /usr/share/doc/hamail/docs/07-what-moves.md"
        yield Fault(Verdict.FAIL, text, remedy, _move_queue)


def _move_queue(editor: PostfixEditor) -> None:
    proposal = editor.proposal
    instance = editor.instance
    suffix = "" if instance.folder == CONFIG else f"-{instance.name.removeprefix('postfix-')}"
    proposal.queues[instance.queue] = f"{proposal.mount}/queue{suffix}"
    editor.set("queue_directory", proposal.queues[instance.queue])
    proposal.reasons.append("queue_directory: the queue moves with the storage, or accepted mail stays behind")


@check(
    "postfix-filters",
    "milters, content filters and policy services listen on each node; Dovecot's sockets are in the queue",
    "after a move mail is deferred, or leaves unsigned",
)
def check_filters(findings: Findings) -> CheckResults:
    resources = [resource for group in findings.spec.groups.values() for resource in group.resources]
    has_other_services = not all(map(is_basic_mail_resource, resources))
    in_group = {companion.kind.name for companion in companions_in(findings.spec.groups.values())}
    for node, subject, instance in _instance_surveys(findings):
        active = findings.spec.is_single or any(disk.mounted for disk in findings.machines()[node].storage.values())
        silent = [peer for peer, is_listening in instance.peers.items() if not is_listening]
        missing = ", ".join(peer for peer in silent if active or in_group.isdisjoint(filters_in(peer)))
        if missing and has_other_services and not active:
            yield unknown(subject, f"nothing listens at {missing}; that is right if the group starts that program")
        elif missing:
            text = f"nothing listens at {missing}: mail is deferred, or passes unchecked"
            yield fail(subject, text, f"on {node}: systemctl enable --now that program, or correct its socket")
        elif silent:
            yield ok(subject, f"the group starts the filter at {', '.join(silent)}")
        else:
            yield ok(subject, f"finds {', '.join(instance.peers)}" if instance.peers else "no local filter was found")


@check(
    "postfix-identity",
    "myhostname, myorigin, mydestination and virtual_mailbox_domains are the same on both nodes",
    "the server changes its name, or refuses its own domains, after a move",
    Scope.PAIR,
)
def check_identity(findings: Findings) -> CheckResults:
    readable = findings.settings_by_node("postfix")
    keys = ["myhostname", "myorigin", "mydestination", "virtual_mailbox_domains"]
    if findings.public_addresses() and not findings.vips():
        keys.remove("myhostname")  # Each server then has the name of its public address.
    for key in keys:
        values = {node: values.get(key, "") for node, values in readable.items()}
        if key == "mydestination":
            values = {node: _without_own_names(findings, value) for node, value in values.items()}
        if values_differ(values):
            make_result = fail if key == "myhostname" else warn
            effect = "change its name" if key in ("myhostname", "myorigin") else "accept mail for other domains"
            text = f"{key} is not the same everywhere ({format_by_node(values)}): a move would make the server {effect}"
            yield make_result(key, text, f"postconf -e '{key} = ...' with the same value on {' and '.join(values)}")
        elif values and key == "myhostname":
            name = next(iter(values.values()))
            namesakes = [
                node
                for node, machine in findings.machines().items()
                if re.split(r"\.", name)[0] in (node, machine.hostname)
            ]
            if namesakes:
                text = f"myhostname = {name} is the name of {namesakes[0]} itself"
                yield warn(key, text, "give the service a name of its own, the one whose address is the floating one")
            else:
                yield ok(key, f"{name} on {' and '.join(values)}")


def _without_own_names(findings: Findings, destinations: str) -> str:
    """Remove the names of the machines, which Debian adds to mydestination for system mail."""
    shared = (name for name in split_list(destinations.lower()) if not name.startswith("localhost."))
    own = (
        set()
        if findings.vips()
        else {findings.postfix_name(node, "myhostname") for node in findings.public_addresses().values()}
    )
    return ", ".join(sorted(name for name in shared if not findings.is_node_hostname(name) and name not in own))


@check("postfix-bounces", "soft_bounce is off", "mail that should be refused stays in the senders' queues for days")
def check_soft_bounce(findings: Findings) -> CheckResults:
    for node, values in findings.settings_by_node("postfix").items():
        yield judge_soft_bounce(node, values.get("soft_bounce", ""), _postconf_remedy(node, "soft_bounce = no"))


def judge_soft_bounce(node: str, value: str, remedy: str) -> CheckResult:
    if value == "yes":
        return warn(node, "soft_bounce = yes: mail that should be refused is retried again and again", remedy)
    return ok(node, "soft_bounce = no")


CHECKS = (
    check_settings,
    check_interfaces,
    check_source_address,
    check_queue,
    check_filters,
    check_identity,
    check_soft_bounce,
)
