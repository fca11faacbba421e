"""Forecasts: plan, the end of maintenance, a new configuration."""

WORDING = {
    "plan.runs": "runs it",
    "plan.off": "it is off",
    "plan.isolated": "hears no majority, so it may not run it",
    "plan.may_hold": "may still hold it ({phase})",
    "plan.not_serving": "has it, but does not serve it",
    "plan.able_after_maintenance": "could take over, but nothing is done now",
    "plan.able": "could take over",
    "plan.test_failed": "could not start it: {why}",
    "plan.refused": "could not take over: {why}",
    "plan.cluster_maintenance": "maintenance is on, so nothing is done about it meanwhile: hamailctl maintenance off",
    "plan.maintenance": "nothing is done about it meanwhile, for {why}",
    "plan.no_majority": "no majority of nodes hears each other: bring one of them back",
    "plan.owner_alone": "bring {owner} back, or lift what keeps the others away: {why}",
    "plan.fence_failing": (
        "fencing is tried again and again; if {owner} is surely off: hamailctl fence confirm {owner}"
    ),
    "plan.blocked": "make sure that {owner} is off, then: hamailctl fence confirm {owner}",
    "plan.retry": "it is tried again after {seconds} s; find out why it failed, then: hamailctl clear {group}",
    "plan.no_node": "no node may have it: bring one back, or lift what keeps it away",
    "plan.restarting": "it is restarted in place again and again: find out why it fails",
    "plan.bring_owner_back": "bring {owner} back",
    "plan.fails_again": (
        "{group} would be down if {resource} failed on {node} again, as it did {ago_ms:about} ago. If its cause is "
        "mended: hamailctl clear {group}"
    ),
    "plan.down": "{group} would be down<< ({phase})>>. {nodes:semicolons}. To bring it back: {then}",
    "plan.only_device": "nothing else could fence {owner}",
    "plan.one_supply": "{others:and} would cut one power supply only, and {owner} might run on with the other",
    "plan.device_needed": "without it the loss of {owner} would be an outage: {why}",
    "plan.power_lost": "{node} loses its power.",
    "plan.cut_off": "{node} runs on, but nobody hears it.",
    "plan.link_down": "{node} and {other} do not hear each other.",
    "plan.lease_over": "{owner} has no lease any more: its dead-man's switch stops {group}.",
    "plan.keeps_failing": "{resource} keeps failing on {owner}: {why}.",
    "plan.restart": "{owner} restarts {resource} of {group} in place ({why}).",
    "plan.partly": "{owner} runs {group} without {resource}: no other node could run all of it.",
    "preview.still_in_maintenance": "{group}: still nothing is done about it: {why}.",
    "preview.fence": "{group}: {by} fences {target} with {device}.",
    "preview.stays_down": "{group} stays down, for no node may have it ({nodes:semicolons}).",
    "preview.retry": "{why}.",
    "preview.not_running": (
        "{group}: nothing of it is known to run on {owner}; if so, it is started anew where it can be."
    ),
    "preview.restart": "{group}: {resource} is {state} on {owner}; it is restarted there if it has failed.",
    "preview.unchanged": "{group} stays {phase} on {owner}: nothing has to be done.",
    "preview.start": "{group} is started on {node}.",
    "preview.owner_lost": "{group}: {node} has not been heard for {silent_ms:seconds} s and is taken for lost.",
    "preview.owner_stuck": "{group}: {node} does not follow the log, and {group} is taken from it.",
    "preview.owner_back": "{group}: {node} is heard again and keeps it.",
    "preview.retry_now": "{group} is tried again on every node.",
    "preview.other": "{group}: {command} is decided.",
    "effect.detection": (
        "a node is missed after {new_ms:exact_seconds} s of silence instead of {old_ms:exact_seconds} s, from now on;"
        " what was promised under the old time is waited for"
    ),
    "effect.devices_checked": "{changed}: asked within a minute whether it would work; see hamailctl status",
    "effect.no_interruption": "nothing is stopped, moved or fenced by this",
    "effect.no_fence": "! nothing could fence {node} any more: its loss would wait for an operator",
    "effect.less_proof": "! {group} would move without a fence, on {requires} alone: less proof that its owner is out",
    "effect.fewer_plugs": "! {node} would count as off without {plugs:and} being cut: is that right?",
    "effect.more_plugs": "{node} counts as off only when {plugs:and} is cut as well",
    "effect.plug": "plug {plug} of {device}",
    "effect.group_added": "{group} is started as soon as every node has made sure that nothing of it runs",
    "effect.group_removed": "{group} is not looked after any more; nothing of it runs now",
    "effect.at_start": "{changed} of {group}: takes effect when {group} starts",
    "effect.at_next_start": (
        "{changed} of {group}: {owner} goes on as it is; takes effect at the next start of {group}, for instance by "
        "hamailctl switchover {group}"
    ),
}
