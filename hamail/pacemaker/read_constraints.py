"""The constraints and fencing levels of a CIB. A constraint between two resources is read as two sets of one."""

from xml.etree.ElementTree import Element

from hamail.pacemaker.cib import INFINITY, By, Cib, Colocation, Level, Location, Order, ResourceSet
from hamail.pacemaker.ledger import Ledger


def read_constraints(cib: Cib, ledger: Ledger, section: Element) -> None:
    readers = {"rsc_location": _location, "rsc_order": _order, "rsc_colocation": _colocation}
    for element in ledger.children(section, *readers):
        if element.find("lifetime") is not None:
            ledger.leave(element, "it applies only at certain times (lifetime), which hamail cannot express")
        else:
            readers[element.tag](cib, ledger, element)


def _members(ledger: Ledger, one: Element) -> tuple[str, ...]:
    return tuple(ledger.get(member, "id") for member in ledger.children(one, "resource_ref"))


def _role(ledger: Ledger, element: Element, key: str = "role") -> str:
    role = ledger.get(element, key).lower()
    return {"started": "", "master": "promoted", "slave": "unpromoted"}.get(role, role)


def _location(cib: Cib, ledger: Ledger, element: Element) -> None:
    sets, rules = ledger.children(element, "resource_set"), ledger.children(element, "rule")
    if any(_role(ledger, one) for one in (element, *sets, *rules)):
        ledger.leave(element, "a location constraint for a role: hamail promotes where the group runs")
        return
    if not all(map(_names_a_node, rules)):
        ledger.leave(element, "a location constraint with a rule: hamail chooses nodes by name only")
        return
    places = [] if rules else [(ledger.get(element, "node"), ledger.score(element), False)]
    for rule in rules:
        (test,) = ledger.children(rule, "expression")
        ledger.get(rule, "boolean-op")  # "and" and "or" are the same for one expression
        ledger.accept(test, "attribute", "#uname")
        ledger.accept(test, "type", "string")
        places.append((ledger.get(test, "value"), ledger.score(rule), ledger.get(test, "operation") == "ne"))
    ledger.accept(element, "resource-discovery", "always")
    exclusive = element.get("resource-discovery") == "exclusive"  # still listed, for its effect on probes
    resources = tuple(m for one in sets for m in _members(ledger, one)) or (ledger.get(element, "rsc"),)
    name, pattern = ledger.get(element, "id"), ledger.get(element, "rsc-pattern")
    cib.locations += [Location(name, resources, pattern, *place, exclusive) for place in places]


def _names_a_node(rule: Element) -> bool:
    """Is it `#uname eq NODE` or `#uname ne NODE`, with a fixed score?"""
    return (
        "score" in rule.attrib
        and [(test.tag, test.get("attribute")) for test in rule] == [("expression", "#uname")]
        and rule[0].get("operation") in ("eq", "ne")
        and rule[0].get("value-source", "literal") == "literal"
    )


def _order(cib: Cib, ledger: Ledger, element: Element) -> None:
    kind = ledger.get(element, "kind") or ("Mandatory" if ledger.score(element, INFINITY) else "Optional")
    sets = []
    for one in ledger.children(element, "resource_set"):
        ledger.accept(one, "require-all", "true")
        ledger.accept(one, "role", "started")
        sequential, action = ledger.flag(one, "sequential", True), ledger.get(one, "action", "start")
        sets.append(ResourceSet(_members(ledger, one), sequential, action=action, kind=ledger.get(one, "kind", kind)))
    if not sets:
        action = ledger.get(element, "first-action", "start")
        sets = [
            ResourceSet((ledger.get(element, end),), action=ledger.get(element, f"{end}-action", action))
            for end in ("first", "then")
        ]
    ledger.accept(element, "require-all", "true")
    cib.orders.append(Order(ledger.get(element, "id"), tuple(sets), kind, ledger.flag(element, "symmetrical", True)))


def _colocation(cib: Cib, ledger: Ledger, element: Element) -> None:
    if (attribute := ledger.get(element, "node-attribute", "#uname")) != "#uname":
        ledger.leave(element, f"a colocation by node-attribute={attribute}: hamail has no node attributes")
        return
    score = ledger.score(element)
    sets = [
        ResourceSet(
            _members(ledger, one),
            ledger.flag(one, "sequential", True),
            role=_role(ledger, one),
            score=ledger.score(one, score),
        )
        for one in ledger.children(element, "resource_set")
    ] or [
        ResourceSet((ledger.get(element, end),), role=_role(ledger, element, f"{end}-role"))
        for end in ("rsc", "with-rsc")
    ]
    ledger.accept(element, "influence", "true")
    cib.colocations.append(Colocation(ledger.get(element, "id"), tuple(sets), score))


def read_levels(cib: Cib, ledger: Ledger, section: Element) -> None:
    for element in ledger.children(section, "fencing-level"):
        by, target = By.NAME, ledger.get(element, "target")
        if not target:
            by, target = By.PATTERN, ledger.get(element, "target-pattern")
        if not target and "target-value" in element.attrib:
            by = By.ATTRIBUTE
            target = f"{ledger.get(element, 'target-attribute')}={ledger.get(element, 'target-value')}"
        index = ledger.get(element, "index").strip()
        if not target or not index.isdecimal() or len(index) > 9:
            ledger.leave(element, "a fencing level without a target or an index, which Pacemaker ignores")
            continue
        devices = tuple(d.strip() for d in ledger.get(element, "devices").split(",") if d.strip())
        cib.levels.append(Level(target, int(index), devices, by))
