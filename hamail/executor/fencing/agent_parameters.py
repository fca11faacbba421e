"""Adapts a fence device's configured parameters to what Debian's agents really do with them."""

from collections.abc import Collection, Mapping

from hamail.core.model.fence_kinds import agent_basename, may_only_read

TRUE_VALUES = ("1", "yes", "on", "true")
FALSE_VALUES = ("0", "no", "off", "false")
# This agent always sleeps for the whole `power_timeout`.
_SLEEPING_AGENT = "fence_alom"
# The agents send `on` a second time when `power_timeout` has passed, so each attempt gets half of the time.
_ATTEMPTS = {"off": 1, "on": 2}
# The agents whose `power_wait` only puts off their first look at the real power state, each with its known default.
# All others keep their wait, because it may cover a device that reports "off" too soon, as with fence_emerson.
_NEEDLESS_WAITS = {
    **{f"fence_{name}": "2" for name in ("idrac", "ilo4", "ilo5", "imm", "ipmilan", "ipmilanplus")},
    "fence_vmware_rest": "1",
}


def as_meant(given: Mapping[str, str], defaults: Mapping[str, str], flags: Collection[str]) -> dict[str, str]:
    """Return the parameters to pass, so that the agent does what the configured ones (`given`) mean.

    `defaults` and `flags` are from its meta-data. Most agents test only whether a flag is present, so they would take
    `ssl_insecure=false` for true. Therefore a false flag is left out, unless it has to override a default of true.
    """
    parameters = dict(given)
    for name in flags:
        if given.get(name, "").lower() not in FALSE_VALUES or defaults[name].lower() in TRUE_VALUES:
            continue
        del parameters[name]
        # By its mere presence, each of these two flags also switches TLS on. So `ssl` replaces the removed flag,
        # because otherwise the password would travel in plain text.
        implies_tls = name in ("ssl_insecure", "ssl_secure")
        if implies_tls and "ssl" in flags and "ssl" not in given:
            parameters["ssl"] = "1"
    if may_only_read(given):
        # An older configuration may set an IPMI privilege level that can only read. With it, every check would pass
        # and every fence would fail.
        parameters["privlvl"] = "operator"
    if "quiet" in flags:
        parameters.pop("quiet", None)  # It would only hide the reason for a failure from hamail.
    return parameters


def power_timeout(agent: str, action: str, defaults: Mapping[str, str], left_ms: int) -> dict[str, str]:
    """Return the parameter that keeps the agent from giving up on a slow device while time is left, if it needs one."""
    default = defaults.get("power_timeout", "")
    if action not in _ATTEMPTS or not default.isdecimal() or agent_basename(agent) == _SLEEPING_AGENT:
        return {}
    seconds = left_ms // 1000 // _ATTEMPTS[action]
    # The agent's default is only ever raised, and a default of 0 is left as it is.
    return {"power_timeout": str(seconds)} if seconds > int(default) > 0 else {}


def power_wait(agent: str, action: str, defaults: Mapping[str, str]) -> dict[str, str]:
    """Return the parameter that keeps the agent from sleeping after its `off`, if it is known not to need that.

    The agent still polls until the device reports "off", and hamail then asks once more.
    """
    known_default = _NEEDLESS_WAITS.get(agent_basename(agent))
    return {"power_wait": "0"} if action == "off" and known_default == defaults.get("power_wait", "") else {}


def ipmitool_errors(names: Collection[str], defaults: Mapping[str, str]) -> dict[str, str]:
    """Return the parameter that makes an agent pass on the errors of ipmitool, if the agent uses that program.

    Without it, a wrong password and a dead board both read "plug is not available". The agent then also writes
    ipmitool's arguments to the system log. It hides the password there, but it would show the key `hexadecimal_kg`.
    `names` are the parameters that the device has.
    """
    if "ipmitool_path" not in defaults or "verbose_level" not in defaults or "hexadecimal_kg" in names:
        return {}
    return {"verbose_level": "2"}
