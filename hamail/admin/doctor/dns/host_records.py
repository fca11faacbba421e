"""Checks the DNS records of the mail hosts for `hamailctl doctor`.

MX, A and AAAA records must lead to the floating or public addresses, PTR records must lead back, and TTLs should be
short. In this module, a `vip` is an address that clients connect to. An answer's `why` is its lookup error, or "".
"""

import ipaddress

from hamail.core.model import dns_names
from hamail.core.model.group_parts import is_dns_name
from hamail.services.base.checks import (
    CheckResult,
    CheckResults,
    DnsAnswer,
    DnsFacts,
    Findings,
    fail,
    ok,
    unknown,
    warn,
)
from hamail.services.shared_settings.shared_files import KEEP_HELO_NAME, RULES

TTL_WARN_S = 3600
NAT_NOTE = "the address for clients is private, and whether a router forwards to it cannot be seen from here"


def check_resolver(findings: Findings) -> CheckResults:
    if findings.dns is None:
        return
    if findings.dns.down:
        yield unknown("DNS", findings.dns.down, "hamailctl doctor --only dns --nameserver ADDRESS asks another one")
    elif not findings.dns.hostname:
        yield unknown("DNS", "the name of the mail service is not known", "hamailctl doctor --hostname NAME")
    else:
        yield ok("DNS", f"asked for {findings.dns.hostname} and {len(findings.dns.domains)} domains")
    if not findings.dns.domains:
        yield unknown("DNS", "no domain that receives mail here is known", "hamailctl doctor --domain NAME")


def usable_dns_facts(findings: Findings) -> DnsFacts | None:
    """Return the DNS lookup results. Return None if DNS was not queried, or if no name server answers.

    `check_resolver` reports a name server outage, so the other DNS checks can stay silent.
    """
    return findings.dns if findings.dns is not None and not findings.dns.down else None


def mx_hosts(answer: DnsAnswer) -> list[str]:
    """Return the host names in an MX answer, in order of preference."""
    ranked_hosts = []
    for record in answer.records:
        words = record.split()  # An MX record looks like "10 mail.example.org.".
        if len(words) == 2:
            preference, host = words
            ranked_hosts.append((int(preference), host.rstrip(".").lower()))
    return [host for _, host in sorted(ranked_hosts)]


def receiving_hosts(domain: str, answer: DnsAnswer) -> list[str]:
    """Return the hosts that receive a domain's mail. Without MX records, that is the domain itself (RFC 5321 5.1)."""
    return mx_hosts(answer) if answer.records or answer.why else [domain]


def may_be_behind_nat(found: set[str], vips: set[str]) -> bool:
    """True if NAT could explain why DNS does not return the floating addresses.

    This is the case if the addresses from DNS (`found`) are all public IPv4, and the IPv4 floating addresses are all
    private.
    """
    floating_ipv4 = [ip for ip in map(ipaddress.ip_address, vips) if ip.version == 4]
    are_all_public = all(ip.version == 4 and ip.is_global for ip in map(ipaddress.ip_address, found))
    return bool(found and floating_ipv4) and are_all_public and all(ip.is_private for ip in floating_ipv4)


def resolved_addresses(dns: DnsFacts, name: str) -> tuple[set[str], str]:
    """Return the IP addresses of a name, and an error message if the A or AAAA lookup failed."""
    answers = [dns.get(name, kind) for kind in ("A", "AAAA")]
    addresses = {str(ipaddress.ip_address(record)) for answer in answers for record in answer.records}
    return addresses, next((answer.why for answer in answers if answer.why), "")


def client_ips(findings: Findings) -> set[str]:
    """Return the addresses that clients connect to, in one standard spelling."""
    return {str(ipaddress.ip_address(vip)) for vip in findings.client_addresses()}


def check_hostname_resolves_to_vips(findings: Findings) -> CheckResults:
    dns = usable_dns_facts(findings)
    if dns is None or not dns.hostname:
        return
    name = dns.hostname
    addresses, lookup_error = resolved_addresses(dns, name)
    vips = client_ips(findings)
    foreign_addresses = addresses - vips
    if lookup_error and not addresses:
        yield unknown(name, f"its addresses are not known: {lookup_error}")
    elif not addresses:
        yield fail(name, "has no address", f"publish A (and AAAA) records of {name}: {', '.join(sorted(vips))}")
    elif not vips:
        yield unknown(name, f"resolves to {', '.join(sorted(addresses))}; no group has a floating address")
    elif may_be_behind_nat(foreign_addresses, vips):
        yield unknown(name, f"resolves to {', '.join(sorted(foreign_addresses))}; {NAT_NOTE}")
    elif foreign_addresses:
        text = f"resolves to {', '.join(sorted(foreign_addresses))}, which does not move with the group"
        # `findings.vips()` has only the floating addresses, while `vips` may hold the servers' public ones.
        if findings.vips():
            yield fail(name, text, f"point {name} to the floating addresses only: {', '.join(sorted(vips))}")
        else:
            text = (
                f"resolves to {', '.join(sorted(foreign_addresses))}, which is not the public address of a mail server"
            )
            yield fail(name, text, f"point {name} to one of {', '.join(sorted(vips))}, or correct public_address")
    else:
        yield ok(name, f"resolves to {', '.join(sorted(addresses))}")


def check_mx(findings: Findings) -> CheckResults:
    dns = usable_dns_facts(findings)
    if not dns:
        return
    for domain in dns.domains:
        answer = dns.get(domain, "MX")
        if answer.why:
            yield unknown(domain, f"its MX is not known: {answer.why}")
            continue
        hosts = mx_hosts(answer)
        remedy = f"publish: {domain} MX 10 {dns.hostname or 'the mail service'}"
        # A "null MX" is the record "0 .", for which `mx_hosts` returns an empty name.
        if "" in hosts:
            yield fail(domain, "has a null MX, which means that it accepts no mail", f"remove it, and {remedy}")
        elif hosts:
            yield from _check_mx_targets(findings, dns, domain, hosts)
        else:
            yield _check_without_mx(findings, dns, domain, remedy)
        yield from _check_each_server_receives(findings, dns, domain, receiving_hosts(domain, answer))


def _check_each_server_receives(findings: Findings, dns: DnsFacts, domain: str, hosts: list[str]) -> CheckResults:
    """If one server's public address gets the domain's mail, check that all others would get it after a move."""
    node_by_address = findings.public_addresses()
    answers = [resolved_addresses(dns, host) for host in hosts]
    mx_addresses = {address for addresses, _ in answers for address in addresses}
    nodes_with_mx = {node_by_address[address] for address in mx_addresses & node_by_address.keys()}
    if not nodes_with_mx or findings.spec.is_single:
        return
    for address, node in node_by_address.items():
        if address in mx_addresses:
            continue
        text = f"no MX leads to {address} of {node}"
        remedy = f"publish an MX of equal preference for {node}"
        if why := max(why for _, why in answers):
            yield unknown(domain, f"whether an MX leads to {address} of {node} is not known: {why}")
        elif node in nodes_with_mx:
            yield warn(domain, text, f"add {address} to the name of its MX")
        elif set(hosts) & set(moving_names(findings)):
            yield warn(domain, f"{text}: after a move, senders wait until the name has changed", remedy)
        else:
            yield fail(domain, f"{text}: no mail arrives while {node} is active", remedy)


def moving_names(findings: Findings) -> list[str]:
    """Return the names that `hamail:dns` points at the active node."""
    return [
        name
        for _, resource in findings.resources_where(is_dns_name)
        for name in dns_names.split(resource.parameters.get("name", ""))
    ]


def _check_without_mx(findings: Findings, dns: DnsFacts, domain: str, remedy: str) -> CheckResult:
    addresses, lookup_error = resolved_addresses(dns, domain)
    if not addresses and lookup_error:
        return unknown(domain, f"has no MX, and its addresses are not known: {lookup_error}")
    if not addresses:
        return fail(domain, "has no MX and no address", remedy)
    text = f"has no MX, so its mail goes to its own address, {', '.join(sorted(addresses))}"
    foreign_addresses = addresses - client_ips(findings)
    if not foreign_addresses:
        return ok(domain, text)
    if may_be_behind_nat(foreign_addresses, client_ips(findings)):
        return unknown(domain, f"{text}; {NAT_NOTE}")
    result = fail if foreign_addresses == addresses else warn
    which = "does not move with the group" if findings.vips() else "is not the address of a mail server"
    return result(domain, f"{text}; {', '.join(sorted(foreign_addresses))} {which}", remedy)


def _cname_target(dns: DnsFacts, host: str) -> str:
    return dns.get(host, "A").alias or dns.get(host, "AAAA").alias


def _check_mx_targets(findings: Findings, dns: DnsFacts, domain: str, hosts: list[str]) -> CheckResults:
    vips = client_ips(findings)
    own_hosts = []
    for host in hosts:
        if alias := _cname_target(dns, host):
            yield fail(
                domain, f"its MX {host} is an alias (CNAME) for {alias}", "an MX must name a host with addresses"
            )
        addresses, why = resolved_addresses(dns, host)
        if not addresses:
            remedy = f"publish A records of {host}"
            if why:
                yield unknown(domain, f"its MX {host} has no address: {why}", remedy)
            else:
                yield fail(domain, f"its MX {host} has no address", remedy)
        elif addresses & vips:
            own_hosts.append(host)
            if addresses - vips:
                which = "does not move" if findings.vips() else "is no node's public_address"
                kind = "floating" if findings.vips() else "public"
                text = f"its MX {host} also resolves to {', '.join(sorted(addresses - vips))}, which {which}"
                yield warn(domain, text, f"point {host} to {kind} addresses only")
    if own_hosts:
        if hosts_without_alias := [host for host in own_hosts if not _cname_target(dns, host)]:
            yield ok(domain, f"its mail goes to {', '.join(hosts_without_alias)}")
    elif any(may_be_behind_nat(resolved_addresses(dns, host)[0], vips) for host in hosts):
        yield unknown(domain, f"its mail goes to {', '.join(hosts)}; {NAT_NOTE}")
    elif any(resolved_addresses(dns, host)[1] for host in hosts):
        yield unknown(domain, "not all addresses of its MX are known")
    elif vips:
        text = (
            f"none of its MX ({', '.join(hosts)}) resolves to a {'floating' if findings.vips() else 'public'} address"
        )
        yield warn(domain, text, f"publish: {domain} MX 10 {dns.hostname or 'the mail service'}")


def check_ptr(findings: Findings) -> CheckResults:
    dns = usable_dns_facts(findings)
    if not dns:
        return
    for vip in sorted(client_ips(findings)):
        answer = dns.get(ipaddress.ip_address(vip).reverse_pointer, "PTR")
        names = [record.rstrip(".").lower() for record in answer.records]
        node = findings.public_addresses().get(vip)
        helo = findings.postfix_name(node, "smtp_helo_name") if node else dns.hostname.lower()
        if answer.why:
            yield unknown(vip, f"its PTR is not known: {answer.why}")
        elif ipaddress.ip_address(vip).is_private and not names:
            yield unknown(
                vip,
                "is a private address without PTR; behind NAT the public address counts, which cannot be checked "
                "from here",
            )
        elif not names:
            yield fail(
                vip,
                "has no PTR: many servers refuse mail from it",
                f"have the owner of the network set {helo or 'one'}",
            )
        elif not any(vip in resolved_addresses(dns, name)[0] for name in names):
            if why := max(dns.get(name, "AAAA" if ":" in vip else "A").why for name in names):
                yield unknown(vip, f"the addresses of its PTR {', '.join(names)} are not known: {why}")
                continue
            text = f"its PTR {', '.join(names)} does not resolve back to it"
            yield fail(vip, text, f"publish {names[0]} with address {vip}")
        elif node and not helo:
            yield unknown(vip, f"its PTR is {', '.join(names)}, but the name that {node} greets with is not known")
        elif node and helo not in names:
            remedy = f"on {node}: postconf -e 'smtp_helo_name = {names[0]}'"
            remedy += "" if findings.spec.is_single else f", with `{KEEP_HELO_NAME}` in {RULES}"
            yield warn(vip, f"its PTR is {', '.join(names)}, but {node} greets other servers as {helo}", remedy)
        elif helo and helo not in names and not findings.uses_mail_server("postfix"):
            text = f"its PTR is {', '.join(names)}, but the mail server is called {dns.hostname}"
            yield warn(vip, text, "make them the same: the PTR, or the host name in the mail server's settings")
        elif helo and helo not in names:
            text = f"its PTR is {', '.join(names)}, but Postfix calls itself {dns.hostname}"
            yield warn(vip, text, f"make them the same: the PTR, or myhostname = {names[0]}{findings.on_each_server}")
        else:
            yield ok(vip, f"its PTR {', '.join(names)} resolves back to it")


def service_hostnames(findings: Findings, dns: DnsFacts) -> list[str]:
    """Return the host names that lead to this cluster: its mail host name, and the MX hosts with its addresses.

    MX hosts on other machines, such as a backup MX or a spam filter service, are left out.
    """
    own_addresses = client_ips(findings) | resolved_addresses(dns, dns.hostname)[0]
    hosts = {host for domain in dns.domains for host in receiving_hosts(domain, dns.get(domain, "MX"))}
    own_hosts = {host for host in hosts if resolved_addresses(dns, host)[0] & own_addresses}
    return sorted((own_hosts | {dns.hostname}) - {""})


def check_ttl(findings: Findings) -> CheckResults:
    dns = usable_dns_facts(findings)
    # Without floating addresses the TTL is not checked, because the names of public addresses never change.
    if dns is None or (findings.public_addresses() and not findings.vips()):
        return
    for name in service_hostnames(findings, dns):
        answers = [answer for kind in ("A", "AAAA") if (answer := dns.get(name, kind)).records]
        if not answers:
            continue
        longest_ttl_s = max(answer.ttl_s for answer in answers)
        if longest_ttl_s > TTL_WARN_S:
            text = f"its addresses may be cached for {longest_ttl_s} s: a move to another site would be seen that late"
            yield warn(name, text, f"lower the TTL of {name} to 300 s; within the pair it does not matter")
        else:
            yield ok(name, f"TTL {longest_ttl_s} s")
