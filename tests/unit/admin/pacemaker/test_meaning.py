"""What a CIB says is either carried over with its meaning, or listed."""

import json
import re
from pathlib import Path
from xml.etree.ElementTree import SubElement, tostring

import pytest
from defusedxml.ElementTree import fromstring

from hamail.admin.pacemaker.cib import UnreadableCib
from hamail.admin.pacemaker.cib_parser import read_xml
from hamail.admin.pacemaker.translate import translate
from hamail.config.cluster import parse_cluster
from hamail.core.model.cluster_spec import RequiredProof
from tests.messages import short_id
from tests.unit.admin.pacemaker.kit import HERE, imported, run, said
from tests.unit.admin.pacemaker.meaning_kit import NODES, A, B, C, cib, ocf, pairs, tag

LOST = "not carried over"
THREE = NODES + '<node id="3" uname="n3"/>'
ON_N1 = '<rule id="r" score="-INFINITY"><expression id="e" attribute="#uname" operation="eq" value="n1"/></rule>'


def meta(text: str) -> str:
    return pairs(text, "meta_attributes")


def ops(*lines: str) -> str:
    return tag("operations", *(tag(f"op name={line}") for line in lines))


def members(names: str, options: str = "") -> str:
    return tag(f"resource_set {options}", *(tag(f"resource_ref id={name}") for name in names))


def fence(*inside: str) -> str:
    return tag("primitive id=f class=stonith type=fence_x", pairs("pcmk_host_map=n1:1;n2:2"), *inside)


def at(node: str, score: str, of: str = "rsc=a") -> str:
    return tag(f"rsc_location id=l {of} node={node} score={score}")


TOGETHER = tag("rsc_colocation id=t score=INFINITY", members("abc"))
DRBD = tag("master id=m", tag("primitive id=d class=ocf provider=linbit type=drbd"))


@pytest.mark.slow
@pytest.mark.parametrize("addition", ["attribute", "element", "pair"])
def test_something_unknown_is_listed_wherever_it_stands(addition: str) -> None:
    text = (HERE / "pair.xml").read_text()
    left_out = ("ping-clone", "needs-ping", "site", "alert-mail")
    for index in range(len(list(fromstring(text).iter())) - 1):  # the last one is <status>
        root = fromstring(text)
        element = list(root.iter())[index]
        owner = next((e.get("id") for e in root.iter() if e.get("id") in left_out and element in e.iter()), None)
        if addition == "attribute":
            element.set("novelty", "1")
        elif addition == "element":
            SubElement(element, "novelty")
        elif element.find("nvpair") is not None:
            SubElement(element, "nvpair", name="novelty", value="1")
        else:
            continue
        draft = translate(read_xml(tostring(root, encoding="unicode")), {}, None)
        if element.get("id") == "on-1" and addition == "element":
            owner = "no-backup-on-1"
        assert "novelty" in repr(draft) or any(n.what == owner and n.kind == LOST for n in draft.notes), element.attrib


@pytest.mark.parametrize(
    ("document", "data"),
    [
        (cib(tag("group id=g", meta("target-role=Stopped"), A)), ("g", "target-role=Stopped")),
        (cib(tag("group id=g", meta("is-managed=no"), A)), ("g", "is-managed=no")),
        (cib(A, more=tag("rsc_defaults", meta("is-managed=0"))), ("rsc_defaults", "is-managed=0")),
        (cib(ocf("a", meta("migration-threshold=INFINITY"))), ("a", "migration-threshold=INFINITY")),
        (cib(ocf("a", pairs("nic=e1 password=hunter", rule=ON_N1))), ("a", "nic=e1")),
        (cib(ocf("a", tag("instance_attributes id-ref=gone"))), ("a", "id-ref=gone")),
        (cib(ocf("a", ops("monitor interval=30 enabled=false"))), ("a", "monitor", "enabled=false")),
        (cib(ocf("a", ops("monitor interval=30 on-fail=block"))), ("a", "on-fail=block")),
        (cib(ocf("a", ops("start timeout=soon"))), ("a", "'soon'")),
        (cib(A, options="maintenance-mode=on"), ("maintenance-mode",)),
        (cib(A, nodes=NODES + tag("node uname=n3", pairs("maintenance=1"))), ("n3",)),
        (cib(A + fence(meta("provides=unfencing"))), ("f",)),
        (cib(A + fence(pairs("ip=10.0.0.1", rule=ON_N1))), ("f", "ip")),
        (cib(A + tag("clone id=c", meta("target-role=Stopped"), fence())), ("f",)),
        (
            cib(A + B, tag("rsc_colocation id=c rsc=a with-rsc=b score=INFINITY node-attribute=x")),
            ("node-attribute=x",),
        ),
        (cib(A + B + C, tag("rsc_colocation id=x rsc=a with-rsc=b score=-5") + TOGETHER), ()),
        (cib(A + B + C, TOGETHER + tag("rsc_order id=o first=a then=b symmetrical=false")), ("symmetrical=false",)),
        (cib(A + DRBD), ()),
        (cib(A + tag("master id=m", ocf("p", kind="pgsqlms"))), ("docs/07-what-moves.md",)),
        (cib(A + tag("clone id=c", tag("primitive id=p class=ocf provider=pacemaker type=ping"))), ()),
        (cib(A + tag("primitive id=f class=stonith type=external/ipmi")), ("fence_ipmilan",)),
        (cib(A, at("n9", "5")), ("l", "'n9'")),
    ],
    ids=short_id,
)
def test_listed(tmp_path: Path, document: str, data, expect_message) -> None:
    _, notes, result = imported(tmp_path, document)
    assert result.exit_code == 1 and "hunter" not in result.output
    expect_message(said(notes, LOST), *data)


PLACES = {
    "pattern": (cib(A, at("n1", "-INFINITY", "rsc-pattern=^a$")), "n2"),
    "inverted pattern": (cib(A, at("n1", "-INFINITY", "rsc-pattern=!^a$")), "n1 n2"),
    "tag": (cib(A, at("n1", "-INFINITY", "rsc=t"), more=tag("tags", tag("tag id=t", tag("obj_ref id=a")))), "n2"),
    "set": (cib(A, tag("rsc_location id=l node=N2 score=5", members("a"))), "n2 n1"),
    "rule": (cib(A, tag("rsc_location id=l rsc=a", ON_N1)), "n2"),
    "inverted rule": (cib(A, tag("rsc_location id=l rsc=a", ON_N1.replace("eq", "ne"))), "n1"),
    "ban of its clone": (
        cib(A + DRBD, at("n1", "-INFINITY", "rsc=m") + tag("rsc_colocation id=c rsc=a with-rsc=m score=INFINITY")),
        "n2",
    ),
    "a ban wins": (cib(A, at("n1", "-INFINITY") + at("n1", "INFINITY")), "n2"),
    "negative sum": (cib(A, at("n1", "-50") + at("n1", "20")), "n2"),
    "opt-in": (cib(A, at("n2", "0"), options="symmetric-cluster=no"), "n2"),
    "exclusive": (cib(A, at("n2", "0", "rsc=a resource-discovery=exclusive")), "n2"),
    "remote nodes": (cib(A, nodes=NODES + "".join(tag(f"node uname=r{n} type=remote") for n in range(7))), "n1 n2"),
    "guest node": (cib(ocf("a", meta("remote-node=n3")), nodes=THREE), "n1 n2"),
}


@pytest.mark.parametrize("case", PLACES)
def test_where_it_runs(tmp_path: Path, case: str) -> None:
    spec, _, _ = imported(tmp_path, PLACES[case][0])
    assert " ".join(spec.groups["a"].nodes) == PLACES[case][1] and set(spec.nodes) == {"n1", "n2", "witness"}


LOOSE = tag("group id=g", meta("ordered=false"), A, B)
ORDERS = {
    "starts": (A + B + C, tag("rsc_order id=o", members("abc")), {"b": "a", "c": "b"}),
    "stops": (A + B + C, tag("rsc_order id=o", members("abc", "action=stop")), {"a": "b", "b": "c"}),
    "stops only": (A + B + C, tag("rsc_order id=o symmetrical=false", members("abc", "action=stop")), {}),
    "optional": (A + B + C, tag("rsc_order id=o kind=Optional", members("abc")), {}),
    "parallel": (A + B + C, tag("rsc_order id=o", members("ab", "sequential=false"), members("c")), {"c": "ab"}),
    "unordered group": (LOOSE + C, tag("rsc_order id=o first=g then=c"), {"c": "ab"}),
    "with a gap": (A + tag("primitive id=b class=lsb type=x") + C, tag("rsc_order id=o", members("abc")), {"c": "a"}),
}


@pytest.mark.parametrize("case", ORDERS)
def test_order(tmp_path: Path, case: str) -> None:
    resources, order, after = ORDERS[case]
    (group,) = imported(tmp_path, cib(resources, TOGETHER + order))[0].groups.values()
    assert {r.name: "".join(r.after) for r in group.resources if r.after} == after


@pytest.mark.parametrize(("role", "groups"), [("Master", 1), ("Started", 2)])
def test_what_follows_the_drbd_primary_stays_together(tmp_path: Path, role: str, groups: int) -> None:
    links = [tag(f"rsc_colocation id=c{x} rsc={x} with-rsc=m with-rsc-role={role} score=INFINITY") for x in "ab"]
    spec, _, _ = imported(tmp_path, cib(A + B + DRBD, "".join(links)))
    assert [group.shared_storage for group in spec.groups.values()] == [True] * groups


@pytest.mark.parametrize("agent", ["systemd type=srv-mail.mount", "ocf provider=heartbeat type=LVM", "lsb type=nfs"])
def test_storage_is_assumed(tmp_path: Path, agent: str) -> None:
    group = imported(tmp_path, cib(tag("group id=g", tag(f"primitive id=s class={agent}"), A)))[0].groups["g"]
    assert group.shared_storage and group.requires is RequiredProof.FENCING


def test_which_value_wins(tmp_path: Path, expect_message) -> None:
    template = tag("template id=t class=ocf provider=x type=y", pairs("u=template v=template"), ops("stop timeout=7"))
    own = pairs("w=high", "instance_attributes score=5") + pairs("v=own w=low x=first") + pairs("x=last")
    shared = tag("instance_attributes id-ref=s") + pairs("x=ruled", rule=ON_N1)
    member = tag("primitive id=a template=t", own, shared, ops("monitor interval=5min", "monitor interval=PT20S"))
    others = template + ocf("b", pairs("y=shared", "instance_attributes id=s")) + fence()
    defaults = tag("rsc_defaults", meta("migration-threshold=1 failure-timeout=5min"))
    defaults += tag("op_defaults", meta("timeout=240s"))
    group = tag("group id=g", pairs("u=group z=group"), member)
    spec, notes, _ = imported(tmp_path, cib(group + others, more=defaults, options="fencing-timeout=90"))
    (a,) = spec.groups["g"].resources
    assert a.parameters == {"u": "template", "v": "own", "w": "high", "x": "last", "y": "shared", "z": "group"}
    assert (a.agent, a.monitor_interval_ms, a.start_timeout_ms, a.stop_timeout_ms) == ("x:y", 20_000, 240_000, 7000)
    assert (spec.groups["g"].restarts, spec.groups["g"].restarts_window_ms) == (0, 300_000)
    assert spec.fencing["f"].timeout_ms == 90_000
    expect_message(said(notes, LOST), "a", "monitor", "interval=5min")


@pytest.mark.parametrize("words", [(), ("--address", "N1=10.9.0.1", "--address", "n2.example.org=10.9.0.2")])
def test_an_ordinary_mail_group(tmp_path: Path, words: tuple[str, ...]) -> None:
    disk = ocf("fs", pairs("device=UUID=5f0c directory=/srv/mail fstype=ext4"), kind="Filesystem")
    address = ocf("vip_192.0.2.12", pairs("ip=192.0.2.12 cidr_netmask=32 nic=e0"), kind="IPaddr2")
    mail = tag("primitive id=smtp class=lsb type=postfix") + ocf("imap", kind="Dovecot")
    spec, _, result = imported(tmp_path, cib(tag("group id=g", disk, address, mail)), *words)
    found = spec.groups["g"].resources
    assert [r.agent for r in found] == [f"hamail:{name}" for name in ("filesystem", "vip", "postfix", "dovecot")]
    assert found[0].parameters["device"] == "/dev/disk/by-uuid/5f0c" and found[1].name == "vip-192-0-2-12"
    assert spec.nodes["n2"].address == ("10.9.0.2" if words else "192.0.2.13") and result.exit_code == 0


def test_an_interface_that_differs_between_nodes_is_found_by_each(tmp_path: Path) -> None:
    address = ocf("a", pairs("nic=e1", rule=ON_N1), pairs("ip=10.0.0.9 cidr_netmask=24 nic=e0"), kind="IPaddr2")
    assert imported(tmp_path, cib(address))[0].groups["a"].resources[0].parameters == {"address": "10.0.0.9/24"}


@pytest.mark.parametrize(("ban", "words"), [(at("n3", "-INFINITY"), ()), ("", ("--witness", "N3=10.0.0.3"))])
def test_the_third_node_becomes_the_witness(tmp_path: Path, ban: str, words: tuple[str, ...]) -> None:
    spec, _, _ = imported(tmp_path, cib(A + fence(pairs("pcmk_host_list=n3")), ban, nodes=THREE), *words)
    assert [node.witness for node in spec.nodes.values()] == [False, False, True]
    assert spec.groups["a"].nodes == ("n1", "n2")


@pytest.mark.parametrize(
    ("document", "data"),
    [
        (cib(A, nodes="".join(tag(f"node uname=n{n}") for n in range(8))), ("8",)),
        (cib(A, nodes=tag("node uname=n1")), ()),
        (cib(A, nodes=""), ()),
        (cib(A + A), ("a",)),
        (cib(tag("primitive id=a template=t")), ("t",)),
        (cib(A, at("n1", "\u2013INFINITY")), ("u2013INFINITY'", "l")),
        (cib(A, tag("rsc_location id=drbd-fence-by-handler-a rsc=a role=Promoted")), ("drbd-fence-by-handler-a",)),
    ],
    ids=range(7),
)
def test_a_refusal_names_its_cause(document: str, data, expect_message) -> None:
    with pytest.raises(UnreadableCib) as raised:
        translate(read_xml(document), {}, None)
    expect_message(raised.value, *data)


@pytest.mark.parametrize(("option", "code"), [("--address", 2), ("--witness", 3)])
def test_an_option_that_cannot_apply_is_refused(tmp_path: Path, option: str, code: int) -> None:
    (tmp_path / "in").write_text(cib(A, nodes=THREE))
    result = run(str(tmp_path / "in"), option, "n4=10.0.0.4")
    assert result.exit_code == code and "n1, n2, n3" in result.stderr


STOPPED = meta("target-role=Stopped")
OFF = A + ocf("b", STOPPED) + C
DISABLED = {
    "later members": (cib(tag("group id=g", OFF)), "a"),
    "a whole group": (cib(tag("group id=g", STOPPED, A, B) + C), "c"),
    "colocation": (cib(OFF, TOGETHER), "a"),
    "order": (cib(OFF, tag("rsc_order id=o", members("cba"))), "c"),
    "optional order": (cib(OFF, tag("rsc_order id=o kind=Optional", members("cba"))), "ac"),
    "order of stops": (
        cib(
            OFF,
            tag("rsc_colocation id=t rsc=b with-rsc=a score=INFINITY")
            + tag("rsc_order id=o first=a then=b first-action=stop"),
        ),
        "ac",
    ),
    "clone": (cib(A + B + C + tag("clone id=m", STOPPED, ocf("d")), tag("rsc_order id=o first=m then=a")), "bc"),
    "everything": (cib(tag("group id=g", STOPPED, A, B, C)), "abc"),
}


@pytest.mark.parametrize("case", DISABLED, ids=short_id)
def test_what_pacemaker_keeps_stopped_is_commented_out(tmp_path: Path, case: str, expect_message) -> None:
    document, running = DISABLED[case]
    spec, notes, result = imported(tmp_path, document)
    assert {r.name for group in spec.groups.values() for r in group.resources} == set(running)
    assert {note["what"] for note in notes if note["kind"] == "to do"} & set("abc") >= set("abc") - set(running)
    assert result.exit_code == 1
    expect_message(said(notes, "to do"))
    text = re.sub(r"(?m)^# (?=\[|(?!watchdog)\w+ = )", "", json.loads(result.stdout)["config"])
    assert {r.name for group in parse_cluster(text, "").groups.values() for r in group.resources} == set("abc")


def test_mounts_that_the_own_agent_cannot_make(tmp_path: Path, expect_message) -> None:
    disk = ocf("a", pairs("device=/dev/drbd0 directory=/srv fstype=ext4"), kind="Filesystem")
    bind = ocf("b", pairs("device=/srv/db directory=/db fstype=ext4 options=rw,bind"), kind="Filesystem")
    spec, notes, _ = imported(tmp_path, cib(disk + bind))
    assert spec.groups["b"].resources[0].agent == "heartbeat:Filesystem"
    assert [(r.agent, r.after) for r in spec.groups["a"].resources] == [
        ("hamail:drbd", ()),
        ("hamail:filesystem", ("a-disk",)),
    ]
    expect_message(said(notes, "to do"), "r0")


@pytest.mark.parametrize("primaries", ["1", "2"], ids=short_id)
def test_drbd_as_its_guide_sets_it_up(tmp_path: Path, primaries: str, expect_message) -> None:
    monitors = ops("monitor interval=29 role=Master", "monitor interval=31 role=Slave")
    drbd = tag("primitive id=d class=ocf provider=linbit type=drbd", pairs("drbd_resource=mail"), monitors)
    clone = tag("master id=m", meta(f"master-max={primaries} clone-max=2 notify=true target-role=Master"), drbd)
    mail = tag("group id=g", ocf("v", kind="LVM-activate"), A)
    rules = tag("rsc_colocation id=c rsc=g with-rsc=m with-rsc-role=Master score=INFINITY")
    rules += tag("rsc_order id=o first=m first-action=promote then=g then-action=start")
    spec, notes, _ = imported(tmp_path, cib(clone + mail, rules))
    found = {r.name: r for r in spec.groups["g"].resources}
    if primaries == "2":
        assert "d" not in found
        expect_message(said(notes, LOST))
    else:
        assert found["d"].parameters == {"resource": "mail", "device": "/dev/drbd0"}
        assert found["v"].after == ("d",) and not said(notes, LOST) and "drbdadm sh-dev mail" in said(notes, "to do")


def test_a_single_ipv6_address_on_ipv4_nodes(tmp_path: Path) -> None:
    address = ocf("a", pairs("ip=fd00::9 cidr_netmask=128"), kind="IPaddr2")
    spec, _, _ = imported(tmp_path, cib(address), "--address", "n1=10.0.0.1", "--address", "n2=10.0.0.2")
    assert not spec.groups["a"].resources[0].network_check
