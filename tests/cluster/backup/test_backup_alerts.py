"""The witness, which has no mail disk, shows the alerts about jobs and backups, through a move and restarts."""

import re
import time
from collections.abc import Callable

import pytest

from tests.cluster.backups import Backups, pair
from tests.lab.node import Node

pytestmark = pytest.mark.debian(13)

UNIT = "[Service]\nExecStart=/bin/sh -c 'test -e /srv/mail/fixed || { echo no such widget >&2; exit 1; }'\n"
JOB = """
[groups.mail.resources.purge]
agent = "hamail:job"
after = ["storage"]
parameters = { unit = "purge.service", every = "1d" }
"""
FAIL_THE_TEST = r"""sed -i 's/"test_error":"[^"]*"/"test_error":"planted"/' /srv/mail/.hamail-jobs/backup.backup.json"""
RAISED = {("job-failed", "mail/purge"), ("restore-test-failed", "mail/backup")}


def furnish(node: Node) -> None:
    if node.name != "n3":
        (node.root / "etc/systemd/system/purge.service").write_text(UNIT)
        with (node.root / "etc/hamail/node.toml").open("a") as file:
            file.write('units = ["purge"]\n')


def alerts(backups: Backups) -> dict[tuple[str, str], dict]:
    found = (backups.lab.status("n3") or {}).get("alerts", ())
    return {(a["name"], a["subject"]): a for a in found if a["subject"].startswith("mail/")}


def logged_an_end(node: Node) -> bool:
    return bool(node.run("journalctl -u hamaild | grep resolved | grep mail/", check=False).stdout)


def wait(backups: Backups, condition: Callable[[], object]) -> None:
    end_s = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < end_s, backups.ctl("status -v", None, backups.lab.nodes["n3"]).stdout
        time.sleep(1)


def test_the_witness_shows_the_alerts_until_their_next_steps_have_ended_them():
    with pair(furnish=furnish) as backups:
        lab, witness = backups.lab, backups.lab.nodes["n3"]
        backups.set_up()
        backups.apply(backups.ctl("config show").stdout + JOB)
        wait(backups, lambda: lab.status("n3")["jobs"][0]["backup"]["good_ms"])
        backups.active.run("flock /run/hamail-backup/mail.lock " + FAIL_THE_TEST)
        wait(backups, lambda: alerts(backups).keys() == RAISED)
        assert "widget" in alerts(backups)["job-failed", "mail/purge"]["text"]
        assert "mail/backup" in backups.ctl("readings", 0, witness).stdout

        backups.ctl("switchover mail --yes")
        moved_ms = lab.status("n3")["at_ms"]
        wait(backups, lambda: lab.status("n3")["at_ms"] > moved_ms + 25_000)  # The new node has reported by then.
        assert not any(map(logged_an_end, lab.nodes.values()))

        backups.ctl("maintenance on --yes")
        for node in lab.nodes.values():
            node.run("systemctl stop hamaild; rm -f /run/hamail-executor/reading.*")
        for node in lab.nodes.values():
            node.run("systemctl start --no-block hamaild")
        wait(backups, lambda: alerts(backups).keys() == RAISED)
        lab.wait_healthy()
        backups.ctl("maintenance off --yes")
        wait(backups, lambda: "maintenance" not in str(alerts(backups)))

        backups.active.run("touch /srv/mail/fixed")
        steps = [alert["next_step"] for alert in alerts(backups).values()]
        for command in re.findall(r"(?:hamailctl|journalctl) [^;]*", ";".join(steps)):
            backups.active.run(command, timeout_s=120)
        backups.active.run("hamailctl restart mail purge --yes", timeout_s=120)  # As the manual advises.
        wait(backups, lambda: not alerts(backups))
        assert logged_an_end(witness)
        backups.ctl("status", 0, witness)
        assert witness.run("hamailctl metrics | grep -c ^hamail_backup_age_seconds").stdout.split() == ["1"]
