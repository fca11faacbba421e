"""The wording of reasons about a group that runs, but does not serve its clients.

`WORDING` maps each reason code to a template. The package's docstring explains the syntax of the templates.
"""

WORDING = {
    "clients.outage": "{group} runs on {node}, but {what} ({detail:quoted}).",
    "clients.served": "{group} serves its clients again, on {node}.",
    "clients.move": "on {node}{back:, after the move there|}, {what}<<, because {unit} has failed>> ({detail:quoted})",
    "clients.not_served": "{group} is sent back to {source}, because on {node} {what} ({detail:quoted}).",
    "clients.moves": "{what}, so {group} is about to move to {target}",
    "clients.stays": "{what}, but {group} is not moved: {why}",
    "clients.followed": "the fault has followed {group} from {source}",
    "clients.upgrading": "some nodes still run an older version of hamail",
    "clients.restarting": "a service is being restarted, or packages are being upgraded",
    "clients.restart": "{what} ({detail:quoted})",
    "clients.restart_first": "{resource} is restarted first",
    "clients.unfenceable": "a failed stop could not be fenced ({why})",
    "clients.unrehearsed": "{node} has not passed a rehearsal since the fault began<< ({why})>>",
    "clients.removed": "the listener may have been removed on purpose",
    "clients.risky": "a move would be risky ({details:semicolons})",
    "clients.other_server": "hamail cannot test a mail server other than Postfix and Dovecot on a spare",
    "clients.paused": "a move would release the mail that an administrator has paused",
    "clients.stopped": "an administrator has stopped {resource}",
    "clients.rechecking": "the checks that could end this outage are still running",
    "check.releases_paused": "mail is paused on {owner} ({setting:quoted}), and {target} would send or deliver it",
    "check.starts_stopped": "an administrator has stopped {resource} on {owner}, and it would start on {target}",
    "advice.end_order": "undo that on {owner} first, or use --force if you want the mail to go",
    "clients.partial": "clients can still use other ports",
    "clients.untested": "{node} has not been tested since the fault began",
    "clients.closed": "a firewall blocks {ports} on {node}",
    "advice.open_ports": "allow that in the firewall of {node}, or use --force",
    "clients.busy": "the service is overloaded, and its clients would follow a move",
    "clients.only_senders": "hamail's own trials pass, and a stranger can pose as those senders",
    # Only stored history has these reasons.
    "clients.shared": "no test of a spare would show this fault",
    "clients.queued": "the mail is safe in the queue",
}
