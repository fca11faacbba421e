"""What the executor is asked about nodes that are fed by several plugs, and how ready such devices are together."""

import msgspec
import pytest

from hamail.core.model.cluster_spec import FenceDeviceSpec
from hamail.core.model.executor_messages import DeviceOutlets
from hamail.core.node import power_requests
from simulator.spec import cluster

SPEC = cluster(levels=0, strips=True)
A = SPEC.fencing["strip-a"]
TWO = FenceDeviceSpec(name="pdu", agent="fence_x", targets={"n1": ("1", "3"), "n2": "2"}, never_suspended=True)


def outlets(device, *plugs, **more):
    return DeviceOutlets(
        device=device, agent="fence_apc", plugs=plugs, parameters={"ip": device}, secret_files={}, **more
    )


def test_the_first_plug_is_in_the_old_place_and_the_rest_beside_it():
    request = power_requests.fence_request(7, 9, SPEC, A, "n1")
    assert (request.device, request.plug, request.also) == ("strip-a", "n1", (outlets("strip-b", "n1"),))
    request = power_requests.fence_request(7, 9, SPEC, TWO, "n1")
    assert request.plug == "1" and [(o.device, o.plugs, o.never_suspended) for o in request.also] == [
        ("pdu", ("3",), True)
    ]


def test_one_plug_is_asked_for_as_ever():
    """An executor of the version before must be able to read it."""
    request = power_requests.fence_request(7, 9, SPEC, TWO, "n2")
    assert not request.also
    assert msgspec.to_builtins(request).keys() == {
        "request", "id", "order", "device", "agent", "target", "plug", "parameters", "secret_files", "timeout_ms",
    }  # fmt: skip


@pytest.mark.parametrize("strip", ["strip-a", "strip-b"])
def test_devices_that_cut_together_are_as_good_as_the_worst(strip, expect_message):
    answers = {"strip-a": "", "strip-b": ""}
    assert power_requests.paired_device_readiness(SPEC, answers) == answers
    found = power_requests.paired_device_readiness(SPEC, answers | {strip: "login denied"})
    (other,) = answers.keys() - {strip}
    assert set(found) == {strip, other} and found[strip] == "login denied"
    expect_message(found[other], strip, "login denied")
