"""After a majority has lost its state files, an administrator lets one node adopt the log that is left."""

import pytest

from hamail.daemon.consensus.codec import NO_OP, AppendEntries, PreVote, PreVoteAnswer
from hamail.daemon.consensus.journal import initialise
from hamail.daemon.consensus.journal_format import Entry
from simulator.node.memory_disk import MemoryDisk
from tests.consensus.cluster import MS, STATE_DIR, Cluster
from tests.consensus.puppet import OurPuppet

PERMISSION_MS = 5000


def empty_disk(name):
    disk = MemoryDisk()
    initialise(STATE_DIR, "test", name, disk=disk, replaced_disk=True)
    return disk


def lose_two(seed, *, survivor_leads, compact_entries=2000):
    """Return the cluster, its survivor and the two nodes that have lost their state files."""
    cluster = Cluster(seed=seed, compact_entries=compact_entries)
    leader = cluster.elect()
    for number in range(8):
        cluster.commit(leader, f"before {number}")
    cluster.run(200)
    survivor = leader if survivor_leads else next(name for name in cluster.names if name != leader)
    lost = [name for name in cluster.names if name != survivor]
    for name in lost:
        cluster.kill(name)
        cluster.disks[name] = empty_disk(name)
    for name in lost:
        cluster.boot(name)
    assert not cluster.run(2000, lambda: any_votes(cluster, lost))
    return cluster, survivor, lost


def adopt(cluster, name, survivor):
    cluster.nodes[name].recovery.adopt_log([survivor], cluster.now_ns + PERMISSION_MS * MS)


def any_votes(cluster, names):
    return any(not cluster.nodes[name].health().rejoining for name in names)


def all_vote(cluster):
    return not any(node.health().rejoining for node in cluster.nodes.values())


@pytest.mark.parametrize("adopters", [1, 2])
@pytest.mark.parametrize(("survivor_leads", "compact_entries"), [(True, 2000), (False, 2000), (False, 3)])
def test_the_log_of_the_survivor_goes_on(adopters, survivor_leads, compact_entries):
    cluster, survivor, lost = lose_two(adopters, survivor_leads=survivor_leads, compact_entries=compact_entries)
    history = list(cluster.machines[survivor].applied)
    for name in lost[:adopters]:
        adopt(cluster, name, survivor)
    assert cluster.run(PERMISSION_MS, lambda: all_vote(cluster))
    assert all(cluster.nodes[name].health().restored for name in lost), "their copies of the mail may be old too"
    cluster.kill(survivor)
    assert cluster.commit(cluster.elect(), "after").accepted
    cluster.run(200)
    for name in lost:
        assert cluster.machines[name].applied[:-1] == history and cluster.machines[name].events[-1] == "after"


def test_two_adopting_nodes_elect_nobody_without_the_survivor_and_fall_mute_again():
    cluster, survivor, lost = lose_two(1, survivor_leads=True)
    cluster.isolate(survivor)
    cluster.sent = []
    for name in lost:
        adopt(cluster, name, survivor)
    cluster.run(PERMISSION_MS + 100)
    assert not [body for sender, _, body in cluster.bodies() if sender in lost and isinstance(body, PreVote)]
    cluster.heal()
    assert not cluster.run(2000, lambda: any_votes(cluster, lost))


def test_a_restart_ends_the_permission():
    cluster, survivor, (adopter, _) = lose_two(1, survivor_leads=True)
    adopt(cluster, adopter, survivor)
    cluster.kill(adopter)
    cluster.boot(adopter)
    assert not cluster.run(3000, lambda: any_votes(cluster, [adopter]))


def test_only_the_adopted_node_gets_a_vote():
    node = OurPuppet(3, disk=empty_disk("n1"))
    node.node.recovery.adopt_log(["n2"], 10**18)
    node.tick()
    for peer in ("n3", "n2"):
        node.node.deliver(peer, node.payload(PreVote(1, 3, 9, 3), 3))
        node.tick()
    granted = [to for to, sent in node.out if isinstance(sent.body, PreVoteAnswer) and sent.body.granted]
    assert granted == ["n2"]


def test_a_leader_that_repeats_old_entries_is_not_taken_for_one_with_a_short_log():
    node = OurPuppet(3, disk=empty_disk("n1"))

    def end_after(message):
        node.node.deliver("n2", node.payload(message, message.term))
        node.tick()
        return node.node.recovery.log_ends["n2"]

    newest = AppendEntries(term=3, commit=0, previous_index=8, previous_term=2, entries=[Entry(NO_OP, 9, 3)])
    oldest = AppendEntries(term=3, commit=0, previous_index=1, previous_term=0, entries=[Entry(NO_OP, 2, 1)])
    assert end_after(newest) == (3, 9)
    assert end_after(oldest) == (3, 9)
    # Between two terms, the log may have been cut back.
    assert end_after(AppendEntries(term=5, commit=0, previous_index=2, previous_term=1, entries=[])) == (1, 2)
