"""`init` asks for the hosting provider's account, and tests it against the mock."""

from collections.abc import Iterator
from contextlib import closing
from ipaddress import ip_interface

import pytest

from hamail.admin.setup import init
from hamail.services.vip.provider import account, hetzner, ovh
from hamail.services.vip.provider.api import parse_credentials
from hamail.system.errors import SetupError
from tests.lab.provider import ADDRESS, SERVERS, TOKEN, Provider
from tests.unit.admin.setup.kit import DEVICE, layout
from tests.unit.admin.setup.migration_kit import write
from tests.unit.cli.questions_kit import asked, bench, no_test_account  # noqa: F401

PUBLIC = "11.0.0.9"  # It is only compared; nothing is sent to it.
OPTIONS = {
    "cluster": "mail", "nodes": ("n1=198.51.100.11", "n2=198.51.100.12"), "witness": "n3=198.51.100.13",
    "vips": (f"{ADDRESS}/32",), "interface": "eth0", "device": DEVICE, "mount": "/srv/mail", "no_fencing": "a test",
}  # fmt: skip


@pytest.fixture(autouse=True)
def mock(bench, monkeypatch) -> Iterator[Provider]:  # noqa: F811
    bench.here["eth0"] = (ip_interface("198.51.100.11/24"),)
    bench.path("/etc/hamail/secrets").mkdir(parents=True)
    monkeypatch.setattr(account, "SECRETS_FOLDER", str(bench.path("/etc/hamail/secrets")))
    with closing(Provider()) as mock:
        monkeypatch.setattr(hetzner, "CLOUD_URL", f"{mock.url}/hetzner-cloud")
        monkeypatch.setattr(hetzner, "ROBOT_URL", f"{mock.url}/hetzner-robot")
        monkeypatch.setattr(ovh, "ENDPOINTS", {"ovh-eu": f"{mock.url}/ovh"})
        yield mock
        assert not mock.moves


@pytest.fixture
def machine(bench):  # noqa: F811
    return bench


@pytest.fixture
def at_hetzner(machine, mock):
    write(machine.path("/sys/class/dmi/id/sys_vendor"), "Hetzner\n")
    mock.cloud_address = PUBLIC
    return lambda *typed: asked(machine, *typed, **OPTIONS | {"vips": (f"{PUBLIC}/32",)})


def test_the_firmware_leads_to_the_question_and_a_wrong_token_is_asked_again(at_hetzner):
    answers, said = at_hetzner("a-wrong-token", TOKEN)
    assert answers.provider.parameters["servers"] == "n1=4711 n2=4712"
    assert parse_credentials(answers.provider.secret, "", ("token",)) == {"token": TOKEN}
    assert "a-wrong-token" not in said and TOKEN not in said + repr(answers)


def test_a_token_that_may_only_read_is_not_taken(at_hetzner, mock):
    mock.read_only = True
    assert at_hetzner(TOKEN, "")[0].provider is None


def test_no_provider_is_asked_elsewhere(machine, mock):
    assert asked(machine, **OPTIONS | {"vips": (f"{PUBLIC}/32",)})[0].provider is None
    assert not mock.requests


@pytest.mark.parametrize(
    ("name", "typed"),
    [
        ("hetzner-robot", ("WEBSERVICE-USER", "WEBSERVICE-PASSWORD", "", "")),
        ("ovh", ("APPLICATION-KEY", "APPLICATION-SECRET", "CONSUMER-KEY", "ovh-eu", "?", *SERVERS["ovh"].values())),
    ],
)
def test_another_provider_is_named_with_an_option(machine, name, typed):
    answers, _ = asked(machine, *typed, provider_name=name, **OPTIONS)
    assert answers.provider.parameters["servers"] == f"n1={SERVERS[name]['n1']} n2={SERVERS[name]['n2']}"


def test_a_named_provider_needs_one_floating_address(machine):
    with pytest.raises(SetupError):
        asked(machine, provider_name="ovh", **OPTIONS | {"vips": (f"{ADDRESS}/32", f"{PUBLIC}/32")})


@pytest.mark.parametrize("is_by_hand", [False, True])
def test_a_cancelled_init_removes_only_the_token_that_it_has_written(machine, at_hetzner, is_by_hand):
    plan = init.plan_init(at_hetzner(TOKEN)[0], machine, layout(machine.root))
    (vip,) = (resource for resource in plan.spec.groups["mail"].resources if resource.name == "vip")
    name = vip.parameters["credentials_file"]
    assert TOKEN in plan.secrets[name] and TOKEN not in plan.configuration
    file = machine.path("/etc/hamail/secrets/hetzner-cloud")
    file.write_text(f"token = {TOKEN}\n" if is_by_hand else plan.secrets[name])
    init.undo_init(plan.spec, layout(machine.root), keep=machine.path("/ca"))
    assert file.exists() == is_by_hand
