"""Interrupts hamailctl in a node at a chosen moment."""

from tests.cluster.world import World
from tests.lab.node import Node

HUNG_UP = 129  # The shell's exit status for a command that SIGHUP has ended.
OUTPUT = "/root/said"


def hold_up(node: Node, unit: str, hook: str, seconds: int) -> None:
    """Make the unit's start or stop take longer, until the next boot, so that an interruption cannot come too late."""
    folder = f"/run/systemd/system/{unit}.d"
    text = f"[Service]\n{hook}=/bin/sleep {seconds}\n"
    node.run(f"mkdir -p {folder} && cat >{folder}/slow.conf && systemctl daemon-reload", input=text)


def _started(words: str, condition: str, environment: str = "") -> str:
    start = f"env --default-signal {environment} hamailctl {words} >{OUTPUT} 2>&1 </dev/null & pid=$!"
    return f"{start}; until {condition}; do kill -0 $pid || {{ cat {OUTPUT} >&2; exit 1; }}; sleep 0.1; done"


def start_command(node: Node, words: str, until: str) -> None:
    """Return as soon as the shell condition holds, while the command is still running."""
    node.run(_started(words, until), timeout_s=120)


def hang_up(node: Node, words: str, when: str, environment: str = "") -> str:
    """Send the SIGHUP of a closed terminal as soon as the shell condition holds. Return the output so far."""
    done = node.run(f"{_started(words, when, environment)}; kill -HUP $pid; wait $pid", check=False, timeout_s=120)
    output = node.run(f"cat {OUTPUT}").stdout
    assert done.returncode == HUNG_UP, output
    return output


def until_no_work_is_left(world: World, node: str) -> None:
    records = "find /var/lib/hamail-work -name '*.json'"
    world.until(lambda: not world.nodes[node].run(records).stdout, 120, "the command finishes without its terminal")


def mail_flows(world: World) -> None:
    before = world.load.progress().acknowledged
    world.until(lambda: world.load.progress().acknowledged > before + 2, 120, "mail is accepted")
