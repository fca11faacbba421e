"""Times each feature through its command on real nodes, beside the tool that does the bare work.

One mail server goes through all parts in turn, first at the usual size and then at ten times that. The processor time
is that of all machines together, including their daemons, so it is the figure to compare on a busy host.
"""

import argparse
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from tests.cluster import backups
from tests.cluster.single import kit
from tests.lab import cgroup, debian, ordinary, profile
from tests.lab.image import SOURCE
from tests.lab.lab import NEWCOMER, Lab
from tests.lab.waiting import until
from tests.profiles import administrator, population

USERS, MAILS, FILES = 20, 2000, 500  # The usual size.
PROFILES = ("maildir", "tls-only")  # System users with Maildir, and virtual users with mdbox.
LIMIT_S = 3600
QUIET_CORES = 0.1  # Below this load, the nodes count as idle.
RESULT = SOURCE / "build/bench-features.json"
MAIL_FOLDERS = "$(ls -d /home /var/vmail /var/indexes /var/archive 2>/dev/null)"
STREAMS = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
RESTIC = "RESTIC_PASSWORD=secret restic --quiet --repo"
RESTART = "systemctl restart dovecot postfix 'postfix@*'"
INSTALL = "DEBIAN_FRONTEND=noninteractive apt-get -qqy install"

Figures = dict[str, dict[str, list[float]]]  # For each row, the wall and processor seconds of "hamail" and "bare".


@dataclass
class Run:
    """One lab of one size, and the figures that were measured in it."""

    lab: Lab
    mail: profile.Profile
    scale: int
    chance: random.Random
    figures: Figures = field(default_factory=dict)

    @property
    def users(self) -> list[str]:
        return population.user_names(self.mail, USERS * self.scale)

    @cached_property
    def commands(self) -> cgroup.Cgroup:
        """The control group of the commands. They enter a node from outside, and so do not begin in its group."""
        group = cgroup.Cgroup(f"{self.lab.prefix}-commands")
        group.create()
        return group

    def start(self, words: list[str], node: str) -> subprocess.Popen[str]:
        return self.lab.nodes[node].popen(words, preexec_fn=self.commands.enter, **STREAMS)

    def shell(self, command: str, node: str = "n1", codes: tuple[int, ...] = (0,)) -> None:
        """Run a command, and pass on each line as it appears, so that the log shows where the time goes."""
        self.lab.say(f"{node}# {command[:200]}")
        words = ["timeout", str(LIMIT_S), "sh", "-ec", command]
        with self.start(words, node) as process:
            for line in process.stdout:
                self.lab.say(line.rstrip())
        assert process.returncode in codes, f"{command} ended with {process.returncode}"

    def processor_s(self) -> float:
        groups = (self.commands, *(node.machine for node in self.lab.nodes.values()))
        stats = ((cgroup.V2 / group.name / "cpu.stat").read_text() for group in groups)
        return sum(int(re.search(r"usage_usec (\d+)", text)[1]) for text in stats) / 1e6

    def is_quiet(self) -> bool:
        before_s = self.processor_s()
        time.sleep(0.5)
        return self.processor_s() - before_s < QUIET_CORES * 0.5

    @contextmanager
    def timed(self, row: str, column: str = "hamail", *, at_once: bool = False) -> Iterator[None]:
        """`at_once` is for work that the previous command has started in the background."""
        until(lambda: at_once or self.is_quiet(), "the nodes are idle", LIMIT_S)
        began_s, before_s = time.monotonic(), self.processor_s()
        yield
        wall_s, used_s = time.monotonic() - began_s, self.processor_s() - before_s
        self.figures.setdefault(row, {})[column] = [wall_s, used_s]
        self.lab.say(f"== {row}, {column}: {wall_s:.1f} s, {used_s:.1f} processor s, load {os.getloadavg()[0]:.1f}")

    def bare(self, row: str, command: str, node: str = "n1") -> None:
        with self.timed(row, "bare"):
            self.shell(command, node)

    def command(self, row: str, words: str, node: str = "n1", codes: tuple[int, ...] = (0,)) -> None:
        with self.timed(row):
            self.shell(f"hamailctl {words}", node, codes)

    def wait_for_job(self, kind: str, fact: str) -> None:
        def has_happened() -> bool:
            jobs = administrator.witness(self.lab).status().jobs
            return any(getattr(getattr(job, kind), fact, 0) > 0 for job in jobs)

        deadline_s = time.monotonic() + LIMIT_S
        while not has_happened():
            assert time.monotonic() < deadline_s, f"{kind} never reports {fact}"
            time.sleep(0.5)

    def change_mail(self, node: str = "n1") -> None:
        """Give a quarter of the users a new mail, and let them read all of their inbox."""
        lines = [
            f"printf 'Subject: new\\n\\n%s\\n' {self.chance.random()} | doveadm save -u {user}; "
            f"doveadm flags add -u {user} '\\Seen' mailbox INBOX unseen"
            for user in self.chance.sample(self.users, len(self.users) // 4)
        ]
        self.lab.nodes[node].run(["sh", "-e"], input="\n".join(lines), timeout_s=LIMIT_S)

    def count_mail(self, node: str = "n1") -> int:
        return len(self.lab.nodes[node].run("doveadm search -A subject pile-", timeout_s=LIMIT_S).stdout.splitlines())

    def check_mail(self, node: str = "n1") -> None:
        found = self.count_mail(node)
        assert found == MAILS * self.scale, f"{node} has {found} of {MAILS * self.scale} mails"


def populate(run: Run) -> None:
    ordinary.up(run.lab, run.mail, (1 << 30) + (run.scale << 28), bare=True, newcomer=True)
    server = run.lab.nodes["n1"]
    population.add_users(server, run.users)
    population.add_mail(server, run.users, MAILS * run.scale, run.chance)
    population.add_files(server, FILES * run.scale, run.chance)
    for machine in ("n3", NEWCOMER):
        kit.allow_ssh(run.lab, machine)


def single(run: Run) -> None:
    run.command("init --single", kit.INIT.removeprefix("hamailctl "))
    kit.wait_until_watched(run.lab.nodes["n1"])
    run.command("dissolve", "dissolve --yes")


def pair(run: Run) -> None:
    copy = f"mkfs.ext4 -qF /dev/lun; mount /dev/lun /mnt; rsync -aHAX {MAIL_FOLDERS} /mnt; umount /mnt"
    run.bare("init", copy)
    run.shell("mkfs.ext4 -qF /dev/lun")
    options = [*ordinary.init_command(run.lab, run.mail), "--detection", "10s"]
    joins = []
    with (
        run.timed("init"),
        run.start(options, "n1") as init,
    ):
        for line in init.stdout:
            run.lab.say(line.rstrip())
            if "hamailctl join hamail1" in line:
                joins.append(line[line.index("hamailctl join") :].strip() + " --yes")
                if "--witness" in line:
                    run.shell(joins[-1], "n3")
    assert init.returncode == 0
    with run.timed("join"):
        run.shell(joins[-1], "n2")
    administrator.wait_for_status(run.lab, "n1")


def daily(run: Run) -> None:
    """The witness stands in for a second server that is built and kept equal by hand."""
    lists = (run.lab.run(node, "dpkg-query -Wf '${Package} '").stdout.split() for node in ("n2", "n3"))
    packages = " ".join(set(next(lists)) - set(next(lists)))
    copy = f"rsync -aR /etc /opt {run.lab.addresses.v4('n3')}:/var/tmp/copy"
    with run.timed("join", "bare"):
        run.shell(f"apt-get -qq update; {INSTALL} {packages} >/dev/null", "n3")
        run.shell(copy)
    run.bare("test spare", RESTART, "n3")
    run.shell("systemctl stop dovecot postfix 'postfix@*'", "n3")
    run.command("test spare", "test spare", "n2")
    run.command("status", "status", codes=(0, 1))
    run.command("doctor", "doctor --no-dns", codes=(0, 1))
    run.shell(f"postconf message_size_limit={run.chance.randrange(20_000_000, 30_000_000)}")
    run.command("sync", "sync --yes")
    run.bare("sync", copy)
    run.shell("sed -i '$a changed = yes' $(find /etc/panel /opt -name 'file*[05]0.conf' -o -name 'file*77.conf')")
    run.command("sync machine", "sync machine --yes")
    run.bare("sync machine", copy)
    run.command("sync --timer", "sync --timer")
    run.bare("sync --timer", copy)


def backup(run: Run) -> None:
    with tempfile.TemporaryDirectory() as folder, backups.serving(run.lab, Path(folder)) as server:
        restic = f"{RESTIC} {server.address('bare')}"
        save = f"{restic} backup /srv/mail /etc /opt --exclude '.hamail-*'"
        run.bare("backup setup", f"{restic} init")
        run.bare("first backup and its test", f"{save}; {restic} check")
        run.command("backup setup", f"backup setup {server.address()} --yes")
        with run.timed("first backup and its test", at_once=True):
            run.wait_for_job("backup", "tested_ms")
        run.change_mail()
        run.bare("backup run", save)
        run.command("backup run", "backup run")
        run.bare("backup test", f"{save}; {restic} check --read-data-subset 1/30")
        run.command("backup test", "backup test")
        user, other = run.users[0], run.mail.users[0]
        unpack = f"{restic} restore latest --target /var/tmp/unpacked"
        only = f"--include {user.partition('@')[0]}"
        run.bare("restore USER", f"{unpack} {only}; {population.import_command(other, user)}")
        run.shell(f"rm -r /var/tmp/unpacked; doveadm expunge -u {other} mailbox '*' subject pile-")
        run.shell(f"doveadm expunge -u {user} mailbox '*' subject pile-")
        run.command("restore USER", f"restore {user} --in-place --yes")
        run.check_mail()
        run.bare("restore --all", f"{restic} restore latest --target /srv/mail/unpacked; sync -f /srv/mail")
        run.shell("rm -r /srv/mail/unpacked; hamailctl backup run")
        run.command("restore --all", "restore --all --yes")
        run.check_mail()


def far(run: Run) -> None:
    dsync = "; ".join(f"doveadm {{0}} -u {user} maildir:/var/tmp/dsync/{user}" for user in run.users)
    run.shell("install -d -m 1777 /var/tmp/dsync")
    run.bare("first far copy", dsync.format("backup"))
    run.command("far add", f"far add {run.lab.addresses.v4(NEWCOMER)} --yes")
    with run.timed("first far copy", at_once=True):
        run.wait_for_job("far", "good_ms")
    run.wait_for_job("far", "tested_ms")
    run.command("far takeover", "far takeover --yes", NEWCOMER)
    run.check_mail(NEWCOMER)
    run.change_mail(NEWCOMER)
    run.command("far merge", "far merge --yes")
    run.check_mail()
    run.bare("far merge", dsync.format("sync"))


PARTS: dict[str, Callable[[Run], None]] = {part.__name__: part for part in (populate, single, pair, daily, backup, far)}


def measure(lab: Lab, mail: profile.Profile, scale: int, parts: list[str], seed: int) -> Figures:
    run = Run(lab, mail, scale, random.Random(seed))
    for part in parts:
        PARTS[part](run)
    return run.figures


def table(usual: Figures, large: Figures) -> str:
    """Each cell has the wall seconds and then the processor seconds. Growth and gap are ratios of the latter."""

    def cell(figures: Figures, row: str, column: str) -> str:
        return "{:.1f} / {:.1f}".format(*figures[row][column]) if column in figures[row] else "-"

    lines = ["| command | usual size | bare tool | large size | bare tool | growth | gap |", "|---" * 7 + "|"]
    for row, columns in (item for item in large.items() if "hamail" in item[1]):
        cells = [cell(figures, row, column) for figures in (usual, large) for column in ("hamail", "bare")]
        used_s = columns["hamail"][1]
        gap = f"{used_s / columns['bare'][1]:.1f}" if "bare" in columns else "-"
        lines.append(f"| {row} | {' | '.join(cells)} | {used_s / usual[row]['hamail'][1]:.1f} | {gap} |")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.profiles.bench_features", description=__doc__)
    parser.add_argument("--profile", choices=PROFILES, default=PROFILES[0])
    parser.add_argument("--scales", type=int, nargs="+", default=[1, 10], help="multiples of the usual size")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=[*PARTS], help="each needs those before it")
    parser.add_argument("--seed", type=int, default=random.randrange(1000), help="for the data (default: a new one)")
    parser.add_argument("--keep", action="store_true", help="leave the lab running, so that further parts can follow")
    options = parser.parse_args()
    began_s = time.monotonic()
    name = os.environ.get("HAMAIL_LAB", "features")
    lab = Lab(name, lambda line: print(f"{time.monotonic() - began_s:6.1f} {line}", flush=True))
    mail = profile.load(options.profile)
    mail = replace(mail, packages=(*mail.packages, "restic", "rsync"))
    try:
        found = [measure(lab, mail, scale, options.parts, options.seed) for scale in options.scales]
    finally:
        if not options.keep:
            lab.down()
    RESULT.parent.mkdir(exist_ok=True)
    RESULT.write_text(json.dumps(dict(zip(options.scales, found, strict=True)), indent=2) + "\n")
    print(f"{debian.chosen().suite}, {options.profile}, seed {options.seed}, wall / processor seconds")
    print(table(found[0], found[-1]))
    return 0


if __name__ == "__main__":
    sys.exit(main())
