"""For every command: which node may propose it, and the rule that `hamailctl why` quotes."""

from msgspec import Struct

from hamail.core.state.transitions import ROWS
from hamail.model import commands as c
from hamail.model.order_table import ORDERS, Permission


class Rule(Struct, frozen=True):
    permission: Permission
    text: str = ""  # empty: the command decides nothing, or a row of `transitions` is its rule


RULES: dict[type[c.AnyCommand], Rule] = {
    **{order.command: Rule(order.permission, order.rule) for order in ORDERS},
    c.Barrier: Rule(Permission.SUBJECT),
    c.Join: Rule(
        Permission.SUBJECT,
        "A node that has started cleans up first and joins with nothing; what an earlier life of it held is free.",
    ),
    c.CleanedUp: Rule(
        Permission.SUBJECT,
        "What a new configuration names is started only when every node has seen that it does not run there.",
    ),
    c.Grant: Rule(
        Permission.LEADER,
        "A group that surely nobody holds goes to the first node, in the configured order, without a veto.",
    ),
    c.Started: Rule(Permission.SUBJECT),
    c.StartFailed: Rule(Permission.SUBJECT),
    c.Failed: Rule(Permission.SUBJECT),
    c.Restarted: Rule(
        Permission.SUBJECT, "A failed resource is restarted in place first, as often as the failure policy allows."
    ),
    c.Released: Rule(Permission.SUBJECT),
    c.StopFailed: Rule(Permission.SUBJECT),
    c.OwnerLost: Rule(
        Permission.LEADER,
        "A node that a majority of voters does not hear is lost: what it owns is taken from it, with proof.",
    ),
    c.OwnerStuck: Rule(
        Permission.LEADER,
        "An owner that is heard but does not follow the log is taken out if another node could take over.",
    ),
    c.OwnerBack: Rule(
        Permission.LEADER, "An owner that is heard again before anything irreversible was done keeps what it has."
    ),
    c.OrderFence: Rule(
        Permission.LEADER,
        "A node that cannot be asked is cut off by the first device, by level, that works for a live node.",
    ),
    c.FenceDone: Rule(
        Permission.ASSIGNEE,
        "Only a device that itself reports the target off proves that it is off, and only if it is silent.",
    ),
    c.RestartEnded: Rule(Permission.SUBJECT, "How an ordered restart ended is told by the node that carried it out."),
    c.RunScheduled: Rule(
        Permission.LEADER, "A scheduled move is made when its time has come, if its preflight allows it then."
    ),
    c.AckMaintenance: Rule(Permission.SUBJECT),
    c.Retry: Rule(Permission.LEADER, "A group that no node could start is tried again, after pauses that grow."),
    c.Expire: Rule(Permission.LEADER, "What was set for a time ends by itself."),
    c.NodeBack: Rule(
        Permission.LEADER,
        "A node that comes back too often is in quarantine: it gets a group only if no other node can.",
    ),
    c.Adopt: Rule(
        Permission.LEADER, "Nodes judge the log by new rules only from where on every one of them knows these."
    ),
    c.DrillDone: Rule(Permission.SUBJECT, "How a drill's fault ended is told by the node that carried it out."),
    c.ReportAudit: Rule(Permission.SUBJECT),
    c.Leave: Rule(
        Permission.SUBJECT,
        "The end of a machine is a planned move: it stops what it holds, says so, and is missed by nobody.",
    ),
    c.Stay: Rule(Permission.SUBJECT, "A node that had left, and is there again, takes part as before."),
    c.Annotate: Rule(Permission.SUBJECT),
    c.DeviceSaid: Rule(
        Permission.SUBJECT, "A device that says off of a running node is wrong: its word on that node proves nothing."
    ),
    c.FenceRefuted: Rule(
        Permission.LEADER,
        "A node that lives on in the boot that its fence had ended shows that the fence proved nothing.",
    ),
    c.OrderPowerOn: Rule(
        Permission.LEADER, "A node that hamail has cut off gets its power back after the takeover, within limits."
    ),
    c.OwnerAlone: Rule(
        Permission.LEADER, "Nothing is taken from an owner that is not heard while no other node could take over."
    ),
    c.OwnerHeard: Rule(Permission.LEADER, "An owner that is heard again carries on with what it has."),
    c.PowerOnDone: Rule(Permission.ASSIGNEE, "How a node was switched on again is told by who did it."),
    c.CopyOld: Rule(
        Permission.SUBJECT, "A primary acknowledges writes without a copy only after the log has recorded it as old."
    ),
    c.CopyCurrent: Rule(
        Permission.SUBJECT, "A copy is current once it has every write, and the primary waits for it again."
    ),
    c.ChangeEnded: Rule(Permission.SUBJECT, "The owner reports which changes to its resources it has applied."),
    c.Failback: Rule(
        Permission.LEADER, "A group with `failback` moves to a preferred node once that has been ready for long enough."
    ),
    c.SeedEnded: Rule(Permission.SUBJECT, "How a seed ended is told by the node that carried it out."),
    c.GiveVote: Rule(Permission.LEADER, "A new machine counts in a majority only after it has caught up."),
    c.VotersSeen: Rule(Permission.SUBJECT, "Nodes change again only after enough of them have seen the last change."),
    c.WatchdogTold: Rule(
        Permission.LEADER, "Time proves that a lost node is out only if its watchdog was armed by its own last word."
    ),
}
_TEXTS = {
    "refused": "An order of a person is carried out whole or refused with reasons; a refused one changes nothing.",
    **{str(kind.__struct_config__.tag): rule.text for kind, rule in RULES.items()},
}
_ROWS = {row.name: row for row in ROWS}


def sentence(rule: str) -> str:
    """What the rule says; empty for one that has only a name."""
    if (row := _ROWS.get(rule)) is not None:
        return f"A group that is {row.phase}, and {row.event}, is then {row.then}."
    return _TEXTS.get(rule, "")
