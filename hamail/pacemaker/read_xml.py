"""A CIB in XML (`pcs cluster cib`, `cibadmin --query`, cib.xml), without entities, DTDs or anything fetched."""

import re
from xml.etree.ElementTree import Element, ParseError

from defusedxml import DefusedXmlException
from defusedxml.ElementTree import fromstring

from hamail.pacemaker.cib import Cib, Clone, Group, Operation, Primitive, Unreadable, boolean
from hamail.pacemaker.draft import Kind
from hamail.pacemaker.formats import culprit
from hamail.pacemaker.ledger import Ledger
from hamail.pacemaker.read_constraints import read_constraints, read_levels

# Attributes of <cib> that describe the file or the moment, and configure nothing.
BOOKKEEPING = (
    *("admin_epoch", "epoch", "num_updates", "crm_feature_set", "validate-with", "cib-last-written", "have-quorum"),
    *("dc-uuid", "update-origin", "update-client", "update-user", "execution-date"),
)
LISTED = {"alerts": "alert agents", "acls": "rights of users"}
INSIDE = {
    "resources": ("primitive", "group", "clone", "master", "bundle"),
    "group": ("primitive",),
    "clone": ("primitive", "group"),
    "master": ("primitive", "group"),
    "bundle": ("primitive",),
}
DECLARATION = re.compile(r"\A\s*<\?xml [^>]*\?>")


def read_xml(text: str) -> Cib:
    """Raises Unreadable."""
    # Pasted text often has blank lines before the declaration, which XML forbids. Positions stay as they are.
    text = DECLARATION.sub(lambda found: re.sub(r".", " ", found[0]), text)
    try:
        root = fromstring(text, forbid_dtd=True)
    except DefusedXmlException as error:
        raise Unreadable("declares a DTD or entities; a CIB has none, so the file is not read") from error
    except ParseError as error:
        raise Unreadable(f"is not XML: {error}{culprit(text, *error.position)}") from error
    return read_tree(next(root.iter("cib"), root))


def read_tree(root: Element) -> Cib:
    """`root`: <cib> or <configuration>. Raises Unreadable."""
    configuration = root if root.tag == "configuration" else root.find("configuration")
    if configuration is None:
        raise Unreadable(f"has no <configuration>: it begins with <{root.tag}>, and a whole CIB is needed")
    cib, ledger = Cib(), Ledger(configuration)
    ledger.get(configuration, "id")
    for key in BOOKKEEPING:
        ledger.get(root, key)
    for status in ledger.children(root, "status"):
        if len(status):
            why = "what runs where, past failures and temporary node attributes are not imported: hamail starts afresh"
            ledger.leave(status, why, kind=Kind.CHANGED)
    cib.properties = ledger.pairs("cluster_property_set", *ledger.children(configuration, "crm_config"))
    cib.resource_defaults = ledger.pairs("meta_attributes", *ledger.children(configuration, "rsc_defaults"))
    cib.operation_defaults = ledger.pairs("meta_attributes", *ledger.children(configuration, "op_defaults"))
    readers = {
        "nodes": _nodes,
        "resources": _resources,
        "tags": _tags,
        "constraints": read_constraints,
        "fencing-topology": read_levels,
    }
    for section in ledger.children(configuration, *readers):
        readers[section.tag](cib, ledger, section)
    for section in ledger.children(configuration, *LISTED):
        for element in section:
            ledger.leave(element, f"{LISTED[section.tag]} are not imported")
    cib.notes += ledger.rest(root)
    return cib


def _nodes(cib: Cib, ledger: Ledger, section: Element) -> None:
    for node in ledger.children(section, "node"):
        name = ledger.get(node, "uname")
        if not name:
            ledger.leave(node, "it has no name (uname)")
            continue
        cib.nodes.append(name)
        cib.node_ids[ledger.get(node, "id")] = name
        cib.node_attributes[name] = ledger.pairs("instance_attributes", node)
        if node.get("type") in ("member", "normal", "remote", "ping"):
            cib.node_types[name] = ledger.get(node, "type")


def _tags(cib: Cib, ledger: Ledger, section: Element) -> None:
    for tag in ledger.children(section, "tag"):
        name = ledger.get(tag, "id")
        cib.tags[name] = [ledger.get(member, "id") for member in ledger.children(tag, "obj_ref")]
        cib.note(Kind.CHANGED, name, "hamail has no tags; constraints that name this one apply to its members")


def _resources(cib: Cib, ledger: Ledger, section: Element) -> None:
    templates = {ledger.get(template, "id"): template for template in ledger.children(section, "template")}
    seen: set[str] = set()

    def read(element: Element) -> str:
        name = ledger.get(element, "id")
        if not name or name in seen:
            raise Unreadable(f"has two resources with the id {name}" if name else f"has a <{element.tag}> without id")
        seen.add(name)
        if element.tag == "primitive":
            cib.primitives[name] = _primitive(cib, ledger, element, templates)
            return name
        members = tuple(read(member) for member in ledger.children(element, *INSIDE[element.tag]))
        cib.parents |= dict.fromkeys(members, name)
        meta = ledger.pairs("meta_attributes", element)
        if element.tag == "group":
            cib.groups[name] = Group(name, members, meta, ledger.pairs("instance_attributes", element))
        else:
            promotable = element.tag == "master" or boolean(meta.get("promotable", ""))
            cib.clones[name] = Clone(name, members, "promotable clone" if promotable else element.tag, meta)
        return name

    for element in ledger.children(section, *INSIDE["resources"]):
        read(element)
    for name in templates.keys() - cib.tags.keys():
        ledger.leave(templates[name], "no resource uses this template", kind=Kind.CHANGED)


def _primitive(cib: Cib, ledger: Ledger, element: Element, templates: dict[str, Element]) -> Primitive:
    name, sources = ledger.get(element, "id"), [element]
    if template := ledger.get(element, "template"):
        if template not in templates:
            raise Unreadable(f"does not contain the template {template}, which {name} is made from")
        sources.append(templates[template])
        cib.tags.setdefault(template, []).append(name)
    operations: list[Operation] = []
    for source in sources:
        own = {(op.name, op.settings.get("role", "Started")) for op in operations}
        found = [
            _operation(ledger, op) for ops in ledger.children(source, "operations") for op in ledger.children(ops, "op")
        ]
        operations += [op for op in found if (op.name, op.settings.get("role", "Started")) not in own]
    conditional: set[str] = set()
    return Primitive(
        id=name,
        standard=ledger.get(sources[-1], "class").lower(),
        provider=ledger.get(sources[-1], "provider"),
        type=ledger.get(sources[-1], "type"),
        parameters=ledger.pairs("instance_attributes", *sources, conditional=conditional),
        meta=ledger.pairs("meta_attributes", *sources),
        operations=tuple(operations),
        conditional=frozenset(conditional),
    )


def _operation(ledger: Ledger, op: Element) -> Operation:
    own = {key: ledger.get(op, key) for key in op.attrib if key not in ("id", "name", "description")}
    return Operation(ledger.get(op, "name"), ledger.pairs("meta_attributes", op) | own)
