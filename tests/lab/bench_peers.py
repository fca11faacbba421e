"""Keepalived and Pacemaker on the lab's nodes, with their default timings and tuned for speed.

They do the same work as hamail: mount the shared disk, start Postfix and Dovecot in parallel through systemd, and add
the address. In a switchover, the old node unmounts the disk before the new one mounts it. Keepalived does not fence.
Debian's packages are installed into the nodes' image. Nothing is installed or started on the host.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from tests.lab import cluster, instruments, pdu
from tests.lab.bench_costs import Figures, Meter, until
from tests.lab.debian import postfix_unit
from tests.lab.lab import Lab
from tests.lab.node import Node

PACKAGES = ("corosync", "keepalived", "kmod", "pacemaker", "pacemaker-cli-utils")  # the Filesystem agent wants kmod

KEEPALIVED = """\
global_defs {{
    script_user root
    enable_script_security
    vrrp_version {version}
}}
track_file leave {{
    file /run/mail-leave
    init_file 0
}}
vrrp_script services {{
    script "/etc/keepalived/mail check"
    interval {check_s}
}}
vrrp_instance mail {{
    state BACKUP
    nopreempt
    interface eth0
    virtual_router_id 25
    priority {priority}
    advert_int {advert_s}
    unicast_src_ip {own}
    unicast_peer {{
        {other}
    }}
    virtual_ipaddress {{
        {vip}/24
    }}
    track_script {{
        services
    }}
    track_file {{
        leave weight 0
    }}
    notify_master "/etc/keepalived/mail start"
    notify_backup "/etc/keepalived/mail spare"
    notify_fault "/etc/keepalived/mail stop"
}}
"""
MAIL_SCRIPT = f"""#!/bin/sh
case $1 in
start) mount /dev/lun /srv/mail && systemctl start dovecot {postfix_unit()} && touch /run/mail-active ;;
stop) rm -f /run/mail-active /run/mail-spare; systemctl stop dovecot {postfix_unit()}; umount /srv/mail ;;
spare) $0 stop; touch /run/mail-spare ;;
leave) $0 stop && echo 1 >/run/mail-leave && sleep 3 && echo 0 >/run/mail-leave ;;
check) [ ! -e /run/mail-active ] || {{ systemctl is-active dovecot && systemctl is-active {postfix_unit()}; }} ;;
esac
"""
COROSYNC = """\
totem {{
    version: 2
    cluster_name: lab
    crypto_cipher: aes256
    crypto_hash: sha256
{timings}}}
# A container may not change its scheduling class, its control group or the kernel's socket buffers.
system {{
    sched_rr: no
    move_to_root_cgroup: no
    allow_knet_handle_fallback: yes
}}
quorum {{
    provider: corosync_votequorum
}}
logging {{
    to_syslog: yes
}}
nodelist {{
{nodes}}}
"""
FAST_TOTEM = """\
    token: 300
    consensus: 360
    join: 30
    interface {
        linknumber: 0
        knet_ping_interval: 100
        knet_ping_timeout: 1500
    }
"""
# The lab's /dev/lun is a bind mount, which Pacemaker's Filesystem agent would unmount with the disk.
DISK = "[Service]\nExecStartPre=/bin/cp -a /dev/lun /dev/mail\n"
COROSYNC_NODE = "node {{\nname: {name}\nnodeid: {number}\nring0_addr: {address}\n}}\n"
CIB = """\
<configuration>
<crm_config><cluster_property_set id="options">
  <nvpair id="fence-action" name="stonith-action" value="off"/>
</cluster_property_set></crm_config>
<nodes>{nodes}</nodes>
<resources>{fence}{storage}
  <group id="services">
    <meta_attributes id="parallel"><nvpair id="unordered" name="ordered" value="false"/></meta_attributes>{services}
  </group>{vip}
</resources>
<constraints>
  <rsc_location id="witness" node="{witness}" score="-INFINITY" resource-discovery="never">
    <resource_set id="all">
      <resource_ref id="storage"/><resource_ref id="services"/><resource_ref id="vip"/>
    </resource_set>
  </rsc_location>
  <rsc_order id="services-after-storage" first="storage" then="services"/>
  <rsc_order id="vip-after-services" first="services" then="vip"/>
  <rsc_colocation id="services-with-storage" rsc="services" with-rsc="storage" score="INFINITY"/>
  <rsc_colocation id="vip-with-storage" rsc="vip" with-rsc="storage" score="INFINITY"/>
</constraints>
<rsc_defaults><meta_attributes id="defaults">
  <nvpair id="stay" name="resource-stickiness" value="100"/>
</meta_attributes></rsc_defaults>
</configuration>
"""


@dataclass(frozen=True)
class Peer:
    units: tuple[str, ...]  # the one that sends the heartbeats first
    set_up: Callable[[Lab], None]
    ready: str  # a shell command that succeeds on a spare node that could take over
    leave: str  # a shell command that moves mail away from the node on which it runs
    status: str = ""


def set_up_keepalived(lab: Lab, tuned: bool) -> None:
    timings = {"version": 3, "advert_s": 0.1, "check_s": 0.5} if tuned else {"version": 2, "advert_s": 1, "check_s": 10}
    for name, priority in zip(cluster.MAIL_NODES, (150, 100), strict=True):
        own, other = (lab.addresses.v4(host) for host in (name, instruments.other(name)))
        node = lab.nodes[name]
        node.run("cat >/etc/keepalived/mail; chmod 755 /etc/keepalived/mail", input=MAIL_SCRIPT)
        text = KEEPALIVED.format(priority=priority, own=own, other=other, vip=lab.addresses.vip, **timings)
        node.run("cat >/etc/keepalived/keepalived.conf; systemctl enable --now keepalived", input=text)


def set_up_pacemaker(lab: Lab, tuned: bool) -> None:
    numbered = list(enumerate(cluster.NODES, 1))
    nodes = "".join(COROSYNC_NODE.format(name=n, number=i, address=lab.addresses.v4(n)) for i, n in numbered)
    first = lab.nodes[cluster.NODES[0]]
    key = first.run("corosync-keygen >&2; base64 /etc/corosync/authkey").stdout
    for node in lab.nodes.values():
        node.run("umask 077; base64 -d >/etc/corosync/authkey", input=key)
        node.run("cat >/etc/corosync/corosync.conf", input=COROSYNC.format(nodes=nodes, timings=FAST_TOTEM * tuned))
        if node.name in cluster.MAIL_NODES:
            node.run(
                "cd /etc/systemd/system; mkdir pacemaker.service.d; cat >pacemaker.service.d/disk.conf", input=DISK
            )
        node.run("systemctl enable --now corosync pacemaker")
    until(lambda: "with quorum" in first.run("crm_mon -1", check=False).stdout, "Pacemaker has a quorum")
    login = {"ip": lab.addresses.v4("pdu"), "username": pdu.USER, "password": lab.pdu_password_file.read_text().strip()}
    plugs = {"pcmk_host_list": " ".join(cluster.MAIL_NODES), "pcmk_host_argument": "plug"}
    watched = partial(primitive, "1s" if tuned else "10s")
    text = CIB.format(
        nodes="".join(f'<node id="{number}" uname="{name}"/>' for number, name in numbered),
        fence=primitive("60s", "pdu", "stonith", "fence_lab", **login, **plugs),
        storage=watched("storage", "ocf", "Filesystem", device="/dev/mail", directory="/srv/mail", fstype="ext4"),
        services=watched("dovecot", "systemd", "dovecot") + watched("postfix", "systemd", postfix_unit()),
        vip=watched("vip", "ocf", "IPaddr2", ip=lab.addresses.vip, cidr_netmask="24", nic="eth0"),
        witness=cluster.WITNESS,
    )
    first.run("cibadmin --replace --scope configuration --xml-pipe", input=text)


def primitive(interval: str, name: str, kind: str, agent: str, **parameters: str) -> str:
    provider = ' provider="heartbeat"' if kind == "ocf" else ""
    values = "".join(f'<nvpair id="{name}-{key}" name="{key}" value="{value}"/>' for key, value in parameters.items())
    return (
        f'<primitive id="{name}" class="{kind}"{provider} type="{agent}">'
        f'<instance_attributes id="{name}-parameters">{values}</instance_attributes>'
        f'<operations><op id="{name}-monitor" name="monitor" interval="{interval}"/></operations></primitive>'
    )


def keepalived(tuned: bool) -> Peer:
    set_up = partial(set_up_keepalived, tuned=tuned)
    return Peer(("keepalived.service",), set_up, "test -e /run/mail-spare", "/etc/keepalived/mail leave")


def pacemaker(tuned: bool) -> Peer:
    return Peer(
        ("corosync.service", "pacemaker.service"),
        partial(set_up_pacemaker, tuned=tuned),
        f"crm_mon -1 | grep -F 'Online: [ {' '.join(cluster.NODES)} ]' && crm_resource --wait --timeout 30s",
        "crm_resource --ban -r storage && crm_resource --wait --timeout 30s && crm_resource --clear -r storage",
        "crm_mon -1",
    )


PEERS = {
    "keepalived-tuned": keepalived(tuned=True),
    "pacemaker-tuned": pacemaker(tuned=True),
    "keepalived": keepalived(tuned=False),
    "pacemaker": pacemaker(tuned=False),
}


def measure(peer: Peer, meter: Meter) -> Figures:
    lab = meter.lab
    active = _boot(peer, lab)
    yield from meter.idle(active, peer.units)
    if peer.status:
        yield from meter.status(active, peer.status)
    yield from _outages(peer, meter, "power cut", lab.cut)
    yield from _outages(peer, meter, "switchover", lambda active: lab.run(active, peer.leave))


def cuts(peer: Peer, meter: Meter) -> Figures:
    _boot(peer, meter.lab)
    yield from _outages(peer, meter, "power cut", meter.lab.cut)


def _boot(peer: Peer, lab: Lab) -> str:
    """Boot a new lab without hamail, and return its active node."""
    lab.up(hamail=False, furnish=_disable_all, packages=PACKAGES, volatile=False)
    peer.set_up(lab)
    return _settled(peer, lab)


def _outages(peer: Peer, meter: Meter, what: str, fault: Callable[[str], object]) -> Figures:
    """The recorder runs only so that the machine has the same load as with hamail."""
    with instruments.recorder(meter.lab, meter.build / "evidence.jsonl"):
        yield from meter.outages(what, partial(_settled, peer, meter.lab), fault)


def _disable_all(node: Node) -> None:
    for peer in PEERS.values():
        for unit in peer.units:
            (node.root / "etc/systemd/system/multi-user.target.wants" / unit).unlink(missing_ok=True)


def _settled(peer: Peer, lab: Lab) -> str:
    """The active node, once the other one could take over."""

    def serving() -> list[str]:
        test = f"systemctl is-active {postfix_unit()} && ip address | grep -F ' {lab.addresses.vip}/'"
        return [name for name in cluster.MAIL_NODES if not lab.run(name, test, check=False).returncode]

    until(lambda: len(serving()) == 1, "one node serves mail")
    active = serving()[0]
    until(lambda: not lab.run(instruments.other(active), peer.ready, check=False).returncode, "the spare is ready")
    return active
