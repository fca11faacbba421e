"""Fence devices that are configured in a way that works with some agents, and not as intended with others."""

from collections.abc import Iterator

from hamail.model.fence_kinds import OLD_SNMP, finds_it_everywhere, notices_refusal, short, unsettled
from hamail.model.spec import ClusterSpec, FenceDeviceSpec, Requirement


def fencing(spec: ClusterSpec) -> Iterator[str]:
    for name, device in sorted(spec.fencing.items()):
        for target in sorted(device.targets):
            for plug in device.plugs(target):
                if "," in plug:
                    parts = ", ".join(f'"{part.strip()}"' for part in plug.split(","))
                    yield (
                        f"fencing.{name}: {plug!r} is one plug, and some agents then cut only the first of its parts; "
                        f"if {target} has several plugs: {target} = [{parts}]"
                    )
        only_fences = all(g.requires is Requirement.FENCING for g in spec.groups.values())
        if maybe := unsettled(device.agent, vouched=device.never_suspended, only_fences=only_fences):
            vouch = ". If nobody ever suspends, hibernates or saves these machines: never_suspended = true"
            if not finds_it_everywhere(device.agent):
                vouch = ", and never_suspended = true does not change that" if device.never_suspended else ""
            yield (
                f"fencing.{name}: a machine that {short(device.agent)} reports as off may be {maybe}, so if a "
                f"lost server is already off, the failover waits for an administrator{vouch}"
            )
        elif not notices_refusal(device.agent) and not device.never_suspended:
            yield (
                f"fencing.{name}: {short(device.agent)} cannot tell a server that it switched off from one that is "
                "being suspended, so each fence switches it off, on and off again, which takes a few seconds longer. "
                "If nobody ever suspends, hibernates or saves these machines: never_suspended = true"
            )
        if _ignores_user(device):
            yield (
                f"fencing.{name}: {device.agent} uses a user and a password only with SNMP version 3: "
                'add snmp_version = "3" and whatever else the device needs (snmp_sec_level, snmp_auth_prot)'
            )


def _ignores_user(device: FenceDeviceSpec) -> bool:
    named = {"username", "login", "password", "passwd"} & {*device.parameters, *device.secret_files}
    return bool(named) and bool(OLD_SNMP.match(short(device.agent))) and device.parameters.get("snmp_version") != "3"
