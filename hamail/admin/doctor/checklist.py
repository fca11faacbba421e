"""List the doctor's checks in the order of its output. docs/reference/doctor.md is generated from this list.

Each entry gives the check's name, the function that judges the collected facts, what the check looks at, and what can
happen if it fails. The first word of the name is the check's area, by which the output is grouped.
"""

from collections.abc import Callable, Iterable

from hamail import registry, services
from hamail.admin.doctor import (
    far_copies,
    fence_agent_checks,
    fencing_checks,
    network,
    node_differences,
    node_setup_checks,
    replication,
    served_certificates,
    silence_checks,
    sites,
    user_lists,
)
from hamail.admin.doctor.dns import host_records, mail_policies
from hamail.services.backup import checks as backup_checks
from hamail.services.backup import verdict_checks
from hamail.services.base.checks import CheckResults, DoctorCheck, Findings, Line, Scope, check
from hamail.services.base.doctor_areas import AREAS
from hamail.services.companions import checks as companion_checks
from hamail.services.containers import checks as container_checks
from hamail.services.dns import checks as dns_checks
from hamail.services.drain import checks as drain_checks
from hamail.services.drbd import checks as drbd_checks
from hamail.services.filesystem import checks as filesystem_checks
from hamail.services.job import checks as job_checks
from hamail.services.vip import checks as vip_checks


def _define_check(name: str, judge: Callable[[Findings], CheckResults], looks_at: str, impact: str) -> DoctorCheck:
    """Return a check whose results come from `judge`. `looks_at` and `impact` describe it for the manual."""
    return check(name, looks_at, impact)(judge)


def _define_pair_check(name: str, judge: Callable[[Findings], CheckResults], looks_at: str, impact: str) -> DoctorCheck:
    """Return a check that is left out on a single server."""
    return check(name, looks_at, impact, Scope.PAIR)(judge)


_LISTED: tuple[DoctorCheck, ...] = (
    _define_check(
        "nodes-looked-at", node_setup_checks.check_facts_collected,
        "whether each mail server's executor has reported its facts, and which it could not collect",
        "an unchecked problem only shows at a failover",
    ),
    _define_pair_check(
        "nodes-links", network.check_reachability,
        "which nodes receive each other's heartbeats; before the start, whether the other nodes' ports are reachable",
        "a node that another node cannot reach cannot be elected, and may seem lost",
    ),
    _define_pair_check(
        "nodes-round-trip", network.check_round_trip,
        "round-trip time between each pair of nodes, over hamail's own links",
        "slow links make healthy nodes seem lost",
    ),
    _define_pair_check(
        "nodes-sites", sites.check_layout,
        "whether one site has a majority of the voters, and whether each node has its site and public address",
        "the loss of one data centre stops mail in the other one too",
    ),
    _define_pair_check(
        "nodes-mtu", network.check_mtu,
        "whether full-size packets arrive between the nodes, and otherwise the largest size that does",
        "a tunnel or a switch port drops them: small mails pass, while large mails and replication hang",
    ),
    _define_pair_check(
        "nodes-clients", network.check_clients,
        "whether other nodes reach the mail ports at the floating or public addresses, and at each spare",
        "a firewall or a broken certificate shuts out all clients, and no alert is raised",
    ),
    network.check_own_ports,
    _define_pair_check(
        "nodes-clocks", network.check_clocks,
        "difference of the wall clocks (leases do not depend on it; the ends of maintenance and bans do)",
        "Dovecot stops when time moves backwards at a move; log times do not match",
    ),
    _define_pair_check(
        "nodes-versions", node_differences.check_versions,
        "versions of the operating system, hamail, Postfix and Dovecot on the nodes",
        "a newer Postfix or Dovecot may write files that the older one cannot read",
    ),
    _define_check(
        "nodes-python", node_differences.check_python,
        "whether an installation by pip still uses a Python that an upgrade of the system has replaced",
        "apt removes that Python, and hamail cannot start again",
    ),
    _define_check(
        "nodes-key", node_differences.check_private_keys,
        "whether the members of the group hamail can read a node's private key",
        "anyone who has the key can act as that node",
    ),
    _define_pair_check(
        "nodes-hoster", vip_checks.check_hosting_provider,
        "whether a node is in the network of a hosting provider that ignores announced addresses, according to its "
"firmware",
        "the floating address is up, but unreachable",
    ),
    _define_pair_check(
        "nodes-takeover", node_setup_checks.check_self_test,
        "whether each node could start the groups that it may have to take over: its services' configuration, "
"storage, disk space",
        "the failover fails when the active server dies",
    ),
    _define_pair_check(
        "nodes-pauses", node_setup_checks.check_vm_pauses,
        "whether `detection` is longer than a hypervisor's usual pauses, until the real ones are known",
        "a snapshot, a backup or a live migration gets a healthy server fenced",
    ),
    _define_pair_check(
        "nodes-silences", silence_checks.check_silences,
        "the longest silence and pause of the last five weeks, the `detection` that suits them, and its outage",
        "a healthy server counts as lost, or every failover takes longer than it must",
    ),
    _define_pair_check(
        "nodes-sleep", node_setup_checks.check_sleep_disabled,
        "whether systemd would suspend or hibernate a mail server",
        "it counts as off; when it wakes up, two servers write to the same storage",
    ),
    _define_pair_check(
        "fence-device", fencing_checks.check_device_exists,
        "whether each node that may run a group can be fenced, or needs no fence because of its copies",
        "nothing proves that a lost node is off: the group stays down until a person confirms it",
    ),
    _define_pair_check(
        "fence-ready", fencing_checks.check_device_works,
        "whether each device answers the node that would use it, and reports the state of the plug",
        "a wrong password only shows when the fence is needed",
    ),
    _define_pair_check(
        "fence-duration", fence_agent_checks.check_fence_duration,
        "whether a fence would end well within the device's `timeout`, estimated from the duration of its check",
        "the device passes every check, but a fence, which sends more requests, times out",
    ),
    _define_pair_check(
        "fence-password", fence_agent_checks.check_passwords_hidden,
        "whether /proc is mounted with `hidepid` where a fence agent passes its password as an argument",
        "a local user reads the password, and can switch a server off",
    ),
    _define_pair_check(
        "fence-fate", fencing_checks.check_shared_point_of_failure,
        "what device and target share: address, power (management boards), hypervisor, one device for all, the network",
        "the device fails together with its target, and the fence never succeeds",
    ),
    _define_pair_check(
        "watchdog-armed", node_setup_checks.check_watchdog,
        "whether a watchdog is configured and armed, has the timeout that the other nodes expect, and is hardware or "
"softdog",
        "a machine on which a stop hangs is not reset",
    ),
    _define_pair_check(
        "watchdog-guest", node_setup_checks.check_virtual_flag,
        "whether a node is a virtual machine, and is marked as one in cluster.toml",
        "a paused guest stops its clock and its watchdog together, and wakes up as a second active node",
    ),
    _define_pair_check(
        "storage-device", filesystem_checks.check_device_visible,
        "whether each node sees the device, under a name that stays the same",
        "the start on the other node fails, or uses the wrong disk",
    ),
    _define_pair_check(
        "storage-same", filesystem_checks.check_same_disk,
        "UUID and size of the file system, read from the disk on each node",
        "two disks under one name: after a move the mail is not there",
    ),
    _define_pair_check(
        "storage-mount-point", filesystem_checks.check_mount_points,
        "the mount point while nothing is mounted: missing, or empty and not writable; while it is mounted: "
        "whether hamail can protect its own folders there",
        "a service that starts without the storage accepts mail on the root disk, or a user replaces root's folders",
    ),
    _define_pair_check(
        "storage-holders", filesystem_checks.check_holders,
        "what a stop may be unable to release on the active node: swap files, loop devices, NFS exports, overlays",
        "the storage cannot be unmounted, so a planned switchover ends in a fence",
    ),
    companion_checks.check_services,
    _define_pair_check(
        "storage-fstab", filesystem_checks.check_fstab,
        "/etc/fstab names neither device nor mount point of a group",
        "a boot mounts the disk on a second machine: its file system is destroyed",
    ),
    _define_pair_check(
        "storage-drbd", drbd_checks.check_devices_managed,
        "a file system on DRBD, directly, by a link or through LVM, has a resource hamail:drbd beneath it",
        "a failover mounts an old copy, and acknowledged mail is lost",
    ),
    _define_pair_check(
        "copies-settings", replication.check_replication_settings,
        "DRBD: fencing, handlers, split-brain policies, quorum, host names, resync rate, LVM's filter, the next "
        "kernel's module, a public path. Databases: their settings for replication",
        "acknowledged writes are lost, a copy cannot start or take over, or strangers read the mail",
    ),
    _define_pair_check(
        "copies-mirrored", replication.check_data_is_mirrored,
        'with `requires = "copies"`: the file systems lie on DRBD, and the mailboxes and the queue lie on them',
        "a lost server that still runs acknowledges mail that the new active node never gets",
    ),
    _define_pair_check(
        "copies-loss", replication.check_loss_requires_fence,
        "whether `loss` is only used in groups that require a fence",
        "a paused primary wakes up and acknowledges writes that are then lost",
    ),
    _define_pair_check(
        "copies-versions", replication.check_versions,
        "versions of DRBD, PostgreSQL and MariaDB on the nodes",
        "the older one cannot follow the newer one",
    ),
    _define_pair_check(
        "copies-link", drbd_checks.check_connections,
        "DRBD is connected, its writes are not frozen, and no copy stays marked as old",
        "there is only one current copy, and no failover",
    ),
    _define_pair_check(
        "copies-state", drbd_checks.check_state_folder,
        "hamail's own log is not on DRBD",
        "when the other node is lost, DRBD and hamail wait for each other",
    ),
    _define_check(
        "copies-far", far_copies.check_far_servers,
        "whether each far server has recently passed its test, and whether its copy lacks mail",
        "after the loss of the main site, the far server refuses mail or logins, or cannot move the names",
    ),
    *(mail_check for name in registry.MAIL_SERVERS for mail_check in services.part(name, "checks").CHECKS),
    user_lists.check_user_lists,
    drain_checks.check_drain,
    *container_checks.CHECKS,
    drain_checks.check_drain_of_stack,
    _define_pair_check(
        "same-users", node_differences.check_users,
        "ids of the mail programs' users and groups on both nodes",
        "files store numeric ids: the service cannot read its own files after a move",
    ),
    _define_check(
        "same-certificates", node_differences.check_certificates,
        "fingerprint and expiry date of the certificates that Postfix and Dovecot are configured with",
        "after a move clients have to accept another certificate, or cannot connect",
    ),
    _define_check(
        "same-served", served_certificates.check_served_certificates,
        "the certificate served on the floating address, its names and its expiry date",
        "clients do not get the configured certificate",
    ),
    _define_pair_check(
        "same-configuration", node_differences.check_configuration_files,
        "digests of the files below /etc/postfix and /etc/dovecot",
        "a change made on one node only is lost at the next move",
    ),
    _define_pair_check(
        "boot-services", node_setup_checks.check_services_disabled,
        "units of the groups are not started at boot",
        "two nodes run the service, one of them without the storage",
    ),
    node_setup_checks.check_services_enabled,
    _define_check(
        "boot-hamail", node_setup_checks.check_hamail_enabled,
        "hamaild and hamail-executor are started at boot",
        "a node that has been reset does not come back as a spare",
    ),
    _define_pair_check(
        "boot-rivals", node_setup_checks.check_no_other_cluster_manager,
        "Keepalived, Pacemaker and others do not run; no network configuration names a floating address",
        "two managers fight over one address, or one starts what the other stops",
    ),
    _define_pair_check(
        "boot-interfaces", vip_checks.check_network_managers,
        "whether systemd-networkd keeps addresses that it has not set (KeepConfiguration)",
        "an upgrade of systemd takes the floating address off; hamail puts it back after a moment",
    ),
    _define_pair_check(
        "boot-upgrades", node_setup_checks.check_automatic_upgrades,
        "whether nodes upgrade or restart themselves at the same time (unattended-upgrades and its timer)",
        "both servers restart in the same minute, and neither can take over",
    ),
    *backup_checks.CHECKS,
    *verdict_checks.CHECKS,
    job_checks.check_jobs,
    _define_check(
        "notify-channels", node_setup_checks.check_notification_channels,
        "whether there is a channel for notifications, and its last result on each node, the witness included",
        "a failure goes unnoticed until the next one stops mail",
    ),
    dns_checks.check_credentials,
    _define_check(
        "dns-resolver", host_records.check_resolver,
        "a name server answers, and the service's name and domains are known",
        "the checks below cannot be made",
    ),
    _define_pair_check(
        "dns-primary", sites.check_dns_primary,
        "with two sites: whether the primary name server of `hamail:dns`, or else of each domain, is in one of them",
        "when that site is lost, no record can be changed",
    ),
    _define_check(
        "dns-address", host_records.check_hostname_resolves_to_vips,
        "the service's name resolves to the floating addresses only (A, AAAA)",
        "clients go to a node instead of the service",
    ),
    _define_check(
        "dns-mx", host_records.check_mx,
        "the MX of each domain exists, is not an alias, and resolves to a floating address or to each public one",
        "mail from outside goes to one node, or nowhere",
    ),
    _define_check(
        "dns-ptr", host_records.check_ptr,
        "PTR of each floating or public address, confirmed forward, and the name that Postfix greets with",
        "other servers refuse the mail",
    ),
    _define_pair_check(
        "dns-ttl", host_records.check_ttl,
        "how long the addresses may be cached (TTL)",
        "a move to another site is seen late",
    ),
    _define_check(
        "dns-spf", mail_policies.check_spf,
        "SPF: one record, within ten look-ups, allows each floating or public address, ends in -all or ~all",
        "mail is refused as forged",
    ),
    _define_check(
        "dns-dkim", mail_policies.check_dkim,
        "DKIM: each selector is published and is the public half of the key that signs here",
        "signatures do not verify, on one node or on both",
    ),
    _define_check(
        "dns-dmarc", mail_policies.check_dmarc,
        "DMARC: one valid record",
        "some receivers refuse mail of domains without it",
    ),
    _define_check(
        "dns-mta-sts", mail_policies.check_mta_sts,
        "MTA-STS, where it is announced: the policy can be fetched and covers the MX",
        "senders that obey it deliver nothing",
    ),
    _define_check(
        "dns-tlsa", mail_policies.check_tlsa,
        "TLSA, where it is published: matches the served certificate and that of every node; DNSSEC",
        "senders that use DANE deliver nothing after a move or a renewal",
    ),
)  # fmt: skip

# A service may add a check to the area of another one, and each area is printed once.
CHECKS = tuple(sorted(_LISTED, key=lambda doctor_check: AREAS.index(doctor_check.area)))
assert {doctor_check.area for doctor_check in CHECKS} == set(AREAS)


def run_checks(findings: Findings, areas: Iterable[str] = AREAS) -> tuple[Line, ...]:
    wanted_areas = set(areas)
    return tuple(
        line
        for doctor_check in CHECKS
        if doctor_check.area in wanted_areas and doctor_check.scope.covers(findings.spec)
        for line in _output_lines(doctor_check, doctor_check.judge(findings))
    )


def _output_lines(doctor_check: DoctorCheck, results: CheckResults) -> tuple[Line, ...]:
    return tuple(
        Line(
            check=doctor_check.name,
            area=doctor_check.area,
            subject=result.subject,
            verdict=result.verdict,
            reason=result.reason,
            remedy=result.remedy,
        )
        for result in dict.fromkeys(results)
    )
