"""What the administrator types and reads, as chapters 4 and 12 of the manual describe it."""

import json
import subprocess
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from hamail.api.client import ControlClient
from hamail.api.messages import DEFAULT_SOCKET
from hamail.system.programs import TIMED_OUT
from tests.lab import ordinary, waiting
from tests.lab.cluster import MAIL_NODES, WITNESS
from tests.lab.lab import Lab
from tests.lab.profile import Profile
from tests.lab.waiting import looks

COMMAND_S = 600
# The profiles whose database is replicated, and how a statement is run there.
DATABASES = {"postgresql": "cd /; runuser -u postgres -- psql -c", "mariadb": "mariadb -e"}
SET_UP_BY_INIT = ("postfix-", "dovecot-")
SPEED_CHECK = "nodes-round-trip"  # in the lab it measures how busy the host is


def run(lab: Lab, node: str, command: str) -> str:
    lab.say(f"{node}# {command}")
    said = lab.nodes[node].run(f"exec 2>&1; {command}", timeout_s=COMMAND_S, input="").stdout
    lab.say(said.rstrip())
    return said


def make_pair(
    lab: Lab, profile: Profile, limit_s: int = COMMAND_S, options: Sequence[str] = (), join: str = "{} --yes"
) -> None:
    """Run init on n1, and each join command as soon as init prints it. `join`: how it is run on the second server."""
    replicated = ["--database", profile.name] if profile.name in DATABASES else []
    init_and_join(lab, ["timeout", str(limit_s), *ordinary.init_command(lab, profile), *replicated, *options], join)


def init_and_join(lab: Lab, command: Sequence[str], join: str) -> None:
    init = lab.nodes["n1"].popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    said, joined = [], []
    for line in init.stdout:
        lab.say(line.rstrip())
        said.append(line)
        if "hamailctl join hamail1" in line:
            joined.append(WITNESS if "--witness" in line else "n2")
            form = join if joined[-1] == "n2" else "{} --yes"
            run(lab, joined[-1], form.format(line[line.index("hamailctl join") :].strip()))
    assert init.wait() == 0, f"init ended with {init.returncode}:\n{''.join(said[-15:])}"
    assert joined == [WITNESS, "n2"], f"init printed join commands for {joined}"


def ask(lab: Lab, node: str, words: str) -> Any:
    done = lab.nodes[node].run(f"hamailctl {words} --json", check=False, timeout_s=COMMAND_S)
    assert done.stdout, f"{node}: hamailctl {words}: {done.stderr}"
    return json.loads(done.stdout)


def witness(lab: Lab) -> ControlClient:
    """For frequent questions: starting hamailctl for each would take much of the processor."""
    return ControlClient(f"/proc/{lab.nodes[WITNESS].init()}/root{DEFAULT_SOCKET}")


def unexpected_alerts(status: dict[str, Any]) -> list[dict[str, Any]]:
    """The alerts, apart from the one that a new pair has until its first backup."""
    expected = ("backup-overdue", status["cluster"]) if status.get("awaiting_backup") else ()
    return [alert for alert in status["alerts"] if (alert["name"], alert["subject"]) != expected]


def wrong_status(status: dict[str, Any], active: str, lost: str) -> str:
    """How the status differs from: all of mail runs on `active`, and the only alerts are those for a `lost` node."""
    if not status["groups"]:
        return "the status shows no group"
    group = status["groups"][0]
    if (group["owner"], group["phase"], set(group["resources"].values())) != (active, "active", {"up"}):
        return f"mail should be active on {active}: {group['sentence']} {group['resources']}"
    expected = {("no-standby", "mail")} if lost else set()
    alerts = unexpected_alerts(status)
    if {(alert["name"], alert["subject"]) for alert in alerts} != expected:
        return f"the alerts should be {sorted(expected)}: {status['alerts']}"
    if not all(lost in alert["text"] for alert in alerts):
        return f"the alert does not name {lost}: {status['alerts']}"
    able = {node["node"] for node in group["candidates"] if node["eligible"] and not node["doubt"]}
    return "" if able == {"n1", "n2"} - {lost} else f"the wrong nodes can run mail: {group['candidates']}"


def wait_until_right(wrong: Callable[[], str]) -> None:
    for _ in looks(waiting.PATIENCE_S):
        complaint = wrong()
        if not complaint:
            return
    raise AssertionError(complaint)


def wait_for_status(lab: Lab, active: str, lost: str = "") -> None:
    client = witness(lab)
    wait_until_right(lambda: wrong_status(msgspec.to_builtins(client.status()), active, lost))


def check_status(lab: Lab, active: str, lost: str) -> None:
    """On the active server, which may hear of a change later than the witness."""
    wait_until_right(lambda: wrong_status(ask(lab, active, "status"), active, lost))


def check_doctor(lab: Lab, active: str, lost: str) -> None:
    """doctor is asked again only if a server has not described itself, as just after its start."""

    def look() -> str:
        lines = ask(lab, active, "doctor --no-dns")["lines"]
        for line in lines:
            if line["verdict"] != "ok":
                lab.say("doctor: {verdict} {check} {subject}: {reason}".format(**line))
        return judge_doctor(lines, lost)

    wait_until_right(look)


def judge_doctor(lines: list[dict[str, str]], lost: str) -> str:
    """Fails on a wrong verdict. Returns what doctor could not look at."""
    verdicts = {
        (check, node): {line["verdict"] for line in lines if line["check"] == check and node in line["subject"]}
        for check in ("nodes-looked-at", "postfix-queue", "dovecot-mailboxes")
        for node in {*MAIL_NODES} - {lost}
    }
    late = [line["reason"] for line in lines if TIMED_OUT in line["reason"]]
    if late or any("unknown" in found for found in verdicts.values()):
        return f"doctor could not look at everything: {late or verdicts}"
    failures = [line for line in lines if line["verdict"] == "fail" and line["check"] != SPEED_CHECK]
    expected = [("nodes-links", lost)] if lost else []
    assert [(line["check"], line["subject"]) for line in failures] == expected, f"doctor's failures: {failures}"
    warnings = [line for line in lines if line["verdict"] == "warn" and line["check"].startswith(SET_UP_BY_INIT)]
    assert not warnings, f"doctor disagrees with init: {warnings}"
    assert all(found == {"ok"} for found in verdicts.values()), f"doctor says {verdicts}"
    return ""


def check_history(lab: Lab, owners: list[str]) -> None:
    """Mail has moved to these servers and nowhere else, no service has failed, and nft has taken the drain's rules."""
    state = witness(lab).state()
    moves = [(move.target, move.result) for move in state.moves]
    history = "\n".join(f"{event.at_ms} {event.sentence}" for event in state.events)
    assert moves == [(owner, "done") for owner in owners], f"unexpected moves: {moves}\n{history}"
    failures = [event.sentence for event in state.events if event.kind == "restart" or "nft:" in event.sentence]
    assert not failures, "\n".join(failures)
