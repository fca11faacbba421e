"""Sets up Keepalived and Pacemaker on the lab's nodes, either as usual or as fast as an expert could make them.

They do the same work as hamail: mount the shared disk, start Postfix and Dovecot through systemd, and add the address.
In a switchover, the old node unmounts the disk before the new one mounts it. Keepalived does not fence.
docs/dev/bench.md gives the reason for each part of the tuning.
"""

from tests.lab import cluster, instruments, pdu
from tests.lab.bench_clients import until
from tests.lab.debian import postfix_unit
from tests.lab.lab import Lab
from tests.lab.node import Node

CHECK_S = 10  # This is the interval of hamail's monitors.
NICENESS = cluster.NICENESS["hamail-executor"]

# Keepalived runs this script, and so does the tuned Pacemaker. Only Pacemaker leaves the address to it.
AGENT_PATH = "/usr/lib/ocf/resource.d/lab/mail"
AGENT = """\
#!/bin/sh
units="dovecot.service {postfix_unit}"
address=$OCF_RESKEY_address
case $1 in
start)
    if [ "$address" ]; then
        ip address replace "$address/24" dev eth0 || exit 1
        arping -q -U -c 1 -I eth0 "$address" >/dev/null 2>&1 &
    fi
    mount /dev/lun /srv/mail || exit 1
    find /srv/mail/box /var/lib/dovecot -name '*.lock' -delete
    systemctl start $units || exit 1
    : >/run/mail-active
    ;;
stop)
    rm -f /run/mail-active
    if mountpoint -q /srv/mail; then
        systemctl stop $units && umount /srv/mail || exit 1
    fi
    [ -z "$address" ] || ip address flush dev eth0 to "$address"
    ;;
monitor)
    [ -e /run/mail-active ] || exit 7
    mountpoint -q /srv/mail || exit 1
    [ "$(systemctl is-active $units | grep -cx active)" = 2 ] || exit 1
    [ -z "$address" ] || [ "$(ip address show dev eth0 to "$address")" ]
    ;;
meta-data)
    echo '<resource-agent name="mail"><version>1.0</version>
<parameters><parameter name="address"><content type="string"/></parameter></parameters>
<actions><action name="start" timeout="20s"/><action name="stop" timeout="20s"/>
<action name="monitor" timeout="20s" interval="10s"/></actions></resource-agent>'
    ;;
*) exit 3 ;;
esac
"""
# The next two drop-ins take the shortcuts of hamail's agents. Those of hamail's package apply to the peers as well.
QUICK_POSTFIX = """\
[Service]
ExecStartPre=
ExecStartPre=+/bin/touch /srv/mail/queue/quick-start
"""
QUICK_DOVECOT = """\
[Service]
ExecStop=
ExecStop=-/bin/sh -c 'kill $MAINPID $$(pgrep -P $MAINPID); pidwait -P $MAINPID -x "imap|lmtp"'
KillSignal=SIGKILL
SuccessExitStatus=SIGKILL
"""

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
    notify_master "{agent} start"
    notify_backup "/etc/keepalived/mail spare"
    notify_fault "{agent} stop"
}}
"""
KEEPALIVED_SCRIPT = f"""\
#!/bin/sh
case $1 in
spare) {AGENT_PATH} stop && : >/run/mail-spare ;;
leave) rm /run/mail-spare; {AGENT_PATH} stop && echo 1 >/run/mail-leave && sleep 1 && echo 0 >/run/mail-leave ;;
check) [ ! -e /run/mail-active ] || {AGENT_PATH} monitor ;;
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
# A node is lost after the token's time and that of the consensus, which must be 1.2 times as long. The sum is 300 ms.
FAST_TOTEM = """\
    token: 136
    token_coefficient: 0
    token_retransmits_before_loss_const: 2
    consensus: 164
    join: 30
    interface {
        linknumber: 0
        knet_ping_interval: 100
        knet_ping_timeout: 1500
    }
"""
# Corosync refuses messages just after the loss of a node, and Pacemaker sends them again 210 ms later. If it tries to
# plan before they have arrived, it sleeps for a whole second.
TRANSITION_DELAY_MS = 230
COROSYNC_NODE = "node {{\nname: {name}\nnodeid: {number}\nring0_addr: {address}\n}}\n"
# The lab's /dev/lun is a bind mount, which Pacemaker's Filesystem agent would unmount with the disk.
DISK = "[Service]\nExecStartPre=/bin/cp -a /dev/lun /dev/mail\n"
CIB = """\
<configuration>
<crm_config><cluster_property_set id="options">
  <nvpair id="fence-action" name="stonith-action" value="off"/>
  <nvpair id="ignore-the-hosts-load" name="load-threshold" value="0%"/>
  <nvpair id="delay" name="transition-delay" value="{delay_ms}ms"/>
</cluster_property_set></crm_config>
<nodes>{nodes}</nodes>
<resources>{fence}<group id="mail">{members}</group></resources>
<constraints>
  <rsc_location id="witness" rsc="mail" node="{witness}" score="-INFINITY" resource-discovery="never"/>
  <rsc_location id="fence-stays" rsc="pdu" node="{witness}" score="1000"/>
</constraints>
<rsc_defaults><meta_attributes id="defaults">
  <nvpair id="stay" name="resource-stickiness" value="100"/>
</meta_attributes></rsc_defaults>
</configuration>
"""


def set_up_keepalived(lab: Lab, tuned: bool) -> None:
    """The higher a spare's priority is, the shorter is its extra wait before it takes over."""
    timings = {"version": 3, "advert_s": 0.1} if tuned else {"version": 2, "advert_s": 1}
    priorities = (254, 253) if tuned else (150, 100)
    for name, priority in zip(cluster.MAIL_NODES, priorities, strict=True):
        node = lab.nodes[name]
        text = KEEPALIVED.format(
            priority=priority,
            own=lab.addresses.v4(name),
            other=lab.addresses.v4(instruments.other(name)),
            vip=lab.addresses.vip,
            agent=AGENT_PATH,
            check_s=CHECK_S,
            **timings,
        )
        _prepare_mail_node(node, tuned)
        _write(node, "/etc/keepalived/mail", KEEPALIVED_SCRIPT, mode="755")
        _write(node, "/etc/keepalived/keepalived.conf", text)
        _add_drop_in(node, "keepalived.service", cluster.WEIGHT.format(niceness=NICENESS))
        node.run("systemctl daemon-reload; systemctl enable --now keepalived")


def set_up_pacemaker(lab: Lab, tuned: bool) -> None:
    numbered = list(enumerate(cluster.NODES, 1))
    nodes = [
        COROSYNC_NODE.format(name=name, number=number, address=lab.addresses.v4(name)) for number, name in numbered
    ]
    corosync = COROSYNC.format(nodes="".join(nodes), timings=FAST_TOTEM if tuned else "")
    first = lab.nodes[cluster.NODES[0]]
    key = first.run("corosync-keygen >&2; base64 /etc/corosync/authkey").stdout
    for node in lab.nodes.values():
        node.run("umask 077; base64 -d >/etc/corosync/authkey", input=key)
        _write(node, "/etc/corosync/corosync.conf", corosync)
        _add_drop_in(node, "corosync.service", cluster.WEIGHT.format(niceness=NICENESS))
        if node.name in cluster.MAIL_NODES:
            _prepare_mail_node(node, tuned)
            _add_drop_in(node, "pacemaker.service", DISK)
        node.run("systemctl daemon-reload; systemctl enable --now corosync pacemaker")
    until(lambda: "with quorum" in first.run("crm_mon -1", check=False).stdout, "Pacemaker has a quorum")
    one_resource = _primitive("all", "ocf:lab:mail", address=lab.addresses.vip)
    text = CIB.format(
        nodes="".join(f'<node id="{number}" uname="{name}"/>' for number, name in numbered),
        fence=_fence_device(lab),
        members=one_resource if tuned else _usual_resources(lab),
        witness=cluster.WITNESS,
        delay_ms=TRANSITION_DELAY_MS if tuned else 0,
    )
    first.run("cibadmin --replace --scope configuration --xml-pipe", input=text)


def give_priority(node: Node, unit: str) -> None:
    """Give every process of a unit hamail's share of the processors. Each of Pacemaker's has a session of its own."""
    processes = f"$(cat $(find /sys/fs/cgroup -path '*/{unit}/cgroup.procs'))"
    node.run(f"for pid in {processes}; do echo {NICENESS} >/proc/$pid/autogroup || test ! -e /proc/$pid || exit; done")


def _fence_device(lab: Lab) -> str:
    return _primitive(
        "pdu",
        "stonith:fence_lab",
        interval_s=60,
        ip=lab.addresses.v4("pdu"),
        username=pdu.USER,
        password=lab.pdu_password_file.read_text().strip(),
        pcmk_host_list=" ".join(cluster.MAIL_NODES),
        pcmk_host_argument="plug",
    )


def _usual_resources(lab: Lab) -> str:
    members = (
        _primitive("storage", "ocf:heartbeat:Filesystem", device="/dev/mail", directory="/srv/mail", fstype="ext4"),
        _primitive("dovecot", "systemd:dovecot"),
        _primitive("postfix", f"systemd:{postfix_unit()}"),
        _primitive("vip", "ocf:heartbeat:IPaddr2", ip=lab.addresses.vip, cidr_netmask="24", nic="eth0"),
    )
    return "".join(members)


def _primitive(name: str, agent: str, interval_s: int = CHECK_S, **parameters: str) -> str:
    """`agent` is written as in Pacemaker's tools, such as ocf:heartbeat:IPaddr2."""
    standard, _, rest = agent.partition(":")
    provider, _, kind = rest.rpartition(":")
    origin = f'class="{standard}" provider="{provider}"' if provider else f'class="{standard}"'
    values = "".join(f'<nvpair id="{name}-{key}" name="{key}" value="{value}"/>' for key, value in parameters.items())
    return (
        f'<primitive id="{name}" {origin} type="{kind}">'
        f'<instance_attributes id="{name}-parameters">{values}</instance_attributes>'
        f'<operations><op id="{name}-monitor" name="monitor" interval="{interval_s}s"/></operations></primitive>'
    )


def _prepare_mail_node(node: Node, tuned: bool) -> None:
    _write(node, AGENT_PATH, AGENT.format(postfix_unit=postfix_unit()), mode="755")
    if tuned:
        _add_drop_in(node, postfix_unit(), QUICK_POSTFIX)
        _add_drop_in(node, "dovecot.service", QUICK_DOVECOT)


def _add_drop_in(node: Node, unit: str, text: str) -> None:
    """systemd reads drop-ins in the order of their names, so this one overrides hamail.conf."""
    _write(node, f"/etc/systemd/system/{unit}.d/peer.conf", text)


def _write(node: Node, path: str, text: str, mode: str = "644") -> None:
    node.run(["install", "-D", "-m", mode, "/dev/stdin", path], input=text)
