"""What an operator does and is told, on the live cluster."""

import json
import re

from hamail.core.wording.catalogue import TEMPLATES
from tests.cluster.reasons import find, says
from tests.cluster.world import World
from tests.lab.cluster import WITNESS
from tests.lab.debian import postfix_unit
from tests.lab.instruments import other


def test_standby_and_unstandby(world: World) -> None:
    active = world.active
    standby = other(active)
    done = world.ctl_json(active, f"standby {active} --reason 'disk swap' --yes")
    assert (done["result"], done["moved"], world.active) == ("done", ["mail"], standby)
    assert world.view(active)["standby"]
    assert world.explains("veto.standby") and world.explains("remedy.unstandby", node=active)
    assert find(world.refusal(standby, f"switchover mail --to {active} --yes"), "veto.standby")
    world.ctl(standby, f"unstandby {active}")
    assert world.active == standby, "nothing moves back by itself"
    assert world.moves()[-1]["trigger"] == "standby"


def test_standby_of_the_only_node_that_can_is_refused(world: World) -> None:
    active = world.active
    world.ctl(active, f"standby {other(active)} --yes")
    assert find(world.refusal(active, f"standby {active} --yes"), "check.would_stop", group="mail")
    assert world.active == active
    world.ctl(active, f"unstandby {other(active)}")


def test_maintenance_means_hands_off(world: World) -> None:
    active, epoch = world.active, world.epoch()
    standby = other(active)
    world.ctl(standby, "maintenance on --reason 'switch firmware'")
    assert world.explains("why.maintenance")
    world.lab.cut(active)
    world.never(lambda: world.holds(standby), 3.0, "taken over in spite of maintenance")
    assert world.epoch() == epoch
    assert world.nodes[standby].powered
    world.ctl(standby, "maintenance off --yes", code=None)
    world.until_active(standby)


def test_maintenance_survives_the_loss_of_quorum(world: World) -> None:
    """The dead-man's switch is suspended: the services go on although no lease can be renewed."""
    active = world.active
    world.ctl(active, "maintenance on")
    world.lab.isolate(active)
    world.never(lambda: not world.holds(active), 6.0, "stopped in spite of maintenance")
    world.lab.heal()
    world.until(lambda: (world.status(active) or {}).get("quorum"), 10, "quorum again")
    world.ctl(WITNESS, "maintenance off --yes")
    world.wait_healthy(20)
    assert world.active == active


# Each command, its exit code, and what its output must contain: data, or the sentence for a reason's code.
EXIT_CODES = [
    ("status", 0, "n1"),
    ("why mail", 0, "why.active"),
    ("timing", 0, "detection"),
    ("standby", 2, "Missing argument"),
    ("switchover nosuch --yes", 3, "nosuch"),
    ("switchover mail --to n3 --yes", 3, "veto.witness"),
    ("switchover mail --to n9 --yes", 3, "n9"),
    ("standby n3 --yes", 3, "check.witness"),
    ("unstandby n1", 3, "refused.not_standby"),
    ("maintenance off", 3, "refused.maintenance_unchanged"),
    ("fence n3 --yes", 3, "n3"),
    ("fence confirm n2 --i-know-it-is-off n1", 2, "n1"),
    ("clear nosuch", 3, "nosuch"),
    ("history 999999", 3, "999999"),
    ("config apply /nosuch.toml --yes", 2, "No such file"),
    ("--socket /run/nosuch.sock status", 4, "/run/nosuch.sock"),
    ("--socket /run/nosuch.sock switchover mail --yes", 4, "/run/nosuch.sock"),
]


def test_exit_codes(world: World) -> None:
    wrong = []
    for words, code, expected in EXIT_CODES:
        result = world.ctl("n1", words, None)
        said = result.stdout + result.stderr
        found = says(said, expected) if expected in TEMPLATES else expected in said
        if result.returncode != code or not found:
            wrong.append(f"hamailctl {words}: {result.returncode} instead of {code}: {said}")
    assert not wrong, "\n".join(wrong)


def test_who_may_look_and_who_may_act(world: World) -> None:
    node = world.nodes["n1"]
    outsider = node.run("runuser -u mail -- hamailctl status", check=False)
    assert outsider.returncode == 3 and "sudo" in outsider.stderr
    member = "setpriv --reuid mail --regid mail --groups $(getent group hamail | cut -d: -f3) --"
    assert node.run(f"{member} hamailctl status").returncode == 0
    act = node.run(f"{member} hamailctl standby n2 --yes", check=False)
    assert act.returncode == 3 and "sudo" in act.stderr and not world.view("n2")["standby"]


def test_a_viewer_cannot_read_the_key_and_an_upgrade_repairs_that(world: World) -> None:
    node = world.nodes["n2"]
    member = "setpriv --reuid mail --regid mail --groups $(getent group hamail | cut -d: -f3) --"

    def exposed() -> tuple[bool, bool]:
        readable = (
            "PRIVATE KEY"
            in node.run(f"{member} cat /etc/hamail/pki/node.pem /etc/hamail/pki/node.key", check=False).stdout
        )
        lines = world.ctl_json("n1", "doctor --only nodes", code=None)["lines"]
        return readable, [line["verdict"] for line in lines if line["check"] == "nodes-key"] != ["ok"]

    assert exposed() == (False, False)
    node.run("chgrp -R hamail /etc/hamail/pki")  # This is how 0.1.0 and 0.2.0 left it.
    assert exposed() == (True, True)
    node.run("DEBIAN_FRONTEND=noninteractive dpkg -i /var/cache/hamail/*.deb", timeout_s=120)
    world.wait_healthy(45)
    assert exposed() == (False, False)


BAD = [
    ('detection = "1s"', 'detektion = "1s"', "detektion"),
    ('detection = "1s"', "detection = 300", "detection"),
    ('detection = "1s"', 'detection = "50ms"', "detection"),
    ('nodes = ["n1", "n2"]', 'nodes = ["n1", "n3"]', "witness"),
    ('nodes = ["n1", "n2"]', 'nodes = ["n1", "n9"]', "n9"),
    ('after = ["dovecot",', 'after = ["dovcot",', "dovcot"),
    ("/24 ", "/33 ", "33"),
    ("[fencing.pdu]", "[fensing.pdu]", "fensing"),
]


def test_bad_configuration_changes_nothing(world: World) -> None:
    source, before = world.source(), (world.ask("config")["config"]["revision"], world.epoch())
    wrong = []
    for good, bad, names in BAD:
        assert good in source
        world.nodes["n1"].run(["sh", "-c", "cat >/tmp/bad.toml"], input=source.replace(good, bad, 1))
        refused = world.ctl("n1", "config apply /tmp/bad.toml --yes", None)
        if refused.returncode != 3 or names not in refused.stderr:
            wrong.append(f"{bad}: {refused.returncode}: {refused.stdout}{refused.stderr}")
        if not re.search(r":\d+: ", refused.stderr):
            wrong.append(f"{bad}: no line is named: {refused.stderr}")
    assert not wrong, "\n".join(wrong)
    assert (world.ask("config")["config"]["revision"], world.epoch()) == before


def test_configuration_is_kept_and_compared(world: World) -> None:
    source = world.source()
    revision = world.ask("config")["config"]["revision"]
    world.nodes["n2"].run(["sh", "-c", "cat >/tmp/new.toml"], input=source + "\n# a comment\n")
    shown = world.ctl("n2", "config show").stdout
    assert shown.strip() == source.strip()
    wider = source.replace("[groups.mail]\n", '[groups.mail]\nrestarts = "5 in 10m"\n')
    world.apply(wider, "n2")
    world.until(lambda: world.ask("config")["config"]["revision"] == revision + 1, 5, "applied")
    world.until_recorded("event.config_applied", revision=revision + 1)
    world.apply(source, "n2")


def test_json_of_every_looking_command(world: World) -> None:
    for words in ("status", "history", "why mail", "timing", "config show"):
        assert json.loads(world.ctl("n1", f"{words} --json").stdout)["schema"].startswith("hamail/"), words
    for line in world.ctl("n1", "events --json").stdout.splitlines():
        assert json.loads(line)


def test_the_distribution_s_tools_tell_the_truth(world: World) -> None:
    active = world.active
    for node, state in ((active, "active"), (other(active), "inactive")):
        for unit in (postfix_unit(), "dovecot.service"):
            assert world.nodes[node].run(f"systemctl is-active {unit}", check=False).stdout.strip() == state
    shown = world.nodes[active].run(f"systemctl status {postfix_unit()} dovecot.service").stdout
    assert shown.count("active (running)") == 2
