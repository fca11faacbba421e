"""The wording of reasons about groups: their phases, their placement, and their failures.

`WORDING` maps each reason code to a template. The package's docstring explains the syntax of the templates.
"""

WORDING = {
    # Changes of a group's phase.
    "group.granted": "{group} goes to {node} (epoch {epoch}): {evidence}.<< {why:trim}>>",
    "group.started": "{node} runs {group}.",
    "group.ordered_away": "{node} stops {group}, which is to move to {target}{target:|another node}:<< {why:trim}>>",
    "group.left": "{node} stops {group} cleanly:<< {why:trim}>>",
    "group.failed": "{node} stops {group}, which must leave it:<< {why:trim}>>",
    "group.start_failed": "{node} could not start {group} and has stopped it again:<< {why:trim}>>",
    "group.released": "{node} has stopped {group} and verified that nothing is left.<< {why:trim}>>",
    "group.must_fence": "{node} must be fenced before {group} may start elsewhere:<< {why:trim}>>",
    "group.fence_or_wait": (
        "{group} may start elsewhere when {node} is fenced, or when its lease has expired:<< {why:trim}>>"
    ),
    "group.must_wait": "{group} may start elsewhere only when the lease of {node} has expired:<< {why:trim}>>",
    "group.must_ask": (
        "{group} is blocked: nothing proves that {node} is off ({because}). {why} Make sure that {node} is off, then:"
        " hamailctl fence confirm {node}"
    ),
    "group.owner_back": "{node} is responding again and keeps {group}.",
    "group.try_again": "{node} tries once more to stop {group}:<< {why:trim}>>",
    "group.fenced": "{group} is free to start elsewhere: {node} was fenced.",
    "group.confirmed": "{group} is free to start elsewhere: {node} is off.",
    "group.rejoined": "{group} is free to start: {node} has restarted and holds nothing.",
    "grant.no_longer_eligible": "it was not eligible any more",
    "grant.passed_over": "not {node}: {why}",
    "grant.chosen": "Why {node}: {why}<<; {others:semicolons}>>.",
    # Why a move began, and how it ended.
    "move.not_taken": "could not take it<< ({why})>>",
    "move.resource_error": "{resource}: {detail}",
    "move.not_started": "could not start it<< ({why})>>",
    "move.unclean_start": "the start of {group} failed ({why}), and what was started could not be stopped.",
    "move.not_kept": "could not keep it<< ({why})>>",
    "move.released": "{why}.",
    "move.stop_error": "<<{resource} could not be stopped: >>{detail}",
    "move.still_running": "{why}; {group} counts as still running there.",
    "move.not_stopped": "could not stop it<< ({why})>>",
    "move.owner_silent": "{voters:series} have not heard from {node} for {silent_ms:seconds} s.",
    "move.owner_off": (
        "{voters:series} have not heard from {node} for {silent_ms:seconds} s, and did not wait longer, "
        "because {device} reported it as off."
    ),
    "move.owner_behind": "it is online, but has not followed the log for {behind_ms:seconds} s<< ({detail})>>.",
    "move.node_lost": "was lost",
    "move.node_stuck": "did not follow the log",
    "move.fence_requested": "{actor} asked for it<<: {note}>>.",
    "move.cancelled_by": "{actor} cancelled the move<< ({note})>>.",
    "move.ordered_by": "{actor} requested it<< ({note})>>.",
    "move.awaits_retry": "{group} could not be started anywhere; next try in {in_s} s",
    "move.ended_elsewhere": "{group} runs on {node} and not on {asked}<<, because {failures:and}>>.",
    "move.turned_back": "{group} was turned back to {node}: {why}",
    "move.rolled_back": "{group} was rolled back to {node} because {failures:and}.",
    "move.no_other_node": "No other node could take {group}: it was down until {node} could run it again.",
    "move.failure": "{node} {why}",
    "move.overtaken": "Another move replaced it: {trigger}.",
    "move.runs_nowhere": "{group} runs nowhere: {failures:and}.",
    "move.released_because": "Why: {why}.",
    "schedule.no_target": "no node can take it",
    "schedule.too_late": "there was no coordinator within {window_ms:span} of its time",
    "schedule.group_removed": "there is no group {group} any more",
    "schedule.objection": "{why:bare}<< ({step})>>",
    "schedule.preflight": "{objections:semicolons}",
    # Stopping and starting groups.
    "veto.stopped": "{actor} stopped {group} at {since_ms:clock}<< ({note})>>",
    "remedy.start": "hamailctl start {group} starts it again",
    "group.ordered_to_stop": "{node} stops {group}:<< {why:trim}>>",
    "event.stop_ordered": "{actor} stops {group}<< ({note})>>. It stays stopped until: hamailctl start {group}",
    "event.stays_stopped": "{group} stays stopped, as {actor} requested.",
    "event.service_stopped": (
        "{resource} was stopped on purpose on {node}. It stays stopped on every node until:"
        " hamailctl restart {group} {resource}"
    ),
    "event.start_ordered": "{actor} starts {group}<< ({note})>>.",
    "refused.not_stopped": "{group} was not stopped with hamailctl stop",
    "refused.stopped_again": "{actor} has stopped {group} again in the meantime",
    "remedy.stop": "hamailctl stop {group} stops it",
    "order.no_stop": "{group} cannot be stopped now",
    "order.no_start": "{group} cannot be started now",
    "check.stops": "{group} stays stopped, even after reboots and failures, until: hamailctl start {group}",
    "check.not_running": "{group} is not running",
    "check.stop_needs_proof": "{why}; the stop is complete only when {owner} has verified it or has been fenced",
    "check.copies_stay": "the copies of {resources:series} stay up, but none of them is the primary",
    "check.scheduled_dropped": "scheduled move {order} is dropped if {group} is still stopped at {due_ms:clock}",
    "check.start_will_wait": (
        "there is no answer from {nodes:and}: {group} can be started again only when each of its nodes answers "
        "or is confirmed to be off"
    ),
    "check.starts_on": "{group} starts on {target}",
    "check.starts_later": "no node can start {group} now ({why:semicolons}); it would start as soon as one can",
    "check.cleans_first": "whatever was mounted or started by hand for {group} is stopped first, on all its nodes",
    "risk.service_ends": "clients are disconnected, and other mail servers queue their mail and try again later",
    "why.stopped": "{group} is stopped: {why}.",
    "why.stop_unfinished": (
        "{why:bare}, but it may still be running: {owner} has not verified the stop. If that has failed, fix the cause "
        "and run hamailctl clear {group}; or switch {owner} off and run hamailctl fence confirm {owner}"
    ),
    "candidate.ran_last": "{why}, and {group} last ran there",
    # Changes to a group's resources.
    "check.applies_changes": "the pending changes to {resources:series} are applied",
    "check.change_failed": "a change to {group} has failed, and the move would try it again: {problem}",
    "advice.change_failed": "fix that and run hamailctl config activate {group}, or hamailctl config rollback",
    "change.overtaken": "the configuration was changed again",
    "change.old_executor": "its executor still runs an older version, which cannot change a running group",
    "change.still_waiting": "it is waiting for other changes; see hamailctl why {group}",
    "change.under_way": "{owner} is applying changes to {resources:series} of {group}",
    "change.pending": "{resources:series} of {group} {several:do|does} not run as configured<<: {problem}>>",
    "remedy.activate": "to apply the changes, run hamailctl config activate {group}",
    "remedy.start_anew": "the changes take effect at the next start, for example with hamailctl switchover {group}",
    "event.activation_ordered": "{actor} activates the changes to {group}<<, which interrupts {resources:series}>>.",
    "event.change_done": "{node} has applied the changes to {resources:series} of {group}.",
    "event.change_failed": "{node} could not apply all changes to {group}: {problem}.",
    "refused.change_not_open": "change {order} of {group} is not open",
    "refused.still_in_use": (
        "{thing} is in use by {group} on {owner} and cannot be given to {other} yet; remove it from {group} first, or "
        "run hamailctl stop {group}"
    ),
    "effect.started": "{resources:series} of {group}: started on {owner} now",
    "effect.retuned": "{resources:series} of {group}: the new settings apply now, without a restart",
    "effect.needs_restart": "! {resources:series} of {group}: must be restarted on {owner}",
    "effect.needs_stop": "! {resources:series} of {group}: must be stopped on {owner}",
    "effect.restarted_too": "! {resources:series} of {group}: restarted as well, because of the storage below",
    "effect.started_later": "{resources:series} of {group}: started together with the restart or stop",
    "effect.after_maintenance": "{group} is in maintenance: it is not changed until that ends",
    "effect.group_stopped": "! {group} is stopped on {owner} and then removed",
    "effect.copies_stopped": "the copies of {resources:series} are stopped on all nodes; their data stays",
    "effect.copies_left": "the copies of {resources:series} are stopped on {nodes:series}; their data stays",
    "effect.copies_changed": (
        "! the copies of {resources:series} on {nodes:series} use the new parameters at once; a copy that no longer "
        "follows its primary cannot take over"
    ),
    "effect.only_if_agreed": "nothing is interrupted unless you agree, or give --interrupt",
    "effect.placement": "{group} stays where it is; the new placement applies to its next move",
    "effect.failback": "! {group} may move to {node} automatically<<, within {windows:or}>>",
    "effect.still_together": "! {group} and {other} both stay on {node} until one of them moves",
    "why.changes": "{why}.",
    # The placement of groups, and failback.
    "veto.never_with": "{other} is there, and {group} must never share a node with it",
    "candidate.wish": "{why}; {wish}",
    "wish.conflict": "but it runs {others:series}, which {group} should stay apart from",
    "wish.apart": "it does not run {others:or}",
    "wish.load": "other groups there: {count}",
    "why.preference": "Preferred nodes, best first: {nodes}.",
    "why.apart": "It stays apart from {others:series} {strict:at all times|unless no other node can run it}.",
    "why.together": "It shares {node} with {others:series} at present.",
    "why.spread": "It prefers the node that runs the fewest groups.",
    "why.failback": "{why}.",
    "failback.off": "{group} has no failback; to move it to {node}: hamailctl switchover {group} --to {node}",
    "failback.rule": (
        "{group} moves to {node} automatically once {node} has been ready for {after_ms:span}<<, within {windows:or}>>"
        "<<; {waits}>>"
    ),
    "failback.chosen": (
        "{group} stays on {node}, because {actor} moved it there at {at_ms:clock}; failback resumes after its next move"
    ),
    "failback.suspended": (
        "failback of {group} has been suspended since {at_ms:clock}, "
        "because the last one to {node} failed or did not last; "
        "hamailctl clear {group} allows it again"
    ),
    "failback.unready": "{node} is not ready now: {why}",
    "failback.unsteady": "it has been ready for {steady_ms:about}",
    "failback.closed": "it is outside those hours now",
    "failback.unknown_zone": "this node does not know the time zone {zone}; install the package tzdata",
    "failback.changes": "it waits until the group runs as configured, because a move would apply the pending changes",
    "failback.busy": "it waits for another move, a change or a drill to end",
    "failback.checks": "the checks do not allow it now: {why:semicolons}",
    "failback.due": "it prefers {node}, which has been ready for {steady_ms:about}",
    "failback.step": "failback; {why}.",
    "event.failback_suspended": (
        "{group} has not stayed on {node} after its failback, so failback is suspended until: hamailctl clear {group}"
    ),
    "refused.no_failback_due": "no failback of {group} to {node} is due",
    # Why a node may or may not run a group.
    "veto.being_fenced": "it is being fenced",
    "veto.left": "it {gone}",
    "veto.not_joined": "it is offline and has not rejoined",
    "veto.standby": "it is in standby",
    "veto.banned": "{actor} has banned {group} from it until {until_ms:clock}<< ({why})>>",
    "veto.maintenance": "it is in maintenance",
    "veto.failed_there": "{group} failed there during this move",
    "veto.quarantined": "it is in quarantine until {until_ms:clock} ({why})",
    "veto.unknown_node": "it is not a node of this cluster",
    "veto.witness": "a witness votes and never runs a group",
    "veto.not_listed": "it is not listed in the nodes of {group}",
    "veto.unverified": "{group} has changed, and {nodes:and} must verify first that no part of it runs there",
    "veto.not_heard": "it has been silent for {silent_ms:seconds} s",
    "veto.cut_off": "it reaches no other node over the first network",
    "veto.restarting": "its hamaild is restarting",
    "veto.not_ready": "it is not ready ({why}{why:|no reason given})",
    "candidate.refused": "{node}: {why:bare}",
    "candidate.recent_failure": "{resource} of {group} failed on {node} {ago_ms:about} ago",
    "candidate.failed_recently": "{why}, but {failed}",
    "candidate.requested": "it was requested",
    "candidate.last_resort": "it is up, joined and ready; it is in quarantine, but no other node can run it",
    "candidate.impaired": "it is up and joined, but {why}",
    "candidate.test_failed": "it is up and joined, but when it was last tested it could not start {group} ({detail})",
    "candidate.ready_although": "it is up, joined and ready, although {why}",
    "candidate.ready": "it is up, joined and ready",
    "remedy.unstandby": "hamailctl unstandby {node} lifts it",
    "remedy.unban": "hamailctl unban {group} {node} lifts it",
    "remedy.end_node_maintenance": "hamailctl maintenance off --node {node} ends it",
    "remedy.clear": "hamailctl clear {group} lifts it",
    "remedy.clear_quarantine": "hamailctl quarantine --clear {node} lifts it",
    "remedy.see_events": "if it cannot: hamailctl events --node {node}",
    "list.item": "{name}: {why}",
    "alone.only_node": "it has no other node",
    "alone.others_unable": "{nodes:semicolons}<<. After {tried_after_ms:span} it is tried anyway>>",
    "alone.test_failed": "{node}: when it was last tested it could not start {group}: {detail}",
    "alone.may_be_mounted": (
        "there is no answer from {nodes:and}, where the storage of {group} may have been mounted by hand"
    ),
    "remedy.confirm_off": "bring {node} back, or make sure that it is off and run hamailctl fence confirm {node}",
    "remedy.force_if_off": "add --force only if you are sure that nothing is mounted or running there",
    "alone.disk_down": (
        "its shared disk {disks:and} answers on {pair:neither server|no running server} ({nodes:and}: {detail})"
    ),
    "remedy.check_array": "check the storage array and the paths to it; hamail resumes automatically",
    "alone.disk_failed_everywhere": (
        "its shared disk has failed on {others:and} and now on {node}, and its failovers are used up, "
        "so {node} is not fenced"
    ),
    "remedy.check_array_or_clear": (
        "check the storage array; hamail resumes automatically. To allow another failover: hamailctl clear {group}"
    ),
    "alone.not_heard": (
        "{node} is not responding, and is not fenced, because no other node could take {group} over ({others})"
    ),
    "alone.last_majority": "{node} has not proved that it has stopped {group}, and is not fenced, because {why}",
    "remedy.restore_majority": "<<bring {nodes:or} back, or >>reboot {node}",
    "alone.stop_unproven": (
        "{node} cannot prove that it has stopped {group}<< ({why})>>, and is not fenced, because no other node "
        "could take {group} over ({others})"
    ),
    # What a node reports about its own resources.
    "repair.fatal": "no restart on this node can help",
    "repair.limit_reached": (
        "it was restarted {restarts} times within {window_ms:minutes} minutes, the most that is allowed"
    ),
    "repair.stays": "the group does not move for it, so it is restarted here again",
    "repair.restart": "restart {count} of {limit}",
    "repair.restart_failed": "{first}; restart failed: {detail}",
    "repair.held": (
        "{group} stays on {node} although {resource} fails there: {why}. It is restarted in place every "
        "{pause_ms:span}<<; if that does not help within {patience_ms:about}, it moves anyway>>. hamailctl "
        "clear {group} resets that; switchover moves it."
    ),
    "repair.given_up": "{failure}; {why}",
    "repair.ordered": "a restart was requested",
    "repair.started_again": "{resource} was started by hamail: {why:clause}.",
    "stop.leaving": "{node} {how}",
    "stop.disk_answers": "its shared disk answers again",
    "stop.start_refused": "its start was refused",
    "stop.start_unknown": "the result of its start is unknown",
    "stop.executor_stopped": "hamail-executor was stopped or restarted",
    "stop.lease_expired": "its lease was not renewed in time",
    "stop.not_running": "{group} is not running here any more",
    "stop.no_lease": "no majority of voters has granted {node} a lease for {group}",
    "stop.old_epoch": "epoch {old_epoch} of {group} is over: {owner}{owner:|nobody} owns epoch {epoch}",
    "stop.failed_before": "its executor holds it after a failed stop",
    "stop.no_executor": "the executor is not running, so nothing can be stopped or verified",
    "duty.cleaning_failed": "{node} cannot clean up the leftovers of a group that has changed: {detail}",
    "duty.disk_full": "the disk with hamail's state is full on {node}",
    "duty.disk_slow": "the disk with hamail's state had not answered for {late_ms:exact_seconds} s on {node}",
    "duty.drill_late": "the command arrived too late, or the clocks of the nodes differ: nothing was done",
    "duty.drill_group_gone": "{group} does not run here any more: nothing was done",
    "duty.drill_overtaken": "{target} has been fenced or has joined since then",
    "duty.drill_no_device": "{device} is not configured for {target} any more",
    "duty.restart_forgotten": ("hamaild has restarted since then and does not know the result; check hamailctl status"),
    "duty.restart_disconnected": "the connection to the executor was interrupted; check hamailctl status",
    "duty.restart_not_up": "{group} is not up on {node}",
    "duty.restart_under_way": "{resource} had failed and is already being restarted",
    "duty.restart_left_alone": "{resource} and the resources after it were not restarted, because {why}",
    "trouble.over": "{resource} of {group} on {node} is healthy again.",
    "trouble.slow_start": "{resource} of {group} is still starting on {node}: {detail:clause}.",
    "trouble.degraded": "{resource} of {group} runs on {node}, but has a problem: {detail:clause}.",
    "trouble.stray": (
        "{what} of {group} was found on {node}, which is not its active node, "
        "and {removed:was stopped or removed|cannot be"
        " removed}."
    ),
    "trouble.remark": "{detail:clause}.",
    # Why a failed service does not move its group.
    "policy.used_up": "{group} has used up its failovers ({limit} in {window_ms:span}<<, until {until_ms:clock}>>)",
    "policy.failed_there": "{resource} failed there, too, {ago_ms:about} ago",
    "policy.no_better": "{node} is no better: {why}",
    "stay.behind": "this node has not caught up with the log",
    "stay.not_critical": "{resource} is not critical",
    "stay.shared": "every node has the same problem",
    "stay.no_other_node": "no other node could take it",
    "stay.rest_runs": "the rest of {group} runs here, and on {node} {resource} failed {ago_ms:about} ago",
    "stay.test_failed": "{node} has failed its test with {detail:quoted}",
    # These texts describe hamail's steps after a failure, the loss of a gateway, and backups.
    "chain.whole": (
        "restart ({restarts}), then move ({failovers}{failovers:|no limit}), then "
        "{give_up_ms:stop trying|keep trying}<< after {give_up_ms:span}>>"
    ),
    "chain.listed": "Remedies: {chain}.",
    "chain.step": "Current step: {why}.",
    "chain.restarted": "{resource} was restarted {count} time{count:s} (limit before a move: {allowed})",
    "chain.useless": (
        "{resource} is left running, because {shared:neither a restart nor a move would help|a restart would not help."
        " If the other node is in better shape, use hamailctl switchover}"
    ),
    "chain.retrying": "{resource} does not start, and is tried again regularly<< for up to {after_ms:span}>>",
    "chain.gave_up": "hamail has stopped trying to start {resource} of {group} on {node} after {after_ms:span}",
    "chain.gave_up_group": "hamail has stopped trying to start {group}: no node could for {after_ms:span}",
    "chain.gave_up_event": "{why}.",
    "chain.resume": "fix the cause, then run hamailctl clear {group}",
    "gateway.lost": "{node} has lost {what}, and {target} still reaches it",
    "gateway.its_gateway": "its gateway",
    "gateway.its_first_network": "its first network",
    "gateway.moves": "{group} is about to move: {why}",
    "gateway.stays": "{node} has lost {what}, but {group} stays there: {why}",
    "gateway.move_off": "[gateway] has move = false",
    "gateway.no_target": "{whys:semicolons}",
    "gateway.unable": "{node} could not take over ({why:bare})",
    "gateway.lost_too": "{node} cannot reach it either",
    "gateway.not_known": "it is not certain that {node} reaches it",
    "gateway.pause": "it has recently moved for the same reason, and will not do so again before {until_ms:clock}",
    "check.target_no_gateway": "{target} has lost its gateway, so clients may not reach {group} there",
    "event.backup": "{actor} has reported a backup.",
    "event.step_declined": "{actor} has declined the set-up step {name}.",
    "event.step_reopened": "{actor} has reopened the set-up step {name}.",
    "event.step_saved": "{actor} has completed the set-up step {name}.",
}
