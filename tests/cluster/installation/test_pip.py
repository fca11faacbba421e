"""A cluster on machines that do not have the Debian package: from pip, pipx, git and `make install`."""

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import BARE_NAME, SAY, missing
from tests.cluster.installation.pip_kit import REFUSED, TRACES, VENV, form_cluster, install_the_wheel, run
from tests.cluster.world import BUILD
from tests.lab import instruments, mail, wheels
from tests.lab.image import PACKAGE_PLACE
from tests.lab.lab import Lab, Missing
from tests.lab.node import Node
from tests.lab.waiting import PATIENCE_S, until
from tests.lab.wheels import CHECKOUT, LATER, LATER_WHEEL, WHEEL

WATCHED_S = 7.0  # longer than a lease of the default settings, and than the watchdog
MAIL_RATE = 5.0
ENOUGH = 20
DROPPED = "find /usr/lib/hamail /usr/lib/ocf /usr/lib/systemd -name 'dropped*' -o -name 'hamail-dropped*'"


@pytest.fixture
def lab() -> Iterator[Lab]:
    lab = Lab(BARE_NAME, **SAY)
    try:
        wheels.up(lab)
        yield lab
    except Missing as error:
        missing(error)
    finally:
        lab.down()


def pids(node: Node) -> dict[str, str]:
    return {unit: run(node, f"systemctl show -P MainPID {unit}") for unit in ("hamaild", "hamail-executor")}


def fail_over(lab: Lab) -> None:
    with instruments.mail_load(lab, BUILD / "pip-mail.jsonl", MAIL_RATE) as load:
        until(lambda: load.progress().acknowledged >= ENOUGH, "mail flows")
        lab.cut("n1")
        until(lambda: lab.active() == "n2", "n2 has taken over")
        flowed = load.progress().acknowledged
        until(lambda: load.progress().acknowledged >= flowed + ENOUGH, "mail flows again")
        lab.on("n1")
        lab.wait_healthy(PATIENCE_S)
        verdict = mail.verdict(load, load.stop(), lambda script: lab.nodes["n2"].run(script).stdout)
    assert verdict.passed, verdict


def upgrade(lab: Lab) -> None:
    """Mail is on n2."""
    active, witness, epoch = lab.nodes["n2"], lab.nodes["n3"], lab.status("n2")["groups"][0]["epoch"]
    before = pids(active)
    assert json.loads(run(active, "hamailctl install --json"))["result"] == "unchanged"
    assert pids(active) == before and run(active, DROPPED)

    run(witness, f"{VENV}/bin/pip install {LATER_WHEEL}; sed -i '1i unknown_key = 1' /etc/hamail/node.toml")
    old = pids(witness)
    assert "unknown_key" in run(witness, "hamailctl install", REFUSED)
    assert LATER not in run(witness, "hamailctl --version") and pids(witness) == old
    run(witness, "sed -i 1d /etc/hamail/node.toml")

    with instruments.probe(lab, BUILD / "cluster-probe-pip-upgrade.txt") as probe:
        assert probe.wait_until_up(("smtp", "imap"), PATIENCE_S)
        for name in ("n3", "n1", "n2"):
            told = run(lab.nodes[name], f"{VENV}/bin/pip install {LATER_WHEEL}; hamailctl install")
            lab.wait_healthy(PATIENCE_S)
        time.sleep(WATCHED_S)  # the old executor monitors with the new agents
        attempts = probe.stop()
    assert attempts and [attempt for attempt in attempts if not attempt.ok] == []
    status = lab.status("n2")
    assert {node["version"] for node in status["nodes"]} == {LATER}
    assert (lab.active(), status["groups"][0]["epoch"]) == ("n2", epoch)
    assert pids(active)["hamail-executor"] == before["hamail-executor"]
    assert "systemctl restart hamail-executor" in told
    assert run(active, DROPPED) == ""


def uninstall(lab: Lab) -> None:
    """Mail is on n2."""
    node = lab.nodes["n2"]
    before = pids(node)
    assert "hamailctl standby n2" in run(node, "hamailctl uninstall --yes --purge", REFUSED)
    assert pids(node) == before
    run(node, "hamailctl standby n2 --yes")
    until(lambda: lab.active() == "n1", "mail has moved to n1")
    run(node, "hamailctl uninstall --yes")
    assert run(node, TRACES) == "" and run(node, "pgrep -f '^/usr/lib/[h]amail'", 1) == ""
    active = run(node, "systemctl list-units --state=active --no-legend --plain 'hamail*.s[eo]*' 'hamail*.timer'")
    assert [line.split()[0] for line in active.splitlines()] == ["hamail-system-mail.service"], "it needs no hamail"

    # The state has stayed, so the node can return.
    run(node, f"{VENV}/bin/hamailctl install; systemctl start hamail-executor hamaild")
    until(lambda: node.run("hamailctl unstandby n2", check=False).returncode == 0, "n2 is back")
    lab.wait_healthy(PATIENCE_S)

    run(node, "hamailctl system-mail disable")
    run(node, "touch /etc/hamail/forget-on-purge; hamailctl uninstall --yes --purge --json")
    assert run(node, "find /etc /var/lib -maxdepth 1 -name 'hamail*'") == ""
    assert lab.active() == "n1"


def test_from_the_wheel_to_a_failover_an_upgrade_and_the_removal(lab: Lab) -> None:
    with ThreadPoolExecutor() as pool:
        list(pool.map(install_the_wheel, lab.nodes.values()))
    form_cluster(lab, dict.fromkeys(lab.nodes, "/usr/bin"))
    fail_over(lab)
    upgrade(lab)
    uninstall(lab)


def follow_the_advice(node: Node, program: str, tool: str) -> str:
    """Runs the commands that the refusal prints for pip or pipx, and returns the folder of the new hamailctl."""
    lines = run(node, f"{program} install", REFUSED).splitlines()
    assert run(node, TRACES) == ""
    commands = [line for line in lines if line.startswith("  ") and not line.startswith("  - ")]
    first, second = (number for number, line in enumerate(commands) if "umask" in line)
    chosen = commands[first:second] if tool == "pip" else commands[second:]
    run(node, "\n".join(["umask 077", *chosen]))
    return chosen[-1].split()[0].removesuffix("/hamailctl")


def from_git(node: Node) -> str:
    run(node, f"umask 077; python3 -m venv {VENV}; {VENV}/bin/pip install git+file://{CHECKOUT}")
    return follow_the_advice(node, f"{VENV}/bin/hamailctl", "pip")


def with_pipx(node: Node) -> str:
    run(node, f"pipx install {WHEEL}")
    return follow_the_advice(node, "/root/.local/bin/hamailctl", "pipx")


def with_make(node: Node) -> str:
    """An older `make install` has left the files of the package, and no list of them."""
    unpack = f"dpkg-deb --fsys-tarfile {PACKAGE_PLACE}/hamail_*.deb | tar -C / --no-overwrite-dir -xf -"
    run(node, f"{unpack}; touch /usr/lib/hamail/dropped; make -C {CHECKOUT} install")
    assert run(node, DROPPED) == "" and run(node, "ls -d /usr/lib/hamail*").split() == ["/usr/lib/hamail"]
    return "/usr/bin"


@pytest.mark.debian(13)
@pytest.mark.xdist_group("pip on Debian 13")
def test_from_git_pipx_and_make_install_to_a_cluster_and_on_to_the_package(lab: Lab) -> None:
    ways = {"n1": from_git, "n2": with_pipx, "n3": with_make}
    with ThreadPoolExecutor() as pool:
        programs = dict(zip(ways, pool.map(lambda name: ways[name](lab.nodes[name]), ways), strict=True))
    form_cluster(lab, programs)
    for name in ("n1", "n2"):
        run(lab.nodes[name], "ls /usr/share/doc/hamail/docs/README.md /usr/share/man/man1/hamailctl.1.gz")

    spare, package = lab.nodes["n2"], f"dpkg --force-unsafe-io -i {PACKAGE_PLACE}/hamail_*.deb"
    assert "hamailctl uninstall" in run(spare, package, 1)
    run(spare, f"hamailctl uninstall --yes; {package}; systemctl start hamail-executor hamaild")
    lab.wait_healthy(PATIENCE_S)
    for command in ("install", "uninstall --yes"):
        run(spare, f"{programs['n2']}/hamailctl {command}", REFUSED)
    run(spare, "ls /usr/lib/hamail/bin/hamaild; systemctl is-active hamaild")


@pytest.mark.xdist_group("pip, with its Python removed")
def test_a_node_whose_python_is_gone_is_reported_and_can_get_the_package(lab: Lab) -> None:
    with ThreadPoolExecutor() as pool:
        programs = dict(zip(lab.nodes, pool.map(with_pipx, lab.nodes.values()), strict=True))
    form_cluster(lab, programs)
    witness = lab.nodes["n3"]
    run(witness, "ln -sf /usr/bin/python3.0 /usr/lib/hamail/bin/python")

    def alerts_about_witness() -> list[str]:
        return [alert["name"] for alert in lab.status("n1")["alerts"] if alert["subject"] == "n3"]

    assert until(alerts_about_witness, "an alert names the witness") == ["node-not-ready"]
    assert lab.active() == "n1"
    run(witness, f"rm -r /usr/lib/hamail; dpkg --force-unsafe-io -i {PACKAGE_PLACE}/hamail_*.deb")
    generation = witness.generation
    witness.run("systemctl reboot", check=False)
    until(lambda: witness.generation > generation, "it boots again")
    lab.wait_healthy(PATIENCE_S)
    assert not alerts_about_witness()
