"""Reads from this node's nftables rules whether a port is closed to all outgoing IPv4 connections. It sends nothing."""

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from hamail.ocf.codes import Failure
from hamail.ocf.commands import require_program, run

Item = Mapping[str, Any]  # A table, chain, rule or statement, as `nft --json` prints it.
LIST_S = 1.0
BLOCKED = "blocked"
MAY_PASS = "may pass"  # noqa: S105 - This is no password.
UNDECIDED = "undecided"
# nft omits `meta nfproto ipv6` when it lists a rule that rejects. Only its debug output shows that condition.
_IPV6_RULE = re.compile(r"(?m)^inet (\S+) \S+ (\d+).*\n(?: +\[.*\n)*? +\[ meta load nfproto.*\n.* eq reg 1 0x0*a0* ")


def blocking_chain(port: int) -> str:
    """Return the chain that blocks every new connection to this TCP port on other machines, or "" if in doubt."""
    try:
        listing = json.loads(_list_rules("--json"))
        for_ipv6 = _IPV6_RULE.findall(_list_rules("--debug=netlink"))
    except (Failure, ValueError):
        return ""
    tables, chains, rules = ([i[kind] for i in listing["nftables"] if kind in i] for kind in ("table", "chain", "rule"))
    rules = [rule for rule in rules if rule["family"] != "inet" or (rule["table"], str(rule["handle"])) not in for_ipv6]
    in_force = {(t["family"], t["name"]) for t in tables if t["family"] in {"ip", "inet"} and not t.get("flags")}
    found = ""
    for chain in (one for one in chains if one.get("hook") == "output" and (one["family"], one["table"]) in in_force):
        own = [rule for rule in rules if (rule["family"], rule["table"]) == (chain["family"], chain["table"])]
        verdict = _verdict(own, chain["name"], port)
        if verdict == MAY_PASS and chain["type"] == "nat":
            return ""  # The connection may be redirected to another port.
        if verdict == BLOCKED or (verdict == UNDECIDED and chain["policy"] == "drop"):
            found = f"{chain['family']} {chain['table']} {chain['name']}"
    return found


def _list_rules(option: str) -> str:
    done = run([require_program("nft"), option, "--terse", "list", "ruleset"], LIST_S)
    if done.code:
        raise ValueError(done.last_line)
    return done.stdout


def _verdict(rules: Sequence[Item], chain: str, port: int) -> str:
    """Follow a connection through a chain. Any rule that is not understood may let it pass, unless that rule blocks."""
    for statements in (rule["expr"] for rule in rules if rule["chain"] == chain):
        *conditions, action = [one for one in statements if not one.keys() & {"counter", "log"}] or [{}]
        results = [_matches(one["match"], port) if "match" in one else None for one in conditions]
        if False in results or not action or action.keys() & {"match", "limit"}:
            continue
        if action.keys() & {"drop", "reject"} or action.get("xt") == {"type": "target", "name": "REJECT"}:
            verdict = BLOCKED
        else:
            verdict = _verdict(rules, action["jump"]["target"], port) if "jump" in action else MAY_PASS
        if verdict == MAY_PASS or (verdict == BLOCKED and all(results)):
            return verdict
    return UNDECIDED


def _matches(match: Item, port: int) -> bool | None:
    """Return whether a condition holds for every new connection to the port or for none, or else None."""
    left = match["left"]
    right = match["right"]
    if isinstance(right, dict):
        values = right.get("set", [right])
    elif isinstance(right, list):
        values = right
    else:
        values = [right]
    if match["op"] not in {"==", "!=", "in"} or any(isinstance(one, dict) or "@" in str(one) for one in values):
        return None
    if left.get("payload", {}).get("protocol") in {"udp", "icmp", "icmpv6", "ip6"}:
        return False
    if left.get("meta", {}).get("key") in {"oif", "oifname"} and values == ["lo"]:
        return bool(match["op"] == "!=")
    known = (({"payload": {"protocol": "tcp", "field": "dport"}}, port), ({"ct": {"key": "state"}}, "new"))
    return next(((value in values) != (match["op"] == "!=") for field, value in known if field == left), None)
