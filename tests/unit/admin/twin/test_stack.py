"""The comparison of two machines whose mail server runs in containers."""

import json
import os
from ipaddress import ip_interface
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from hamail.admin.twin import differences, dismissals, empty_places, firewall, stack
from hamail.admin.twin.file_reader import FileReader
from hamail.admin.twin.file_survey import FileSurvey
from hamail.admin.twin.messages import Inventory, Remedy, StackHost
from hamail.system.errors import SetupError
from tests.unit.admin.twin.kit import SCOPE, Pair

pytestmark = pytest.mark.root

HOST = StackHost(docker_version="26.1.5", architecture="x86_64")


@pytest.fixture
def pair(tmp_path, monkeypatch):
    monkeypatch.setattr(stack, "describe", lambda _: HOST)
    pair = Pair(tmp_path, monkeypatch)
    pair.second.machine.path("/etc/hamail").mkdir()
    for folder in ("/var/lib/docker", "/opt/docker-mail"):
        pair.first.write(f"/srv/mail{folder}/data", "moved")
        pair.first.write(f"{folder}.before-hamail/data", "old")
        pair.first.machine.path(folder).symlink_to(f"{'../' * (folder.count('/') - 1)}srv/mail{folder}")
    return pair


def bind(pair, *sources):
    mounts = {source: {"Type": "bind", "Source": source, "Destination": "/x"} for source in sources}
    config = {"State": {"Running": True}, "MountPoints": mounts}
    pair.first.write("/var/lib/docker/containers/a/config.v2.json", json.dumps(config))
    pair.first.write("/var/lib/docker/containers/a/hostconfig.json", "{}")


def compare(pair, host=HOST):
    machine = pair.first.machine
    bound = stack.bound_paths(machine, SCOPE.storage)
    pair.original._scope = replace(SCOPE, of_stack=stack.paths_to_compare_too(machine, bound))
    survey = FileSurvey(machine, pair.original._scope)
    items = survey.items(Mock(writer_in=lambda *_, **__: "", unit_of_user=lambda *_: "", workers=set()), (), bound)
    pair.inventory = Inventory(items=items, scope=survey.scope, installed=["all"], stack=replace(host, bound=bound))
    return {each.name: each.remedy for each in differences.find(pair.second.machine, pair.inventory)}


def test_what_has_moved_and_what_belongs_to_docker_is_no_difference(pair):
    bind(pair, "/opt/docker-mail/data", "/var/run/docker.sock", "/etc/hostname")
    pair.first.write("/etc/hostname", "n1")
    pair.second.write("/etc/hostname", "n2")
    pair.first.write("/etc/systemd/system/docker.service.d/hamail.conf", "own")
    pair.first.write("/etc/systemd/system/docker-.scope.d/hamail.conf", "own")
    pair.first.write("/var/lib/containerd/state", "own")
    pair.first.write("/var/lib/suite.before-hamail/mail", "old", owner="nobody")
    assert compare(pair) == {}
    machine = pair.first.machine
    assert empty_places.find(machine, FileReader(machine, SCOPE), lambda _: False) == []


@pytest.mark.parametrize(
    ("path", "item"),
    [
        ("/root/cert.pem", "/root/cert.pem"),
        ("/var/lib/keys/mail.key", "/var/lib/keys/mail.key"),
        ("/etc/postfix/main.cf", "/etc/postfix"),
        ("/etc/docker-mail/settings", "/etc/docker-mail"),
    ],
)
def test_a_bound_file_is_an_item_that_can_be_copied(pair, path, item):
    pair.first.write(path, "needed")
    bind(pair, path)
    assert compare(pair) == {item: Remedy.COPY}
    twin = pair.twin()
    twin._original = pair.inventory
    twin.copy_files([item])
    assert pair.second.machine.path(path).read_text() == "needed"
    assert compare(pair) == {}


@pytest.mark.parametrize("path", ["/etc/hostname", "/etc/keys/mail.key"])
def test_a_missing_bound_path_stays_listed_whatever_is_dismissed(pair, path):
    pair.first.write(path, "needed")
    bind(pair, path)
    dismissals.add(pair.second.machine, [os.path.dirname(path), stack.BOUND + path])
    assert compare(pair) == {stack.BOUND + path: Remedy.BY_HAND}


@pytest.mark.parametrize(
    ("active", "name", "can_be_dismissed"),
    [
        (replace(HOST, architecture="aarch64"), stack.ARCHITECTURE, False),
        (replace(HOST, docker_version="26.1.10"), stack.VERSION, False),
        (replace(HOST, docker_version=""), stack.VERSION, False),
        (replace(HOST, docker_version="20.10.24"), stack.VERSION, True),
    ],
)
def test_another_engine_is_a_difference_and_only_a_newer_docker_can_be_dismissed(pair, active, name, can_be_dismissed):
    assert list(compare(pair, active)) == [name]
    dismissals.add(pair.second.machine, [name])
    assert list(compare(pair, active)) == ([] if can_be_dismissed else [name])


def test_the_version_is_read_from_dockerd():
    machine = Mock(run=lambda _: Mock(stdout="Docker version 26.1.5+dfsg1, build 411e817"))
    assert stack.describe(machine).docker_version == "26.1.5"


def test_a_job_that_is_named_after_docker_needs_the_usual_guard(pair):
    pair.first.write("/etc/cron.d/docker-prune", "0 3 * * * root docker system prune -f\n")
    assert compare(pair) == {"/etc/cron.d/docker-prune": Remedy.COPY}
    assert pair.inventory.items["/etc/cron.d/docker-prune"].is_unguarded_job


def test_the_network_of_docker_is_not_part_of_the_machines(tmp_path):
    interfaces = {"eth0": [ip_interface("10.0.0.1/24")], "docker0": [ip_interface("172.17.0.1/16")], "veth12ab34c": []}
    machine = Mock(interfaces=interfaces, addresses=lambda: ("10.0.0.1", "172.17.0.1"), run=lambda _: Mock(stdout=""))
    machine.path = lambda name: tmp_path / name.lstrip("/")
    network = firewall.describe_network(machine)
    assert (network.interfaces, network.addresses) == (["eth0"], ["10.0.0.1"])


def test_only_the_rules_that_a_stopped_docker_has_left_may_be_replaced():
    def require_none(own_rule):
        rules = (
            'table ip filter {\n\tchain DOCKER-ISOLATION-STAGE-2 {\n\t\toifname "docker0" drop\n\t}\n'
            "\tchain FORWARD {\n\t\ttype filter hook forward priority filter; policy drop;\n\t}\n"
            f"\tchain DOCKER-USER {{\n\t\t{own_rule}\n\t}}\n}}\n"
        )
        machine = Mock(is_unit_active=lambda _: False, run=lambda _: Mock(stdout=rules))
        firewall.Trial(machine, ["nftables.service"], Mock())._require_no_other_rules()

    require_none("return")
    with pytest.raises(SetupError):
        require_none("ip saddr 192.0.2.9 drop")
