"""Each release is upgraded with its stored data while mail flows. Then the active node loses power.

The newest release is upgraded node by node. The package refuses that for the others, which are upgraded all at once.
"""

import json
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from hamail import __version__
from hamail.core.model.base import EDITION
from tests.cluster.installation.released_world import DPKG_S, ReleasedWorld, released_world
from tests.cluster.world import HEALTHY_S
from tests.lab.cluster import MAIL_NODES, NODES, WITNESS
from tests.lab.instruments import SERVICES, other
from tests.released.lab import NEW_PACKAGE
from tests.released.releases import NEWEST, RELEASES, WITH_BACKUPS, Release

MONITOR_S = 2.0  # what a check of the resources may take


@pytest.fixture
def released(release: Release) -> Iterator[ReleasedWorld]:
    with released_world(release, "upgrade-from") as world:
        yield world


def let_the_backup_catch_up(world: ReleasedWorld) -> None:
    """The stored backups grow older every day. The release makes the one that is due, as it would have in real use."""

    def is_done() -> bool:
        (backup,) = (job["backup"] for job in world.ask("status")["jobs"] if job["backup"])
        if time.time() * 1000 - backup["good_ms"] > backup["every_ms"]:
            return False
        return not world.nodes[world.active].run("systemctl list-units --no-legend 'hamail-job-*'").stdout

    world.until(is_done, DPKG_S, "the old release has caught up on its backups")


def upgrade_unnoticed(world: ReleasedWorld, release: Release) -> int:
    """As the manual says: the witness, the spare, the active node. Returns how many connections clients made."""
    active, epoch, stored = world.active, world.epoch(), release.reported("situation")["state"]
    executor = world.main_pid(active, "hamail-executor")
    world.old_ctl(active, "switchover mail --in 24h --yes --force --reason tomorrow")
    before, events = world.remembered(active, world.old_ctl), [(e["index"], e["kind"]) for e in world.events()]
    assert len(before["revisions"]) == stored["config"]["revision"] and len(before["scheduled"]) == 1
    for kind in ("moves", "incidents"):
        assert {each["id"] for each in stored[kind]} <= {each["id"] for each in before[kind]}
    versions = dict.fromkeys(NODES, release.version)

    def seen_versions() -> dict[str, str]:
        return {view["name"]: view["version"] for view in world.ask("status")["nodes"]}

    assert seen_versions() == versions
    world.keep_smtp_servers_running()
    with world.probing(f"upgrade-from-{release}") as probe:
        for node in (WITNESS, other(active), active):
            done = world.nodes[node].run(f"dpkg --force-unsafe-io -i {NEW_PACKAGE}", timeout_s=DPKG_S)
            versions[node] = __version__
            world.until(lambda: seen_versions() == versions, HEALTHY_S, f"the versions are {versions}")
            world.wait_healthy(HEALTHY_S)
            if node == other(active):  # Once the last node is upgraded, no old hamailctl is left.
                assert world.remembered(node, world.old_ctl) == before
                before = world.remembered(node, world.new_ctl)
                ask_questions(world, node, stored, world.old_ctl)
        interval_ms = max(each["monitor_interval_ms"] for each in stored["spec"]["groups"]["mail"]["resources"])
        monitored_s = time.monotonic() + interval_ms / 1000 + MONITOR_S
        assert f"hamailctl standby {active}" in done.stderr
        world.until(lambda: world.edition() == EDITION, HEALTHY_S, "the newest edition")
        assert [(e["index"], e["kind"]) for e in world.events()][: len(events)] == events
        for node in NODES:
            assert world.remembered(node, world.new_ctl) == before
        ask_questions(world, active, stored, world.new_ctl)
        time.sleep(max(0, monitored_s - time.monotonic()))  # until the old executor has run each of the new agents
        attempts = probe.stop()
    assert attempts and [a for a in attempts if not a.ok] == []
    assert (world.active, world.epoch(), world.main_pid(active, "hamail-executor")) == (active, epoch, executor)
    return len(attempts)


def ask_questions(world: ReleasedWorld, node: str, stored: dict[str, Any], hamailctl: Callable[..., str]) -> None:
    """This hamailctl understands the new hamaild, which understands the old executor."""
    questions = ["status", "events", "why mail", "timing", "metrics", "plan --if node-down=n1", "audit verify"]
    questions += [f"why {stored['moves'][-1]['id']}", f"incident show {stored['incidents'][0]['id']}"]
    for words in questions:
        assert hamailctl(node, words)
    lines = json.loads(hamailctl(node, "doctor --only fence --json", check=False))["lines"]
    assert "ok" in {line["verdict"] for line in lines} <= {"ok", "warn"}, lines
    answer = world.client(node).reports()
    assert not answer.silent
    for name in MAIL_NODES:
        assert answer.reports[name].machine is not None, f"{name}: {answer.reports[name].machine_problem}"


def continue_the_backups(world: ReleasedWorld, release: Release) -> None:
    """The jobs still have their results, and this version adds a good backup to those of the release."""

    def failing(jobs: list[dict[str, Any]]) -> dict[str, bool]:
        return {job["resource"]: bool(job["failure"]["error"]) for job in jobs}

    def good_backups() -> dict[str, str]:
        backups = world.ctl_json(world.active, "backup list", timeout_s=DPKG_S)["backups"]
        return {backup["id"]: backup["name"] for backup in backups if backup["good"]}

    expected = failing(release.reported("status")["jobs"])
    world.until(lambda: failing(world.ask("status")["jobs"]) == expected, HEALTHY_S, f"the jobs fail as in {expected}")
    before = good_backups()
    world.ctl(world.active, "backup run", timeout_s=DPKG_S)
    after = good_backups()
    assert after.keys() - before.keys() and "released" in after.values()


def replace_the_old_executor(world: ReleasedWorld) -> None:
    """First it gets a changed resource, which it applies without a restart."""
    active, epoch, vip = world.active, world.epoch(), f"{world.lab.addresses.vip}/24"
    added = vip.replace(".100/", ".177/")

    def has_address(node: str) -> bool:
        return added in world.nodes[node].run("ip -o addr").stdout

    world.apply(world.source().replace(vip, f"{vip} {added}"))
    world.until(lambda: has_address(active), HEALTHY_S, "the added address")
    assert world.epoch() == epoch

    world.ctl(active, f"standby {active} --yes --reason upgrade")
    world.until_active(other(active), HEALTHY_S)
    world.nodes[active].run("systemctl restart hamail-executor", timeout_s=60)
    world.ctl(active, f"unstandby {active}")
    world.wait_healthy(HEALTHY_S)
    assert has_address(other(active)) and not has_address(active)


def start_stopped_groups(world: ReleasedWorld) -> None:
    for name, group in world.groups().items():
        if group["stopped"]:
            world.ctl(WITNESS, f"start {name} --yes")
            started = world.groups()[name]
            assert started["phase"] == "active" and started["owner"] not in group["bans"]


def fail_over(world: ReleasedWorld, release: Release) -> None:
    active = world.active
    world.until_seen_on(active)
    world.lab.cut(active)
    world.until_active(other(active), HEALTHY_S)
    with world.probing(f"failover-from-{release}") as probe:
        assert probe.wait_until_up(SERVICES, HEALTHY_S)
    history = world.ctl_json(WITNESS, "history")["moves"]
    move = max((move for move in history if move["group"] == "mail"), key=lambda move: move["id"])
    assert (move["source"], move["target"], move["evidence"]) == (active, other(active), "fenced")


def assert_refused(world: ReleasedWorld, node: str) -> None:
    """The package leaves the node's files, its processes and dpkg's record as they were."""
    machine = world.nodes[node]
    facts = "dpkg-query -W -f '${db:Status-Abbrev}${Version}' hamail; dpkg --verify hamail; pidof -x hamaild"
    before = machine.run(facts, check=False).stdout
    refused = machine.run(f"dpkg --force-unsafe-io -i {NEW_PACKAGE}", check=False, timeout_s=DPKG_S)
    print(refused.stderr)
    assert refused.returncode and NEWEST.version in refused.stderr
    assert before.startswith("ii") and machine.run(facts, check=False).stdout == before


def upgrade_all_at_once(world: ReleasedWorld, release: Release) -> None:
    """As the manual says. Mail keeps running until maintenance ends."""
    active = world.active
    before = world.remembered(active, world.old_ctl)
    events = [(event["index"], event["kind"]) for event in world.events()]
    world.keep_smtp_servers_running()
    world.old_ctl(active, "maintenance on --yes")
    units = {node: "hamaild" if node == WITNESS else "hamaild hamail-executor" for node in NODES}
    with world.probing(f"all-at-once-from-{release}") as probe:
        for node in NODES:
            world.nodes[node].run(f"systemctl stop {units[node]}", timeout_s=DPKG_S)
        for node in NODES:
            world.nodes[node].run(f"dpkg --force-unsafe-io -i {NEW_PACKAGE}", timeout_s=DPKG_S)
        for node in NODES:
            world.nodes[node].run(f"systemctl start {units[node]}", timeout_s=DPKG_S)
        world.until(lambda: all(world.view(node).get("alive") for node in NODES), HEALTHY_S, "all nodes are shown")
        world.until(lambda: world.edition() == EDITION, HEALTHY_S, "the newest edition")
        attempts = probe.stop()
    assert attempts and [attempt for attempt in attempts if not attempt.ok] == []
    assert [(event["index"], event["kind"]) for event in world.events()][: len(events)] == events
    after = world.remembered(active, world.new_ctl)
    for kind in ("revisions", "scheduled", "incidents", "moves"):
        assert len(after[kind]) == len(before[kind])
    assert (after["bans"], after["stopped"]) == (before["bans"], before["stopped"])
    world.ctl(active, "maintenance off --yes", timeout_s=DPKG_S)
    world.wait_healthy(HEALTHY_S)


def lose_the_active_node(world: ReleasedWorld, release: Release, generations: dict[str, int]) -> None:
    start_stopped_groups(world)
    assert generations == {node: world.nodes[node].generation for node in NODES}, "a node was fenced"
    assert world.status()["dead_paths"] == []
    # The mail load ends here: a power cut during a delivery would leave a mailbox locked for two minutes.
    verdict = world.verdict()
    assert verdict.passed and verdict.acknowledged, verdict

    fail_over(world, release)
    verdict = world.verdict()
    assert verdict.passed and verdict.acknowledged, verdict
    world.check_evidence(0)
    print(f"{verdict.acknowledged} messages acknowledged, none lost")


def case(release: Release, group: str) -> Any:
    return pytest.param(release, marks=pytest.mark.xdist_group(f"{group} {release}"), id=str(release))


@pytest.mark.parametrize("release", [case(NEWEST, "upgrade from")])
def test_upgrade_node_by_node(released: ReleasedWorld, release: Release) -> None:
    world = released
    generations = {node: world.nodes[node].generation for node in NODES}
    let_the_backup_catch_up(world)
    connections = upgrade_unnoticed(world, release)
    print(f"{connections} connections, none failed")
    continue_the_backups(world, release)
    replace_the_old_executor(world)
    lose_the_active_node(world, release, generations)


@pytest.mark.parametrize("release", [case(release, "stored data of") for release in RELEASES[:-1]])
def test_an_older_release_is_refused_while_it_runs_and_is_upgraded_all_at_once(
    released: ReleasedWorld, release: Release
) -> None:
    world = released
    generations = {node: world.nodes[node].generation for node in NODES}
    if release in WITH_BACKUPS:
        let_the_backup_catch_up(world)
    assert_refused(world, WITNESS)
    assert_refused(world, world.active)
    upgrade_all_at_once(world, release)
    if release in WITH_BACKUPS:
        continue_the_backups(world, release)
    if "power-strip" not in world.source():
        world.apply(world.source().replace('"fence_lab"', '"fence_lab"\nkind = "power-strip"'))
    lose_the_active_node(world, release, generations)


@pytest.mark.parametrize("release", [case(RELEASES[-2], "upgrade in two steps from")])
def test_the_package_waits_until_every_node_and_the_executor_run_the_newest_release(released: ReleasedWorld) -> None:
    world = released
    let_the_backup_catch_up(world)
    active = world.active

    def install_the_newest_release(node: str) -> None:
        world.lab.copy_package(NEWEST, world.nodes[node], "/root/newest.deb")
        world.nodes[node].run("dpkg --force-unsafe-io -i /root/newest.deb", timeout_s=DPKG_S)
        world.until(lambda: world.view(node).get("version") == NEWEST.version, HEALTHY_S, f"{node} is upgraded")
        world.wait_healthy(HEALTHY_S)

    install_the_newest_release(WITNESS)
    install_the_newest_release(other(active))
    assert_refused(world, WITNESS)
    install_the_newest_release(active)
    recorded = f"grep -qx 'edition {NEWEST.edition}' /var/lib/hamail/protocol"
    world.until(lambda: not world.nodes[active].run(recorded, check=False).returncode, HEALTHY_S, "the edition")
    assert_refused(world, active)
    world.ctl(active, f"standby {active} --yes --force", timeout_s=DPKG_S)
    world.until_active(other(active), HEALTHY_S)
    world.nodes[active].run("systemctl restart hamail-executor", timeout_s=DPKG_S)
    world.nodes[active].run(f"dpkg --force-unsafe-io -i {NEW_PACKAGE}", timeout_s=DPKG_S)
    world.until(lambda: world.view(active).get("version") == __version__, HEALTHY_S, f"{active} is upgraded")
