"""Builds the executor requests that switch all power feeds of a node, on several plugs or several devices."""

from collections.abc import Iterable, Mapping

from hamail.core.model import executor_messages as a
from hamail.core.model.base import DeviceName, LogIndex, NodeName
from hamail.core.model.cluster_spec import ClusterSpec, FenceDeviceSpec


def outlets_to_cut(spec: ClusterSpec, device: FenceDeviceSpec, target: NodeName) -> tuple[a.DeviceOutlets, ...]:
    """Return all outlets that must be cut when `device` fences `target`."""
    return tuple(
        a.DeviceOutlets(
            device=paired.name,
            agent=paired.agent,
            plugs=paired.plugs(target),
            parameters=paired.parameters,
            secret_files=paired.secret_files,
            never_suspended=paired.never_suspended,
        )
        for paired in spec.paired_devices(device, target)
    )


def fence_request(
    request: int, order: LogIndex, spec: ClusterSpec, device: FenceDeviceSpec, target: NodeName
) -> a.RunFence:
    """Build the request that switches `target` off. `request` is its id, and `order` the fence's log index."""
    first, other_outlets = _split_first_plug(outlets_to_cut(spec, device, target))
    return a.RunFence(
        id=request,
        order=order,
        device=first.device,
        agent=first.agent,
        target=target,
        plug=first.plugs[0],
        parameters=first.parameters,
        secret_files=first.secret_files,
        timeout_ms=device.timeout_ms,
        also=other_outlets,
    )


def switch_on_request(
    request: int, order: LogIndex, spec: ClusterSpec, device: FenceDeviceSpec, target: NodeName
) -> a.SwitchOn:
    return a.SwitchOn(
        id=request,
        order=order,
        target=target,
        outlets=outlets_to_cut(spec, device, target),
        timeout_ms=device.timeout_ms,
    )


def drill_request(
    request: int,
    order: LogIndex,
    spec: ClusterSpec,
    device: FenceDeviceSpec,
    target: NodeName,
    *,
    on: bool,
    rehearse: bool,
) -> a.SwitchPowerForDrill:
    """Build the request that switches `target` off or on for a failure drill."""
    first, other_outlets = _split_first_plug(outlets_to_cut(spec, device, target))
    return a.SwitchPowerForDrill(
        id=request,
        order=order,
        on=on,
        device=first.device,
        agent=first.agent,
        target=target,
        plug=first.plugs[0],
        parameters=first.parameters,
        secret_files=first.secret_files,
        timeout_ms=device.timeout_ms,
        rehearse=rehearse,
        also=other_outlets,
    )


def device_check_request(request: int, device: FenceDeviceSpec, targets: Iterable[NodeName]) -> a.CheckFence:
    """Build the request that asks a fence device for the power state of `targets`."""
    return a.CheckFence(
        id=request,
        device=device.name,
        agent=device.agent,
        plugs={target: device.targets[target] for target in targets},
        parameters=device.parameters,
        secret_files=device.secret_files,
        timeout_ms=device.timeout_ms,
    )


def paired_device_readiness(spec: ClusterSpec, answers: Mapping[DeviceName, str]) -> dict[DeviceName, str]:
    """Map each fence device to the reason why a fence would fail, or to "" if it would work.

    Paired devices must cut the power together, so if one fails, both count as failing.
    """
    problems = dict(answers)
    for name, answer in answers.items():
        device = spec.fencing.get(name)
        if answer or device is None or not device.together:
            continue
        partners = {d.name for target in device.targets for d in spec.paired_devices(device, target)} - {name}
        partner_problems = [
            f"{other}, which has to cut as well: {answers[other]}" for other in sorted(partners) if answers.get(other)
        ]
        problems[name] = "; ".join(partner_problems)
    return problems


def _split_first_plug(outlets: tuple[a.DeviceOutlets, ...]) -> tuple[a.DeviceOutlets, tuple[a.DeviceOutlets, ...]]:
    """Split the plugs into the first and the rest, because a request names one plug, and the others in `also`."""
    first, others = outlets[0], outlets[1:]
    if len(first.plugs) > 1:
        rest = a.DeviceOutlets(
            device=first.device,
            agent=first.agent,
            plugs=first.plugs[1:],
            parameters=first.parameters,
            secret_files=first.secret_files,
            never_suspended=first.never_suspended,
        )
        others = (rest, *others)
    return first, others
