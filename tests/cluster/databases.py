"""A pair of nodes with a replicated database under the real hamail, and the stories that are the same for every kind.

The evidence is the clients': they write through the floating address, and note each row that was acknowledged.
"""

import itertools
import os
import select
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from hamail.core.model.state import Trigger
from hamail.executor.resources.promotable import UPGRADING
from tests.cluster.conftest import NAME, SAY, missing
from tests.cluster.mail_archives import fetched, place, reinstall
from tests.cluster.reasons import find
from tests.cluster.world import BUILD, World
from tests.lab import cluster
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.instruments import other
from tests.lab.lab import Lab, Missing
from tests.lab.node import ENVIRONMENT, Node
from tests.profiles.administrator import witness

ROUNDS = int(os.environ.get("HAMAIL_ROUNDS", "2"))
WRITERS = int(os.environ.get("HAMAIL_WRITERS", "4"))
IS_MEASURED = "HAMAIL_ROUNDS" in os.environ  # Then the writers work at full speed, which takes most of a core.
PAUSE_S = 0.01 if IS_MEASURED else 0.05
RECONNECT_S = 0.3 if IS_MEASURED else 1.0
DETECTION = "1s" if IS_MEASURED else "3s"  # An emergency stop must fit into 1.25 times that, also on a busy machine.
GIVE_UP_S = 3.0  # a client leaves a connection that says nothing
PATIENCE_S = 120.0
NEXT_MONITOR_S = 15
REFUSED_S = 8.0  # for how long an old copy is watched
ROWS = 40  # acknowledged before a story goes on
GROUP = """\
[groups.mail]
failovers = "off"
nodes = ["n1", "n2"]

[groups.mail.resources.database]
agent = "hamail:{agent}"

[groups.mail.resources.vip]
agent = "hamail:vip"
parameters = {{ address = "{vip}/24", interface = "eth0" }}
after = ["database"]
"""
APT = (
    "DEBIAN_FRONTEND=noninteractive apt-get -qy -o Dpkg::Options::=--force-unsafe-io "
    "-o Dpkg::Options::=--force-confold install --reinstall"
)
APT_S = 600.0
PREPARE = "from hamail.services.{}.setup import prepare; prepare({{}}, {!r}, {!r}, first={})"


@dataclass(frozen=True, kw_only=True)
class Database:
    agent: str  # also the name of its folder in hamail/services
    packages: Sequence[str]
    server_package: str  # a shell command that prints the name of the package whose upgrade stops the server
    furnish: Callable[[Node], None]  # before the first boot: the server must listen on the floating address
    schema: str  # a shell command on n1: a table `notes (id bigint primary key)`, and a user who may write from afar
    client: Callable[[str], list[str]]  # for an address: reads statements, prints bare rows at once, ends at an error
    local: Sequence[str]  # followed by a query: prints its rows on a node
    kept: str  # a shell pattern for the data folders that seeds have put aside
    salvage: Callable[[str], str] | None = None  # for such a folder: a shell command that prints its rows
    seeds_itself: bool = True  # a further node needs no `hamailctl copies seed`


class Writers:
    """They use the witness's programs in the client's network."""

    def __init__(self, lab: Lab, database: Database) -> None:
        self.lab = lab
        self.database = database
        self.acknowledged: list[int] = []
        self.moments: list[float] = []
        self._numbers = itertools.count(1)
        self._going = threading.Event()

    @contextmanager
    def writing(self) -> Iterator[None]:
        threads = [threading.Thread(target=self._write) for _ in range(WRITERS)]
        self._going.set()
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._going.clear()
            for thread in threads:
                thread.join()

    def _write(self) -> None:
        enter = ["nsenter", "-t", str(self.lab.nodes[WITNESS].init()), "-m"]
        command = self.lab.enter("client", [*enter, *self.database.client(self.lab.addresses.vip)])
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        while self._going.is_set():
            with subprocess.Popen(command, env=ENVIRONMENT, bufsize=0, **pipes) as client:
                with suppress(BrokenPipeError):
                    while self._going.is_set() and self._insert(client):
                        time.sleep(PAUSE_S)
                client.kill()
            time.sleep(RECONNECT_S)

    def _insert(self, client: subprocess.Popen) -> bool:
        number = next(self._numbers)
        client.stdin.write(f"INSERT INTO notes VALUES ({number});\nSELECT {number};\n".encode())
        if not select.select([client.stdout], [], [], GIVE_UP_S)[0] or client.stdout.readline() != b"%d\n" % number:
            return False
        self.acknowledged.append(number)
        self.moments.append(time.monotonic())
        return True

    def longest_pause_s(self, since_s: float) -> float:
        moments = [since_s, *sorted(moment for moment in self.moments if moment > since_s)]
        return max(later - earlier for earlier, later in itertools.pairwise(moments))


class Pair(World):
    def __init__(self, lab: Lab, database: Database) -> None:
        super().__init__(lab)
        self.database = database
        self.writers = Writers(lab, database)

    def start(self) -> None:
        lab, database = self.lab, self.database
        lab.up(detection=DETECTION, hamail=False, packages=database.packages, furnish=self._furnish, volatile=True)
        self.nodes, self.began_at = lab.nodes, time.time()
        lab.run("n1", database.schema)
        addresses = {name: lab.addresses.v4(name) for name in MAIL_NODES}
        for name in MAIL_NODES:
            script = PREPARE.format(database.agent, name, addresses, name == "n1")
            lab.run(name, ["/usr/lib/hamail/bin/python", "-c", script], timeout_s=PATIENCE_S)
        for name, node in lab.nodes.items():
            node.run("runuser -u hamail -- hamaild --initialise")
            node.run(["systemctl", "enable", "--now", *cluster.UNITS[name == WITNESS]])
        self.until_active("n1", PATIENCE_S)
        if not database.seeds_itself:
            self.until(lambda: self.diverged("n2"), PATIENCE_S, "n2 asks for a seed")
            self.ctl("n1", "copies seed mail n2 --yes", timeout_s=PATIENCE_S)
        self.until_whole()

    def _furnish(self, node: Node) -> None:
        file = node.root / "etc/hamail/cluster.toml"
        group = GROUP.format(agent=self.database.agent, vip=self.lab.addresses.vip)
        file.write_text(file.read_text().partition("[groups.mail]")[0] + group)
        self.database.furnish(node)

    def copy(self, node: str, by: str = "") -> dict:
        return next((copy for copy in self.group(by).get("copies", ()) if copy["node"] == node), {})

    def diverged(self, node: str) -> bool:
        copy = self.copy(node)
        return bool(find(copy, "standing.diverged") or find(copy, "veto.copy_diverged"))

    def until_whole(self) -> None:
        self.until(lambda: all(self.copy(name).get("current") for name in MAIL_NODES), PATIENCE_S, "current copies")
        self.wait_healthy(PATIENCE_S)

    def until_written(self) -> None:
        goal = len(self.writers.acknowledged) + ROWS
        self.until(lambda: len(self.writers.acknowledged) >= goal, PATIENCE_S, "writes are acknowledged")

    def rows(self, node: str) -> set[int]:
        return set(map(int, self.nodes[node].run([*self.database.local, "SELECT id FROM notes"]).stdout.split()))

    def kept(self, node: str) -> list[str]:
        return self.nodes[node].run(f"ls -d {self.database.kept}", check=False).stdout.split()

    def check_nothing_lost(self, node: str) -> None:
        acknowledged = set(self.writers.acknowledged)
        lost = acknowledged - self.rows(node)
        assert not lost, f"{node} lacks {len(lost)} of {len(acknowledged)} acknowledged rows\n{self.story()}"

    def check_equal(self) -> None:
        """While nobody writes."""
        self.until(lambda: self.rows("n1") == self.rows("n2"), PATIENCE_S, "the rows are equal")


@contextmanager
def started(database: Database) -> Iterator[Pair]:
    """This makes a lab for one module's fixture. The nodes' journals are left in build/cluster-logs."""
    pair = Pair(Lab(f"{NAME[:7]}d", **SAY), database)
    try:
        pair.start()
        yield pair
    except Missing as error:
        missing(error)
    finally:
        try:
            if pair.nodes:
                pair.save_logs(BUILD / "cluster-logs" / f"{database.agent}.txt", mail=False)
        finally:
            pair.lab.down()


def low_disk(pair: Pair) -> None:
    """The nodes share the host's disk, so the limit is raised instead of the disk being filled."""
    before, low = pair.source(), lambda: {a for a in pair.alerts(WITNESS) if a.startswith("database-disk-low")}
    pair.apply(before + '\n[thresholds]\ndatabase_free = { warning = "99.9%" }\n')
    pair.until(lambda: {alert.partition("@")[2] for alert in low()} == set(MAIL_NODES), PATIENCE_S, "one for each copy")
    size = int(pair.nodes["n2"].run("df -B1 --output=size /var/lib | tail -n 1").stdout)
    assert {r["total"] for r in pair.ask("status", WITNESS)["readings"] if r["measure"] == "database_free"} == {size}
    pair.apply(before)
    pair.until(lambda: not low(), PATIENCE_S, "the alerts end")


def power_cuts(pair: Pair) -> None:
    """The primary loses power under load, and comes back as a copy without being seeded."""
    kept = {name: pair.kept(name) for name in MAIL_NODES}
    with pair.writers.writing():
        for turn in range(ROUNDS):
            pair.until_written()
            lost, cut_s = pair.active, time.monotonic()
            pair.lab.cut(lost)
            pair.until_active(other(lost), PATIENCE_S)
            active_s = time.monotonic() - cut_s
            pair.until_written()
            pair.check_nothing_lost(other(lost))
            pause_s, count = pair.writers.longest_pause_s(cut_s), len(pair.writers.acknowledged)
            said = f"active after {active_s:.1f} s; no write for {pause_s:.1f} s; {count} acknowledged, none lost"
            print(f"power cut {turn + 1}: {said}", flush=True)
            pair.lab.on(lost)
            pair.until_whole()
            assert pair.kept(lost) == kept[lost], f"{lost} was copied in full"
    pair.check_equal()


def switchover(pair: Pair) -> None:
    source = pair.active
    kept = pair.kept(source)
    with pair.writers.writing():
        pair.until_written()
        began_s = time.monotonic()
        pair.ctl(source, f"switchover mail --to {other(source)} --reason test --yes", timeout_s=PATIENCE_S)
        pair.until_active(other(source), PATIENCE_S)
        pair.until_written()
        pair.check_nothing_lost(other(source))
        pair.until_whole()
        print(f"switchover: no write for {pair.writers.longest_pause_s(began_s):.1f} s")
    assert pair.kept(source) == kept
    pair.check_equal()


def apart(pair: Pair) -> None:
    """The two servers lose each other, and both reach the witness: writes go on once the copy is recorded as old."""
    primary, epoch = pair.active, pair.epoch()
    with pair.writers.writing():
        pair.until_written()
        assert pair.copy(other(primary))["current"]
        pair.lab.partition(primary, [other(primary)])
        pair.until_written()  # some of these were acknowledged before the cut
        pair.until_written()
        assert pair.copy(other(primary), by=primary)["current"] is False
        pair.lab.restore()
        pair.until_whole()
    assert (pair.active, pair.epoch()) == (primary, epoch)
    pair.check_equal()
    pair.check_nothing_lost(other(primary))


def cut_off(pair: Pair) -> None:
    """Only its clients reach the primary, and nobody can fence it: commits wait, and it ends without answering them."""
    primary = pair.active
    kept, generation = pair.kept(primary), pair.nodes[primary].generation

    with pair.writers.writing():
        pair.until_written()
        pair.lab.pdu_mode = "fail"
        pair.lab.partition(primary, [other(primary), WITNESS])
        pair.until(lambda: pair.group(primary).get("held") is False, PATIENCE_S, "it verifies its stop")
        assert pair.nodes[primary].generation == generation, "its watchdog has reset it"
        pair.lab.pdu_mode = "ok"
        pair.until_active(other(primary), PATIENCE_S)
        pair.until_written()
        pair.check_nothing_lost(other(primary))
        pair.lab.restore()
        pair.until_whole()
    assert pair.kept(primary) == kept
    pair.check_equal()


def _apt_command(pair: Pair, name: str) -> str:
    node = pair.nodes[name]
    archives = fetched(BUILD, node.run(pair.database.server_package).stdout.split())
    return f"{APT} {place(node, archives)}"


def upgrade_with_apt(pair: Pair, names: Sequence[str]) -> None:
    """apt installs the server again on these nodes at once. Every move is planned, and no failure is recorded."""
    primary = pair.active
    before = witness(pair.lab).state().applied
    critical = set()
    commands = {name: _apt_command(pair, name) for name in names}
    with pair.writers.writing(), ThreadPoolExecutor() as pool:
        pair.until_written()
        runs = [pool.submit(pair.nodes[name].run, command, timeout_s=APT_S) for name, command in commands.items()]

        def has_ended() -> bool:
            alerts = witness(pair.lab).status().alerts
            critical.update(alert.name for alert in alerts if alert.severity == "critical")
            return all(run.done() for run in runs)

        pair.until(has_ended, APT_S, "apt ends")
        for run in runs:
            print(run.result().stderr)
        pair.until_written()
        pair.until_whole()
    state = witness(pair.lab).state()
    moves = [move for move in state.moves if move.id > before]
    # The status shows this alert during every move. Nobody is notified of it if the move is planned.
    assert critical <= ({"group-not-active"} if moves else set()), critical
    assert bool(moves) == (primary in names)
    assert all((move.trigger, move.result) == (Trigger.SWITCHOVER, "done") for move in moves), pair.story()
    warnings = {event.kind for event in state.events if event.index > before and event.severity != "info"}
    assert warnings <= {"copy"}, pair.story()  # The history warns that the suspended copy is out of date.
    pair.check_equal()
    pair.check_nothing_lost(primary)


def power_cut_before_dpkg(pair: Pair) -> None:
    """The node loses power when hamail has freed its database for apt. It becomes a spare again without help."""
    primary = pair.active
    node = pair.nodes[primary]
    second_hook = "-o 'DPkg::Pre-Install-Pkgs::=touch /run/prepared; sleep 600'"
    node.run(["systemd-run", "sh", "-c", f"{_apt_command(pair, primary)} {second_hook}"])
    pair.until(lambda: not node.run("ls /run/prepared", check=False).returncode, PATIENCE_S, "hamail's hook has ended")
    assert pair.active == other(primary)
    assert find(pair.copy(primary), "standing.suspended")
    pair.lab.cut(primary)
    pair.lab.on(primary)
    pair.until_whole()


def upgrade(pair: Pair) -> None:
    """dpkg installs the server anew on the active node. The group moves, and hamail keeps out of dpkg's way."""
    primary = pair.active
    node = pair.nodes[primary]
    archives = fetched(BUILD, node.run(pair.database.server_package).stdout.split())
    with pair.writers.writing():
        pair.until_written()
        done = reinstall(node, archives)
        assert not done.returncode, done.stdout + done.stderr
        pair.until_active(other(primary), PATIENCE_S)
        pair.until_written()
        pair.until_whole()
    assert UPGRADING in pair.told()
    pair.check_equal()
    pair.check_nothing_lost(primary)


def stop_on_purpose(pair: Pair, unit: str) -> None:
    """The primary stays stopped until an administrator starts it."""
    primary, epoch = pair.active, pair.epoch()
    node = pair.nodes[primary]

    def is_reported() -> bool:
        return "stopped" in (trouble["cause"] for trouble in pair.group().get("troubles", {}).values())

    node.run(f"systemctl stop {unit}", timeout_s=PATIENCE_S)
    pair.until(is_reported, PATIENCE_S, "the stop is reported")
    pair.never(lambda: not is_reported() or pair.epoch() != epoch, 10, "the stop was undone")
    assert node.run(f"systemctl is-active {unit}", check=False).returncode
    node.run(f"systemctl start {unit}", check=False, timeout_s=PATIENCE_S)
    with pair.writers.writing():
        pair.until_written()
        pair.until_whole()
        # The next monitor also reports the warnings of that start, which must not fall into a later test.
        epoch = pair.epoch()
        pair.never(lambda: pair.epoch() != epoch, NEXT_MONITOR_S, "mail has moved after the start")
    pair.check_nothing_lost(pair.active)


def old_copy_alone(pair: Pair) -> None:
    """The copy is away, the primary dies, and the old copy boots: a person has to decide, and nothing is deleted."""
    primary = pair.active
    old, kept = other(primary), pair.kept(primary)
    with pair.writers.writing():
        pair.until_written()
        pair.lab.cut(old)
        pair.until(lambda: pair.copy(old).get("current") is False, PATIENCE_S, "the copy counts as old")
        pair.until_written()
        pair.lab.cut(primary)
    count = len(pair.writers.acknowledged)
    pair.lab.on(old)
    pair.until(lambda: pair.view(old).get("ready"), PATIENCE_S, f"{old} is back")
    with pair.writers.writing():
        pair.never(lambda: pair.active == old, REFUSED_S, "the old copy was promoted")
    assert len(pair.writers.acknowledged) == count, "a write was acknowledged by the old copy"
    pair.until(lambda: "only-old-copy mail" in pair.alerts(old), PATIENCE_S, "the alert asks for a decision")
    pair.ctl(old, f"copies use mail {old} --reason test --yes", timeout_s=PATIENCE_S)
    pair.until_active(old, PATIENCE_S)
    given_up = sorted(set(pair.writers.acknowledged) - pair.rows(old))
    assert given_up, "the story needs rows that only the former primary has"
    with pair.writers.writing():
        pair.until_written()
    pair.lab.on(primary)
    pair.until(lambda: pair.diverged(primary), PATIENCE_S, f"{primary} says that it has diverged")
    assert not pair.copy(primary)["current"] and pair.kept(primary) == kept
    pair.ctl(old, f"copies seed mail {primary} --yes", timeout_s=PATIENCE_S)
    pair.until_whole()
    (folder,) = set(pair.kept(primary)) - set(kept)
    if pair.database.salvage:
        saved = set(map(int, pair.nodes[primary].run(pair.database.salvage(folder)).stdout.split()))
        assert saved >= set(given_up), "the former primary has dropped acknowledged rows"
    pair.check_equal()
    pair.writers.acknowledged = sorted(set(pair.writers.acknowledged) - set(given_up))
    pair.check_nothing_lost(primary)
