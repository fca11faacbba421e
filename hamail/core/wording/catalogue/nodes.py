"""The wording of reasons about nodes: their membership, their readiness, and their shutdown.

`WORDING` maps each reason code to a template. The package's docstring explains the syntax of the templates.
"""

WORDING = {
    # Adding, removing, replacing and renumbering nodes.
    "event.node_added": "{node} ({address}) was added. It does not vote until it has joined and caught up.",
    "event.node_removed": "{node} was removed. The voters are {voters:series}.",
    "event.node_replaced": "{node} is being replaced. The new machine ({address}) votes when it has caught up.",
    "event.node_renumbered": "{node} is now at {address}, port {port}<<, and at {also}>>.",
    "event.node_votes": "{node} has caught up and votes. The voters are {voters:series}.",
    "event.reset_reserved": "{node} is about to reset its state file. No other node may do so meanwhile.",
    "event.reset_released": "{node} has finished or given up the reset of its state file.",
    "copy.replaced": "its machine is being replaced",
    "unready.joining": "waiting for the new machine; hamailctl token create --node {node} lets it join",
    "unready.vote_held": "gets its vote when {nodes:series} is back; to cancel that: hamailctl node remove {node}",
    "refused.voters_unsettled": (
        "the last change of the nodes is not complete until {owners:series} has confirmed it, which takes as long as "
        "a lease; if that node is down, its groups must start elsewhere first"
    ),
    "refused.not_joining": "{node} is not waiting for a vote",
    "refused.other_voters": "the voters have changed in the meantime",
    "refused.node_exists": "{node} is a node already; for a new machine of that name use hamailctl node replace {node}",
    "refused.other_nodes_too": "the configuration must {what} {node} and leave all other nodes as they are",
    "refused.too_few_nodes": (
        "a cluster needs three nodes; run hamailctl node add first, or use hamailctl node replace {node}"
    ),
    "refused.role_changes": "a witness cannot become a mail server or the reverse; remove {node} and add it again",
    "refused.more_than_addresses": "renumbering changes only the addresses, the port and the site of {node}",
    "refused.nodes_in_maintenance": "the cluster is in maintenance; end that first: hamailctl maintenance off",
    "refused.one_change_at_a_time": (
        "{node} has not finished joining, and nodes change one at a time; wait for it, or cancel that with "
        "hamailctl node remove {node}"
    ),
    "refused.replacement_open": (
        "{node} is being replaced, and a cluster of three needs it; let a machine join as {node} first "
        "(hamailctl node replace {node} --address IP chooses another one)"
    ),
    "refused.in_maintenance_here": "{what} is in maintenance, so services may have been started on {node} by hand",
    "refused.node_has_group": "{node} has the group {group} ({phase})",
    "remedy.move_group_away": "move it first: hamailctl switchover {group}",
    "remedy.see_why": "hamailctl why {group} shows what it is waiting for",
    "refused.only_current_copy": (
        "{node} has the only current copy of {resource}; let another copy catch up, or accept an old one with "
        "hamailctl copies use {group} NODE"
    ),
    "refused.node_outlived_fence": (
        "{node} kept running after it was fenced and may still write to the storage; switch it off, then run "
        "hamailctl fence trust {node}"
    ),
    "refused.node_switches_on": "{node} is switching {target} on; wait until that is done",
    "refused.node_in_drill": "{node} is part of a drill; end it first: hamailctl drill --abort",
    "refused.node_scheduled": "a move of {group} to {node} is scheduled; cancel it first: hamailctl cancel {order}",
    "order.nodes_unchanged": "the nodes were not changed",
    "nodes.other_name": "the name of the cluster cannot be changed; it is {name}",
    "nodes.use_add": "to add {node}, run hamailctl node add {node} --address {address}{witness: --witness|}",
    "nodes.use_remove": "{node} is missing; to remove it, run hamailctl node remove {node}",
    "nodes.use_renumber": "{node} has another address or port; to change that: hamailctl node renumber {node}",
    "nodes.use_replace": "{node} has other settings; they change with its machine: hamailctl node replace {node}",
    "nodes.keep_them": "to keep the nodes as they are, copy them from the output of hamailctl config show",
    "nodes.same_addresses": "{node} has these addresses already",
    "nodes.no_majority_after": (
        "only {heard:series} of the voters {voters:series} can be reached, which would not be a majority; "
        "bring the others back first"
    ),
    "nodes.still_heard": "{node} is running; switch it off first, or add the new machine under another name",
    "nodes.not_proven_off": ("nothing proves that {node} is off; check that it is, then add --i-know-it-is-off {node}"),
    "nodes.replication_addresses": (
        "{resource} of {group} replicates to the old address of {node}, and hamail does not change its settings; "
        "correct them yourself"
    ),
    "nodes.resources_too": "the file also changes resources; do that in a step of its own: hamailctl config apply",
    "nodes.other_family": "{node} could not reach the others: their addresses must be all IPv4 or all IPv6",
    "nodes.left_behind": (
        "{node} is down and may not know where to find {nodes:series}, so it could not make up a majority; "
        "switch it on first"
    ),
    "nodes.voter_down": (
        "{nodes:series} cannot be reached, and a further voter does not make up for that: it can make the majority "
        "harder to keep. If {node} is lost, run hamailctl node replace {node} instead"
    ),
    "nodes.upgrade_first": "the upgrade must be completed without {node} first: install this version on {nodes:series}",
    "nodes.no_standby_after": "no other node could take over {group} afterwards",
    "nodes.even": "{count} voters survive no more failures than {fewer}; an odd number is better in the long run",
    "nodes.absent": (
        "{nodes:series} cannot be reached; if it does not find the others when it is back, copy the output of "
        "hamailctl config show to its /etc/hamail/cluster.toml and restart hamaild there"
    ),
    # Why a node is not ready.
    "unready.cleaning": "its executor has not finished checking for leftovers",
    "unready.config_refused": "its executor refuses the configuration: {detail}",
    "unready.leftovers": "{detail}{detail:|leftovers could not be cleaned up}",
    "unready.disk_full": "the disk with hamail's state is full: it will soon drop out of the cluster",
    "unready.python_gone": "the Python that hamail was installed for is gone, so hamail could not start again there",
    "unready.fault": "{detail}",
    "unready.log_stalled": "{detail}<<{rejoining:|}>>",
    "unready.behind": "it has not caught up with the log since it started",
    "unready.old_log": (
        "the log still follows the rules of hamail {version}, so hamail does nothing until a majority of the nodes, "
        "and every node that is online, runs hamail {needed} or later"
    ),
    "unready.too_old": "it runs hamail {version}, and must be upgraded to {needed} or later",
    "unready.no_majority": "it cannot reach a majority of the nodes",
    "unready.no_executor": "its executor is not running (systemctl status hamail-executor)",
    "unready.taken_over": (
        "it is out of the cluster's control after a takeover by hand<< of {groups}>>"
        "<<{rejoining:, and has lost its state file|}>>"
    ),
    "unready.stop_failed": "it could not stop {group}",
    "unready.old_epoch": "it still has {group} from epoch {epoch}, which is over",
    "unready.not_joined": "it has not joined the cluster yet",
    "unready.watchdog_slow": (
        "the watchdog takes {timeout_s} s, but the others wait for {waited_s} s: it does not count as armed. Set "
        "watchdog_timeout to a value that the driver accepts"
    ),
    "unready.never_heard": "no contact since this node started",
    # Nodes that are shut down cleanly.
    "leave.restarting": "is being restarted",
    "leave.changing_mode": "is being taken to {how} mode",
    "leave.shutting_down": "is being shut down",
    "leave.stopping": "leaves the cluster because hamail is being stopped there",
    "leave.restart": "restart of {node}",
    "leave.mode": "{how} mode on {node}",
    "leave.shutdown": "shutdown of {node}",
    "leave.stop": "hamail was stopped on {node}",
    "leave.restarted": "was restarted cleanly at {since_ms:clock}, and has not joined again yet",
    "leave.changed_mode": "was taken to {how} mode cleanly at {since_ms:clock}",
    "leave.powered_off": "was shut down cleanly at {since_ms:clock}",
    "leave.stopped": "left the cluster cleanly at {since_ms:clock}, when hamail was stopped there",
    "leave.back_in_maintenance": "is back, and joins when maintenance ends",
    "leave.back": "is back, and has not joined yet",
    # The status of a node without a majority.
    "minority.was": "{group} was last known {phase} on {owner}; {why}",
    "minority.was_idle": "{group} was last known not to run; {why}",
    "minority.alone": "without a majority {node} has no newer information",
    "minority.passive": "{node} is not taking part in the cluster, so it has no newer information",
    "minority.unwatched": "hamail is not watching {group} on {node}, and does not know whether it is served",
    "minority.in_maintenance": "{group} still runs on {node}, in maintenance and without a majority",
    "minority.must_stop": "{group} is active on {node}, but must stop within {lease_ms:seconds} s without a majority",
    "minority.not_stopped": "{group} may still be running on {node}, which has no majority and has not stopped it",
    "minority.stopped": (
        "{group} is down on {node}, which had to stop it without a majority<<; if {others:or} is on, it may run there>>"
    ),
    "minority.restarted": (
        "{group} was last known active on {node}, before hamaild started here"
        "<<; if {others:or} is on, it may run there>>"
    ),
    "minority.was_in_doubt": "{group} may still be running on {owner}, which was never proven to be off; {why}",
    "minority.silent": "{node} (for {silent_ms:about})",
    "minority.missing": "{node} has no majority, because it cannot reach {nodes:series}",
    "minority.switch_on": (
        "switch on {nodes:or} ({count} enough); if they are on, check the network; "
        "only if none can come back soon, follow 'Manual takeover' in hamailctl runbook"
    ),
    "minority.rejoining": "{node} has no majority, because {nodes:series} cannot vote after the loss of the state file",
    "minority.adopt": (
        "<<switch on {silent:series}; then, >>on {nodes:series}, run hamailctl node reset --adopt (the cluster goes on "
        "with the log of {survivors:series}, and keeps all machines and the history)"
    ),
    "minority.no_log": (
        "switch off all nodes but the mail server with the newest mail, and there run hamailctl takeover; then see "
        "'Two of three nodes are lost' in /usr/share/doc/hamail/docs/11-emergencies.md"
    ),
    "minority.waiting": "{node} is waiting for {nodes:series}",
    "minority.join": (
        "switch on {nodes:or}; if they have not joined yet, get a join command on the first node with "
        "hamailctl token create"
    ),
}
