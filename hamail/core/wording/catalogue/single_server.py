"""The wording of the reasons that replace those of a pair on a single server."""

WORDING = {
    "why.single": "This is a single server: systemd starts its mail at boot, and hamail checks and restarts it.",
    "why.single_maintenance": (
        "The server is in maintenance: nothing is started, stopped or restarted; hamailctl maintenance off ends it."
    ),
    "why.last_start": (
        "The last start or stop ({started_at_ms:clock}, {result}): {trigger}<<, requested by {actor}>><<: {why}>>"
        "<<. {detail}>>"
    ),
    "why.single_stop_unfinished": (
        "{why:bare}, but it may still be running: {owner} has not verified the stop. If that has failed, fix the cause "
        "and run hamailctl clear {group}"
    ),
    "chain.single": "restart, and {give_up_ms:stop trying|keep trying}<< after {give_up_ms:span}>>",
    "chain.single_restarted": "{resource} was restarted {count} time{count:s}",
    "chain.single_useless": "{resource} is left running, because a restart would not help",
    "clients.single": "{what}<<, and {resource} is about to be restarted>>",
}
