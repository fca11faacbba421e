"""Events in the history."""

WORDING = {
    "event.retry": "{group} could not be started on {nodes:and}; it is tried again (try {attempt}).",
    "event.retry_after_moves": "{group} has waited, for it moved too often; it is tried again (try {attempt}).",
    "event.started_nowhere": (
        "{group} could not be started anywhere and stays down; it is tried again in {pause_s} s. Find out why; "
        "hamailctl clear {group} tries at once."
    ),
    "event.restarted": "{resource} failed on {node} and was restarted in place: {detail}",
    "event.owner_alone": (
        "{voters:series} have not heard {node} for {silent_ms:seconds} s. Nobody is fenced, because no other node "
        "could take {group} over ({why}); {node} may carry on."
    ),
    "event.owner_heard": "{node} is heard again, and {group} was not taken from it.",
    "event.joined": "{node} has joined with nothing left over from before.",
    "event.cleaned_up": "{node} holds nothing of {groups} as configured now.",
    "event.fence_ordered": "{by} is to fence {node} with {devices:and} (attempt {attempt}).",
    "event.fenced_after_restart": "{devices:and} cut {node} off, which had restarted by itself meanwhile.",
    "event.all_fences_failed": (
        "{node} could not be fenced by any means, so {groups} cannot start elsewhere; hamail keeps trying. If you are"
        " certain that {node} is off: hamailctl fence confirm {node}"
    ),
    "event.node_off": "{node} is off: {why}",
    "event.fence_requested": "{actor} wants {node} switched off.",
    "event.leaving": "{node} {how}.",
    "event.back": "{node} is back.",
    "event.scheduled": "{actor} has scheduled a move of {group} to {node}{node:|the best node} for {due_ms:clock}.",
    "event.scheduled_not_made": (
        "The move of {group} that {actor} had scheduled for {due_ms:clock} was not made, and will not be: "
        "{why:clause}. To move it now: hamailctl switchover {group}"
    ),
    "event.scheduled_cancelled": "{actor} has cancelled the move of {group} scheduled for {due_ms:clock}.",
    "event.move_cancelled": "{actor} cancelled the move of {group}<< ({note})>>.",
    "event.standby_on": "{node} is put into standby by {actor}<<, until {until_ms:clock}>>.",
    "event.standby_off": "{node} is taken out of standby by {actor}.",
    "event.maintenance_end_changed": "Maintenance stays on until <<{until_ms:clock}>>{until_ms:|somebody ends it}.",
    "event.maintenance_on": "Maintenance is on: nothing is started, stopped, fenced or moved.",
    "event.maintenance_off": "Maintenance is off.",
    "event.cleared": "{actor} has cleared {group}: its failures are forgotten.",
    "event.config_applied": "Configuration revision {revision} is in force.",
    "event.edition_adopted": "Every node knows edition {edition} of the rules for the log: it is in force.",
    "event.banned": "{actor} has banned {group} from {node} until {until_ms:clock}.",
    "event.unbanned": "{actor} has lifted the ban of {group} from {node}.",
    "event.quarantine_lifted": "{actor} has taken {node} out of quarantine.",
    "event.group_maintenance_on": "{group} is in maintenance: it is watched, and nothing is done about it.",
    "event.group_maintenance_off": "The maintenance of {group} is over.",
    "event.node_maintenance_on": (
        "{node} is in maintenance: it is given nothing and not fenced, and what it runs is left alone."
    ),
    "event.node_maintenance_off": "The maintenance of {node} is over.",
    "event.ban_expired": "The ban of {group} from {node} has ended by itself.",
    "event.quarantine_expired": "The quarantine of {node} has ended by itself.",
    "event.standby_expired": "The standby of {node} has ended by itself; nothing moves back.",
    "event.node_maintenance_expired": "The maintenance of {node} is over: its time has passed.",
    "event.group_maintenance_expired": "The maintenance of {group} is over: its time has passed.",
    "event.maintenance_expired": "Maintenance is off: its time has passed.",
    "event.heard_again": "{node} is heard again after {silent_ms:seconds} s.",
    "event.device_right_again": "{device} reports {node} as on again: takeovers rely on it again.",
    "event.device_wrong": (
        "{device} says that {node} is off, but {node} is running: no takeover relies on it. Find out which plug "
        "really feeds {node}."
    ),
    "event.plugs_off": (
        "{device} reports {plugs:plugs} as off while {node} is running: no takeover from {node} relies on {device}. "
        "Switch on every plug of {node}, or take it out of `targets`."
    ),
    "event.heard_after_fence": (
        "{device} says that it has cut {node} off, but {node} is still heard: no takeover relies on {device}. {node} "
        "may have a second power supply, or {device} switches something else."
    ),
    "event.watchdog_armed": "{node} has an armed watchdog now.",
    "event.watchdog_disarmed": "{node} has no armed watchdog any more.",
    "event.devices_trusted": "{actor} has corrected the fence devices of {node}: takeovers rely on them again.",
    "event.power_on_requested": "{actor} wants {node} switched on.",
    "event.power_on_ordered": "{by} is to switch {node} on again with {devices:and}.",
    "event.powered_on": "{node} has its power back: {by} switched it on.",
    "event.power_on_limit": "That was the third time within an hour: if {node} is fenced once more, it stays off.",
    "event.power_on_failed": "{node} stays off: {by} could not switch it on ({detail}). Do it by hand.",
    "event.drill_ordered": "Drill: {node} is to do a {fault}<< of {target}>>.",
    "event.drill_done": "Drill: {fault} by {node}: {result}<<, {detail}>>.",
    "event.drill_ended": "Drill: it is ended; what can be undone is undone.",
    "event.drill_recorded": "Drill {drill} of {group} {verdict}.",
    "event.incident_opened": "Incident {incident} is opened: {text}",
    "event.incident_closed": "Incident {incident} is closed.",
    "event.audit_restarted": "The audit trail of {node} begins anew.",
    "event.restart_ordered": (
        "{owner} is to restart {resource}{resource:|every resource} of {group}, as {actor} ordered."
    ),
    "event.restart_done": "{node} has restarted {resource}{resource:|every resource} of {group}.",
    "event.restart_failed": (
        "{node} has not restarted {resource}{resource:|every resource} of {group}: {detail:clause}."
    ),
    "event.fence_refuted": "{why}.",
    "event.failovers_used_up": (
        "{why}: no failed service moves it before then, and it does not bounce between nodes that have failed it. "
        "hamailctl clear {group} forgets that."
    ),
    "event.quarantined": (
        "{node} is in quarantine until {until_ms:clock}: {why}. It is given a group only if no other node can run it."
    ),
    "event.restart_void": "The ordered restart of {subject} is void: {group} is {phase}.",
    "event.refused": "{actor} asked for {order}; refused: {why}",
    "term.flapping": "it was lost and came back {count} times within {window_ms:span}",
    "term.expired": "its time is over",
}
