"""Steps for the manual's sections about adding and removing nodes."""

import json

from tests.lab.waiting import until
from tests.manual.reader import Reader
from tests.manual_labs import machines

ADD = "hamailctl node add n4 --address 10.0.0.24 --plug pdu=n4"
ARCHIVE = "/root/hamail-ca.tar.gz"


def wait_until_all_vote(reader: Reader) -> None:
    def all_vote() -> bool:
        listed = reader.lab.nodes["n1"].run("hamailctl node list --json", check=False)
        return listed.returncode == 0 and all(node["votes"] for node in json.loads(listed.stdout)["nodes"])

    until(all_vote, "all nodes vote")


def is_erased(reader: Reader, name: str, *more_folders: str) -> None:
    reader.step_run(name, f"! find /etc/hamail /var/lib/hamail {' '.join(more_folders)} -type f -size +0 | grep .")


def replace_the_server_with_the_ca(reader: Reader) -> None:
    """n4 joins again. The CA then moves to n2 as docs/reference/security.md describes, and n1 leaves."""
    reader.step_until("n1", "possible-now", f"{ADD} --dry-run && echo possible-now")
    reader.step_run("n1", f"{ADD} --yes")
    reader.step_run("n4", "hamailctl join TOKEN --apply-mail-settings --yes")
    wait_until_all_vote(reader)

    reader.step_run("n1", "hamailctl switchover mail --to n2 --yes")
    reader.step_run("n1", f"umask 077; tar -C /var/lib -czf {ARCHIVE} hamail-issuer")
    machines.copy(reader, "n1", "n2", ARCHIVE)
    reader.step_run("n2", f"tar -C /var/lib -xzf {ARCHIVE}")
    reader.step_run("n2", "systemctl enable --now hamail-issuer.socket")
    reader.step_run("n2", "hamailctl pki renew")
    reader.step_run("n2", "hamailctl node remove n1 --yes")
    reader.step_run("n1", "hamailctl node erase --yes")
    is_erased(reader, "n1", "/var/lib/hamail-issuer")
