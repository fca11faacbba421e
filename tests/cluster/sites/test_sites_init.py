"""An ordinary server and two further machines, 30 ms apart, become a pair in two sites. No file is edited."""

import re
import subprocess
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import NAME, SAY, missing
from tests.cluster.replication.drbd_init_kit import DISK_BYTES, IN_STEP, PROFILE
from tests.lab import drbd, ordinary
from tests.lab.lab import Lab, Missing
from tests.lab.names import RESOURCE, NameServers
from tests.lab.profile import address
from tests.lab.waiting import until
from tests.manual_labs.sites import PUBLIC, separate
from tests.profiles import administrator
from tests.profiles.administrator import ask, run

pytestmark = pytest.mark.debian(13)

ROUND_TRIP_MS = 30
FIREWALL = (
    "add table ip wall; add chain ip wall in { type filter hook input priority 0; }; "
    f"add rule ip wall in ip daddr {PUBLIC['n2']} drop"
)


@pytest.fixture
def lab() -> Iterator[Lab]:
    lab = Lab(f"{NAME[:6]}s", **SAY)
    try:
        ordinary.up(lab, PROFILE, DISK_BYTES, storage="drbd-empty")
        separate(lab, ROUND_TRIP_MS)
        yield lab
    except Missing as error:
        missing(error)
    finally:
        lab.down()


def make_pair(lab: Lab) -> str:
    """Return what init and the second server's join have printed."""
    at = lab.addresses.v4
    command = (
        f"hamailctl init --cluster mail --node n1={at('n1')} --node n2={at('n2')} --witness n3={at('n3')} "
        f"--site berlin --public-address {PUBLIC['n1']} --site n3=paris --drbd --device /dev/lun "
        f"--apply-mail-settings --wait-for-witness --test-mail-to {address(PROFILE.users[0])} --yes"
    )
    lab.say(f"n1# {command}")
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    init, said, join = lab.nodes["n1"].popen(["timeout", "600", *command.split()], **streams), "", ""
    for line in init.stdout:
        lab.say(line.rstrip())
        said += line
        if "hamailctl join hamail1" in line and "--witness" in line:
            run(lab, "n3", f"{line.strip()} --yes")
        elif "hamailctl join hamail1" in line:
            join = f"{line.strip()} --device /dev/lun --yes"
    assert init.wait() == 0, said
    for wrong in ("", f"--site munich --public-address {PUBLIC['n1']}"):  # Neither uses the token up.
        refused = lab.nodes["n2"].run(f"{join} {wrong}", check=False)
        assert refused.returncode == 3, refused
    return said + run(lab, "n2", f"{join} --site munich --public-address {PUBLIC['n2']}")


def check_names(lab: Lab) -> None:
    """Add a name that follows the mail, change both settings of a node, and let doctor ask real name servers."""
    names = NameServers(lab.switch, lab.folder).up()
    for node, at in PUBLIC.items():
        names.install(lab.nodes[node].root, resolver=False)
        names.add(node, "A", at)
    names.add("@", "MX", "10 n1")
    names.add("@", "TXT", f'"v=spf1 ip4:{PUBLIC["n1"]} ip4:{PUBLIC["n2"]} -all"')
    source = administrator.witness(lab).state().config.source.replace('"paris"', '"berlin"') + RESOURCE
    lab.nodes["n1"].run("cat >/root/new.toml", input=source)
    run(lab, "n1", "hamailctl config apply /root/new.toml --yes")
    asking = f"doctor --only dns --only same --only nodes --nameserver {names.v4('ns1')} --domain example.test"
    run(lab, "n1", f"hamailctl {asking} --quiet || true")
    found = {(line["check"], line["verdict"]) for line in ask(lab, "n1", asking)["lines"]}
    assert found >= {("nodes-sites", "warn"), ("dns-mx", "fail"), ("dns-spf", "ok"), ("dns-primary", "ok")}
    assert {verdict for check, verdict in found if check == "same-served"} in ({"ok"}, {"warn"}, {"ok", "warn"})
    run(lab, "n1", f"hamailctl node renumber n1 --public-address {names.v4('n1')} --yes")
    names.until_points_at({names.v4("n1")}, "ns1")


def test_an_ordinary_server_becomes_a_pair_in_two_sites(lab: Lab) -> None:
    said = make_pair(lab)
    assert [int(ms) >= ROUND_TRIP_MS for ms in re.findall(r"to n\d \D*(\d+) ms", said)] == [True, True]
    assert len(re.findall(r" MX 10 ", said)) == 2 and f"ip4:{PUBLIC['n1']} ip4:{PUBLIC['n2']}" in said
    for node in PUBLIC:  # Each server has a name of its own, which is no difference.
        run(lab, node, f"postconf -e 'smtp_helo_name = {node}.example.test'")
    until(lambda: drbd.state(lab.nodes["n1"]) == IN_STEP, "DRBD has copied everything")
    administrator.wait_for_status(lab, "n1")

    run(lab, "n1", "hamailctl status")
    places = {node["name"]: (node["site"], node["public_addresses"]) for node in ask(lab, "n3", "status")["nodes"]}
    assert places == {"n1": ("berlin", [PUBLIC["n1"]]), "n2": ("munich", [PUBLIC["n2"]]), "n3": ("paris", [])}
    run(lab, "n1", "hamailctl plan --if site-down=berlin")  # It fails if mail would stay down.
    run(lab, "n1", "hamailctl doctor --only nodes --only same --no-dns || true")
    administrator.check_doctor(lab, "n1", lost="")

    run(lab, "n1", "hamailctl switchover mail --to n2 --reason test --yes")
    administrator.wait_for_status(lab, "n2")
    run(lab, "n1", f"echo from-the-spare | sendmail {address(PROFILE.users[0])}")
    found = f"doveadm search -u {PROFILE.users[0]} body from-the-spare"
    until(lambda: lab.nodes["n2"].run(found).stdout, "the spare's own mail has arrived")
    (group,) = administrator.witness(lab).status().groups
    assert group.clients and not group.clients.access.all_unchecked

    lab.nodes["n2"].run(["nft", FIREWALL])
    witness = administrator.witness(lab)
    until(lambda: witness.state().group("mail").owner == "n1", "mail leaves the server that clients cannot reach")
    until(lambda: witness.state().group("mail").phase == "active", "mail runs again")
    assert PUBLIC["n2"] in str(witness.state().moves[-1].reason)
    until(lambda: "spare-ports-closed" in {alert.name for alert in witness.status().alerts}, "the firewall is found")
    run(lab, "n1", "hamailctl status || true")
    check_names(lab)
