"""The wording of reasons about a group that runs, but does not serve its clients."""

WORDING = {
    "clients.outage": "{group} runs on {node}, but {what}: {detail:clause}.",
    "clients.served": "{group} serves its clients again, on {node}.",
    "clients.move": "on {node}{back:, after the switchover|}, {what}: {detail:clause}",
    "clients.not_served": "{group} is sent back to {source}, because on {node} {what}: {detail:clause}.",
    "clients.moves": "{what}, so {group} is about to move to {target}",
    "clients.stays": "{what}, but {group} is not moved: {why}",
    "clients.followed": "the fault has followed {group} from {source}",
    "clients.upgrading": "some nodes still run an older version of hamail",
    "clients.restarting": "a service is being restarted",
    "clients.busy": "it is overloaded, and its clients would follow it",
    "clients.risky": "a move would be risky ({details:semicolons})",
    "clients.shared": "such a cause usually affects all nodes",
    "clients.partial": "clients can still use other ports",
    "clients.untested": "{node} has not been tested since the fault began",
    "clients.closed": "a firewall blocks {ports} on {node}",
    "advice.open_ports": "allow that in the firewall of {node}, or use --force",
}
