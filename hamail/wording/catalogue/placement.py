"""Which node may have a group."""

WORDING = {
    "veto.being_fenced": "it is being fenced",
    "veto.left": "it {gone}",
    "veto.not_joined": "it is out and has not joined again",
    "veto.standby": "it is in standby",
    "veto.banned": "{actor} has banned {group} from it until {until_ms:clock}<<: {why}>>",
    "veto.maintenance": "it is in maintenance",
    "veto.failed_there": "{group} failed there during this move",
    "veto.quarantined": "it is in quarantine until {until_ms:clock} ({why})",
    "veto.unknown_node": "it is not a node of this cluster",
    "veto.witness": "a witness votes and never owns a group",
    "veto.not_listed": "it is not listed in the nodes of {group}",
    "remedy.unstandby": "hamailctl unstandby {node} lifts it",
    "remedy.unban": "hamailctl unban {group} {node} lifts it",
    "remedy.end_node_maintenance": "hamailctl maintenance off --node {node} ends it",
    "remedy.clear": "hamailctl clear {group} lifts it",
    "remedy.clear_quarantine": "hamailctl quarantine --clear {node} lifts it",
}
