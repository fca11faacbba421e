"""Decides which node may propose which command. A node may report only facts that it can know, and make only decisions
that belong to its role.

A false report that a node has stopped or is off could make two nodes active. So the Raft leader checks every command
that another node forwards, and identifies the sender by its certificate. A compromised node therefore cannot report
that another node has stopped, is off or has joined, and it cannot decide in the coordinator's place. No node can check
what the leader itself writes.
"""

from msgspec import Struct

from hamail.core.model import log_commands as c
from hamail.core.model.admin_command_table import ORDERS, Permission
from hamail.core.model.base import NodeName
from hamail.core.model.reason import Reason, reason
from hamail.core.model.state import ClusterState
from hamail.core.state.group_transitions import TRANSITIONS
from hamail.core.wording import render_reason


class CommandRule(Struct, frozen=True):
    """Which nodes may propose a command, and the sentence with which `hamailctl why` explains the command."""

    permission: Permission
    # The explanation that `hamailctl why` prints; empty if the command decides nothing, or is explained by the table of
    # group transitions.
    text: str = ""


# For each command, who may propose it. LEADER is the coordinator, SUBJECT the node that the command is about, and
# ASSIGNEE the node that was told to do the job.
RULES: dict[type[c.AnyCommand], CommandRule] = {
    **{order.command: CommandRule(order.permission, order.rule) for order in ORDERS},
    c.Barrier: CommandRule(Permission.SUBJECT),
    c.Join: CommandRule(
        Permission.SUBJECT,
        "After a start, a node cleans up and joins with no groups; the groups that it held before are released.",
    ),
    c.CleanedUp: CommandRule(
        Permission.SUBJECT,
        "A newly configured group starts only after every node has verified that it is not running there.",
    ),
    c.Grant: CommandRule(
        Permission.LEADER,
        "A group that provably no node holds goes to the first node, in the configured order, without a veto.",
    ),
    c.ReportMacs: CommandRule(Permission.SUBJECT),
    c.ReportWatchdogReset: CommandRule(Permission.SUBJECT),
    c.GroupStarted: CommandRule(Permission.SUBJECT),
    c.StartFailed: CommandRule(Permission.SUBJECT),
    c.GroupFailed: CommandRule(Permission.SUBJECT),
    c.RestartedInPlace: CommandRule(
        Permission.SUBJECT, "A failed resource is restarted in place first, as often as the failure policy allows."
    ),
    c.ReportStoppedServices: CommandRule(
        Permission.SUBJECT, "A service that an administrator has stopped stays stopped, wherever its group starts."
    ),
    c.GroupReleased: CommandRule(Permission.SUBJECT),
    c.StopFailed: CommandRule(Permission.SUBJECT),
    c.OwnerLost: CommandRule(
        Permission.LEADER,
        "A node that a majority cannot reach is lost. Its groups move once they are proven to have stopped.",
    ),
    c.OwnerStuck: CommandRule(
        Permission.LEADER,
        "An active node that is online but does not follow the log loses its groups if another node could take over.",
    ),
    c.OwnerBack: CommandRule(
        Permission.LEADER, "An active node that responds again before anything irreversible was done keeps its groups."
    ),
    c.OrderFence: CommandRule(
        Permission.LEADER,
        "An unresponsive node is fenced with the first device, by level, that a running node can use.",
    ),
    c.FenceDone: CommandRule(
        Permission.ASSIGNEE,
        "Only a device that itself reports the target off proves that it is off, and only if it is silent.",
    ),
    c.RestartEnded: CommandRule(
        Permission.SUBJECT, "The node that carried out a requested restart reports the result."
    ),
    c.RunScheduledSwitchover: CommandRule(
        Permission.LEADER, "A scheduled move starts when it is due, if its checks pass then."
    ),
    c.AckMaintenance: CommandRule(Permission.SUBJECT),
    c.RetryStart: CommandRule(
        Permission.LEADER, "A group that no node could start is tried again, after increasing pauses."
    ),
    c.ExpireSetting: CommandRule(Permission.LEADER, "A setting with a time limit expires automatically."),
    c.NodeBack: CommandRule(
        Permission.LEADER,
        "A node that comes back too often is in quarantine: it gets a group only if no other node can.",
    ),
    c.AdoptEdition: CommandRule(Permission.LEADER, "New rules for the log apply only once every node knows them."),
    c.DrillDone: CommandRule(Permission.SUBJECT, "The node that carried out a drill's fault reports the result."),
    c.ReportSecrets: CommandRule(
        Permission.SUBJECT, "A node reports fingerprints of its secrets; they decide nothing."
    ),
    c.ReportAudit: CommandRule(Permission.SUBJECT),
    c.Leave: CommandRule(
        Permission.SUBJECT,
        "A shutdown is a planned move: the node stops its groups, reports that, and does not count as lost.",
    ),
    c.CancelLeave: CommandRule(Permission.SUBJECT, "A node that left and has come back takes part as before."),
    c.Annotate: CommandRule(Permission.SUBJECT),
    c.FenceDeviceReported: CommandRule(
        Permission.SUBJECT, "A device that reports a running node as off is no longer trusted for that node."
    ),
    c.FenceOutcomeFound: CommandRule(
        Permission.SUBJECT, "A failed fence may still take effect, so its device is asked again."
    ),
    c.FenceRefuted: CommandRule(
        Permission.LEADER, "If a node is still running without a reboot after a fence, that fence proved nothing."
    ),
    c.OrderPowerOn: CommandRule(
        Permission.LEADER, "A node that hamail has cut off gets its power back after the failover, within limits."
    ),
    c.OwnerLostWithoutSpare: CommandRule(
        Permission.LEADER, "An unresponsive active node keeps its groups while no other node could take over."
    ),
    c.OwnerHeardAgain: CommandRule(Permission.LEADER, "An active node that responds again keeps its groups."),
    c.PowerOnDone: CommandRule(Permission.ASSIGNEE, "The node that switched another one on reports the result."),
    c.MarkCopyOld: CommandRule(
        Permission.SUBJECT, "A primary acknowledges writes without a copy only after the log has recorded it as old."
    ),
    c.MarkCopyCurrent: CommandRule(
        Permission.SUBJECT, "A copy is current once it has every write, and the primary waits for it again."
    ),
    c.ResourceChangeEnded: CommandRule(
        Permission.SUBJECT, "The active node reports which changes to its resources it has applied."
    ),
    c.Failback: CommandRule(
        Permission.LEADER, "A group with `failback` moves to a preferred node once that has been ready for long enough."
    ),
    c.SeedEnded: CommandRule(Permission.SUBJECT, "The node that seeded a copy reports the result."),
    c.ReportTakeover: CommandRule(
        Permission.SUBJECT, "A node that has taken a group over by hand has its only current data."
    ),
    c.GiveVote: CommandRule(Permission.LEADER, "A new machine counts in a majority only after it has caught up."),
    c.AckVoters: CommandRule(
        Permission.SUBJECT, "Nodes change again only after enough of them have seen the last change."
    ),
    c.WatchdogReported: CommandRule(
        Permission.LEADER, "Waiting proves that a lost node is off only if it last reported its watchdog as armed."
    ),
}
_RULE_TEXTS = {
    "refused": "A command is either carried out completely or refused with reasons; a refused one changes nothing.",
    **{str(kind.__struct_config__.tag): rule.text for kind, rule in RULES.items()},
}
_TRANSITIONS_BY_NAME = {row.name: row for row in TRANSITIONS}


def rule_sentence(rule: str) -> str:
    """Return the sentence that explains the rule of this name, or "" if the rule has none."""
    if (row := _TRANSITIONS_BY_NAME.get(rule)) is not None:
        return f"A group that is {row.phase}, and {row.event}, is then {row.then}."
    return _RULE_TEXTS.get(rule, "")


def proposal_refusal(state: ClusterState, sender: NodeName, command: c.AnyCommand) -> str:
    """Return why `sender` may not propose this command, or "" if it may."""
    if state.config.revision and sender not in state.spec.nodes:
        return f"{sender} is not a node of this cluster"
    match RULES[type(command)].permission:
        case Permission.LEADER:
            return "only the coordinator decides that"
        case Permission.ANY_NODE | Permission.MAIL_NODE:
            return render_reason(witness_refusal(state, sender, command))
        case Permission.ASSIGNEE:
            return _assignee_refusal(state, sender, command)
        case Permission.SUBJECT:
            subject = getattr(command, "node", None)
            return "" if subject in (sender, "") else f"{sender} cannot speak for {subject}"


def _assignee_refusal(state: ClusterState, sender: NodeName, command: c.AnyCommand) -> str:
    """Return a refusal unless the log assigns the reported fence or power-on to `sender`, or else ""."""
    match command:
        case c.FenceDone(target=target, order=order):
            fence = state.node(target).fence
            if fence is None or fence.id != order or fence.by != sender:
                return f"the fence order {order} is not {sender}'s"
            return ""
        case c.PowerOnDone(target=target, order=order):
            power_on = state.node(target).power_on
            is_assignee = power_on is not None and power_on.order == order and power_on.by == sender
            return "" if is_assignee else f"the order {order} to switch {target} on is not {sender}'s"
    return f"{sender} was not asked to do that"


def witness_refusal(state: ClusterState, sender: NodeName, command: c.AnyCommand) -> Reason | None:
    """Return a refusal if the sender is a witness and the command could lead to two active nodes, or else None.

    A witness is usually the least well maintained machine, and an administrator never needs to run these commands
    there.
    """
    if RULES[type(command)].permission is not Permission.MAIL_NODE:
        return None
    node = state.spec.nodes.get(sender)
    if node is None or not node.witness:
        return None
    return reason("order.on_witness", node=sender)
