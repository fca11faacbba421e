"""How `init` plans the tunnel, and what `join` and `init --cancel` leave behind."""

import re
from ipaddress import ip_interface

import pytest

from hamail.admin import node_changes
from hamail.admin.procedure.exit_codes import ExitCode
from hamail.admin.setup import answer_file, init
from hamail.admin.setup.answer_file_differences import cluster_differences
from hamail.admin.setup.new_node.cancel import CancelInit
from hamail.admin.setup.new_node.choices import SetupChoices
from hamail.admin.tunnel import wireguard
from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.core.model.api_requests import NodeRequest
from hamail.disaster_recovery.restore.all_mail.new_cluster import init_command
from hamail.pki.enrolment.tokens import decode_token
from hamail.services.filesystem.setup import Storage
from hamail.system.errors import SetupError
from tests.unit.admin.setup.init_procedure_kit import SWITCH, assert_refused, exit_code
from tests.unit.procedures.setup_scenes import ANSWER_FILE
from tests.unit.procedures.tunnel_scenes import FirstServerWithATunnel, WitnessInATunnel


@pytest.fixture
def build(tmp_path, monkeypatch):
    for name in ("os.fsync", "os.fdatasync", "hamail.system.safe_walk.sync_file_system"):
        monkeypatch.setattr(name, lambda *_: None)
    scenes = []

    def build(kind):
        scenes.append(kind(tmp_path.resolve(), monkeypatch))
        return scenes[-1]

    yield build
    for scene in scenes:
        scene.close()


@pytest.fixture
def first(build):
    return build(FirstServerWithATunnel)


@pytest.fixture
def plan(first):
    return init.plan_init(first.dialogue.answers, first.machine, first.layout)


def test_a_token_names_the_real_address(first):
    command = first.run().document.join["n2"]
    first.verify()
    assert decode_token(re.search(r"hamail1\.\S+", command)[0]).host == "10.0.0.11"


def test_init_refuses_a_kernel_without_wireguard(first):
    first.machine.programs.clear()
    run = first.machine.run
    first.machine.run = lambda words: run(["systemctl", "is-active", "--quiet", "x"] if "modprobe" in words else words)
    assert_refused(first)


def test_init_refuses_a_network_that_is_in_use(first):
    first.machine.here["eth2"] = (ip_interface("10.74.0.1/16"),)
    assert_refused(first)


def test_missing_tools_are_installed(first):
    installed = []
    first.machine.programs.remove("wg-quick")
    first.patch.setattr(wireguard.apt, "install_packages", installed.extend)
    first.run()
    assert installed == ["wireguard-tools"]


def test_a_cancelled_init_removes_the_tunnel_with_its_key(first):
    first.run_until(SWITCH)
    first.wireguard.assert_is_up("10.74.60.1")
    first.make = lambda context: CancelInit(context, SetupChoices(), first.dialogue)
    first.run()
    assert not first.wireguard.running and not first.wireguard.at_boot
    assert not list(first.machine.path("/etc/wireguard").iterdir()) and wireguard.saved_tunnel(first.machine) is None


def test_a_closed_port_is_a_refusal_that_costs_no_token(build):
    witness = build(WitnessInATunnel)
    token = witness.new_token()
    witness.new_token = lambda: token
    witness.wireguard.is_port_open = False
    assert_refused(witness)
    witness.wireguard.is_port_open = True
    witness.run()
    witness.verify()


def test_a_firewall_inside_the_tunnel_is_a_refusal(build):
    witness = build(WitnessInATunnel)
    witness.patch.setattr("hamail.admin.setup.new_node.join_tunnel.TunnelEntry._reaches_issuer", lambda _: False)
    assert exit_code(witness) is ExitCode.REFUSED
    assert not witness.wireguard.running


def test_an_answer_file_with_the_real_addresses_matches_the_cluster(plan, tmp_path):
    file = tmp_path / "answers.toml"
    file.write_text(f"tunnel = true\n{ANSWER_FILE}")
    answers, _ = answer_file.load(file, for_init=True)
    assert not list(cluster_differences(answers, plan.spec, plan.tunnel))
    assert ("tunnel",) in dict(cluster_differences(answers, plan.spec, None))


@pytest.mark.parametrize("network", ["10.0.0.1/24", "11.0.0.0/24", "10.1.0.0/30", "127.0.0.0/24", "fd00::/64", "x"])
def test_an_unusable_network_is_refused(tmp_path, network):
    file = tmp_path / "answers.toml"
    file.write_text(f'tunnel_network = "{network}"\n{ANSWER_FILE}')
    with pytest.raises(ConfigError):
        answer_file.load(file, for_init=True)


def test_a_restore_proposes_an_init_with_the_real_addresses(plan):
    command = init_command(plan.spec, "mail", Storage(device="/dev/a", mount="/srv/mail", fstype="ext4"), plan.tunnel)
    assert {"n1=10.0.0.11", "n2=10.0.0.12", "n3=10.0.0.13", "10.74.60.0/24"} <= set(command.split())


def test_a_new_node_needs_an_address_in_the_tunnel(plan):
    interfaces = {wireguard.INTERFACE: (ip_interface("10.74.60.1/24"),)}

    def add(address, spec=plan.spec):
        node_changes.require_address_in_tunnel(spec, NodeRequest(what="add", node="n4", address=address), interfaces)

    add("10.74.60.4")
    add("10.0.0.14", parse_cluster(plan.configuration.replace("10.74.60.", "10.0.0.1"), "renumbered"))
    with pytest.raises(SetupError) as raised:
        add("10.0.0.14")
    assert "10.74.60.4" in raised.value.hint
