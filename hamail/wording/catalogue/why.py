"""The answer of `hamailctl why GROUP`."""

WORDING = {
    "why.unknown_group": "There is no group {group}. Groups: {groups}{groups:|none}.",
    "why.probably_down": "{group} is probably down: {why}.",
    "why.last_step": "Last step ({since_ms:clock}): {step}",
    "why.last_move": (
        "The last move ({started_at_ms:clock}, {result}): {trigger}<<, ordered by {actor}>><<: {why}>><<. {detail}>>"
    ),
    "why.no_candidate": "No node may have {group} now:",
    "why.refused_node": "  {node}: {why}.",
    "why.retry": "{why}.",
    "why.candidate": "{node} {could:could|could not} take over: {why}.",
    "why.fence_failed": "Fencing has not succeeded yet: {failure}",
    "why.fence_goes_on": (
        "hamail keeps trying. If you have made sure that {owner} is off: hamailctl fence confirm {owner}"
    ),
    "why.protection": "Protected against a second active node by {means}.",
    "why.failovers_used_up": "{why}: it moves for no failed service before then.",
    "why.hands_off": "Nothing is done about it, whatever happens: {why}.",
    "why.maintenance": (
        "The cluster is in maintenance: nothing is started, stopped, fenced or moved; hamailctl maintenance off ends "
        "it."
    ),
    "why.minority": "{why}.",
    "why.next": "Next: {step}",
    "why.last_known": "Last known:",
    "why.idle": "{group} is not running: nobody owns it.",
    "why.starting": "{group} is being started on {owner} (epoch {epoch}).",
    "why.active": "{group} runs on {owner} since {since_ms:clock} (epoch {epoch}).",
    "why.stopping": "{group} is being stopped on {owner}.",
    "why.fencing": "{group} is not available: {owner} must be fenced before another node may start it.",
    "why.waiting": "{group} is not available: every promise to {owner} must run out first.",
    "why.blocked": "{group} is blocked: only you can say whether {owner} is off.",
}
