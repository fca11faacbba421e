"""Limits what hamaild may ask root to do on this node, according to the `[allow]` section of node.toml.

The cluster's configuration arrives through hamaild, which is exposed to the network, and an agent's meta-data restricts
only the form of a parameter. So each node has its own list of the agents, mount points, units and secrets that a
configuration may name, and only root can change it. The defaults fit a pair of mail servers with hamail's own agents,
so that they need no `[allow]` section. Root can also allow a single service with a file in its drop-in folder.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from hamail.config.node_settings import consent_file
from hamail.core.model.cluster_spec import ResourceSpec
from hamail.core.model.group_parts import DRILL_AGENT, has_own_agent, is_drill, is_job, is_plain_disk
from hamail.executor.resources.addresses_and_mounts import mount_of
from hamail.system.trusted_files import Untrusted, trusted_path

EVERYTHING = "*"
DRILLS_FORBIDDEN = "drills are not allowed on this node: set [allow] drills = true in its node.toml"
# The special values of the mail agents' parameter `unit`, which do not name a systemd unit.
_UNIT_KEYWORDS = frozenset({"auto", "none"})
# The kinds of systemd unit other than "service".
_OTHER_UNITS = frozenset(
    {"target", "slice", "scope", "socket", "timer", "path", "mount", "automount", "swap", "device", "snapshot"}
)
_FENCE_NAME = re.compile(r"fence_[A-Za-z0-9_.-]{1,60}")  # Matches a name such as "fence_ipmilan".
# Matches a safe value for a fence agent's parameter: no spaces, quotes or shell characters, and no leading dash. This
# matters because fence agents build command lines from their parameters.
_FENCE_VALUE = re.compile(r"(?!-)[A-Za-z0-9_.,:/@%+=\[\]*#-]{0,256}")
# A Windows domain user, DOMAIN\user. This backslash is harmless, because a letter or digit follows it.
_FENCE_USER = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}\\[A-Za-z0-9][A-Za-z0-9_.@-]{0,127}")
_USER_PARAMETERS = ("username", "login")
# Matches a safe name for a fence device's plug. Spaces are allowed, because the names of virtual machines may contain
# them. No word may begin with a dash, because it would look like an option.
_FENCE_PLUG = re.compile(rf"(?=.{{0,256}}$)(?! ){_FENCE_VALUE.pattern}( (?=[^ ]){_FENCE_VALUE.pattern})*")
# Matches the fence agent parameters that name programs to run, files to write or ssh options. Anyone who can set such a
# parameter can become root.
_FENCE_DANGEROUS = re.compile(r".*(path|file|log|options|script|command|cmd)|debug.*|verbose.*", re.IGNORECASE)


@dataclass(frozen=True, kw_only=True)
class Policy:
    """The node's allowlist. Each check returns "" for "allowed", or else a message that names the setting to change."""

    agents: tuple[str, ...]  # Shell patterns for the agents that may run, such as "hamail:*".
    mounts: tuple[str, ...]  # The folders at or below which file systems may be mounted.
    units: tuple[str, ...]  # Shell patterns for the systemd units that hamail may start and stop.
    secrets: tuple[str, ...]  # The folders from which passwords and keys may be read.
    fence_parameters: tuple[str, ...]  # The parameters of fence agents that are exempt from the safety checks.
    drills: bool = False  # True if simulated faults may be caused on this node.

    def refuse_agent(self, agent: str) -> str:
        if agent == DRILL_AGENT and not self.drills:
            return DRILLS_FORBIDDEN
        if _matches(agent, self.agents):
            return ""
        return f"agent {agent} is not allowed on this node: name it in allow.agents of node.toml"

    def refuse_resource(self, spec: ResourceSpec) -> str:
        """Return why a resource's parameters are not allowed, or "". This inspects the folders above a mount point."""
        if is_drill(spec):
            return f"{DRILL_AGENT} is only for drills and cannot be a resource: see hamailctl drill"
        parameters = spec.parameters
        mount = mount_of(spec)
        refused = self._refuse_mount_or_unit(spec)
        if not refused and mount is not None and EVERYTHING not in self.mounts:
            refused = _why_mount_point_unsafe(Path(os.path.normpath(mount.directory)))
        if is_plain_disk(spec):
            refused = _why_mount_point_unsafe(Path(parameters.get("directory", "")))
        # The parameters that are checked below are those of hamail's own agents, so other agents end here.
        if refused or not has_own_agent(spec):
            return refused
        for key in ("config_dir", "config_file", "certificates"):
            refused = refused or self._refuse_configuration(parameters.get(key, ""))
        for key in ("probe_password_file", "credentials_file"):
            refused = refused or self._refuse_secret(parameters.get(key, ""))
        return refused

    def refuse_by_names(self, spec: ResourceSpec) -> str:
        """Return why a resource's agent, mount or unit is forbidden, or "". Reads no files, so hamaild can use it."""
        return self.refuse_agent(spec.agent) or self._refuse_mount_or_unit(spec)

    def refuse_fence(
        self,
        agent: str,
        parameters: Mapping[str, str],
        plugs: Mapping[str, str | tuple[str, ...]],
        secret_files: Mapping[str, str],
    ) -> str:
        """Return why the fence agent may not run with these values, or "". `plugs` maps each target to its plugs."""
        if not _FENCE_NAME.fullmatch(agent.rpartition("/")[2]):
            return f"{agent} is not a fence agent: their names begin with fence_"
        for key, value in parameters.items():
            if key in self.fence_parameters or EVERYTHING in self.fence_parameters:
                continue
            if key == "identity_file" and _FENCE_VALUE.fullmatch(value):  # The SSH key must be in a secrets folder.
                if why := self._refuse_secret(value):
                    return why
                continue
            if key in _USER_PARAMETERS and _FENCE_USER.fullmatch(value):
                continue
            where = f"name {key} in allow.fence_parameters of node.toml if this is intended"
            if _FENCE_DANGEROUS.fullmatch(key):
                return f"the parameter {key} of {agent} can make root run or write anything: {where}"
            if not _FENCE_VALUE.fullmatch(value):
                return f"the value of {key} contains characters that {agent} may treat as special: {where}"
        any_plug_allowed = {"plug", "port", EVERYTHING} & set(self.fence_parameters)
        plug_names = _all_plugs(plugs)
        if not any_plug_allowed:
            # The keys of `plugs` are node names. They are checked too, because the agent also receives them.
            for name in (*plugs, *plug_names):
                if not _FENCE_PLUG.fullmatch(name):
                    return (
                        f"plug {name!r} contains unusual characters: name plug in allow.fence_parameters of node.toml"
                    )
        for secret_file in secret_files.values():
            if why := self._refuse_secret(secret_file):
                return why
        return ""

    def _refuse_mount_or_unit(self, spec: ResourceSpec) -> str:
        mount = mount_of(spec)
        unit = spec.parameters.get("unit", "")
        refused = self._refuse_mount(mount.device, mount.directory) if mount is not None else ""
        is_keyword = unit in _UNIT_KEYWORDS and not is_job(spec)
        names_unit = bool(unit) and not is_keyword
        if refused or not has_own_agent(spec) or not names_unit:
            return refused
        return self._refuse_unit(unit)

    def _refuse_mount(self, device: str, directory: str) -> str:
        if EVERYTHING in self.mounts:
            return ""
        plain = os.path.normpath(directory)
        if plain != directory.rstrip("/") or not plain.startswith("/") or plain.startswith("//"):
            return f"the mount point {directory!r} is not a plain absolute path"
        if not _is_below(plain, self.mounts):
            return f"nothing may be mounted at {plain} on this node: name its folder in allow.mounts of node.toml"
        is_outside_dev = "/../" in device or not device.startswith("/dev/")
        is_tag = re.fullmatch(r"[A-Z]+=\S+", device)  # Such as UUID=1234 or LABEL=mail.
        if device and is_outside_dev and not is_tag:
            return f'{device!r} is not a device below /dev: for NFS and the like, set allow.mounts = ["*"] in node.toml'
        return ""

    def _refuse_unit(self, unit: str) -> str:
        """Return why hamail may not control this systemd unit, or "".

        An allowed pattern without a suffix matches only services, because a target or slice may contain any unit.
        """
        name, _, kind = unit.rpartition(".")
        other_kind = kind if name and kind in _OTHER_UNITS else ""
        patterns = tuple(
            pattern
            for pattern in self.units
            if not other_kind or pattern == EVERYTHING or pattern.endswith(f".{other_kind}")
        )
        if _matches(unit.removesuffix(".service"), tuple(pattern.removesuffix(".service") for pattern in patterns)):
            return ""
        if not other_kind and "/" not in unit and os.path.lexists(consent_file(unit)):
            return ""
        return f"unit {unit} may not be moved by hamail on this node: name it in allow.units of node.toml"

    def _refuse_configuration(self, path: str) -> str:
        """Return an error if users other than root can change a service's configuration file, or else "".

        Such a file is dangerous because root starts the service. A file on storage that is not mounted yet cannot be
        checked and is accepted, so the administrator is responsible for its permissions.
        """
        if not path or EVERYTHING in self.mounts:
            return ""
        try:
            trusted_path(Path(path))
        except Untrusted as error:
            if not os.path.lexists(path) and _is_below(os.path.normpath(path), self.mounts):
                return ""
            return f"configuration that users other than root can change is not used: {error}"
        return ""

    def _refuse_secret(self, path: str) -> str:
        if not path or EVERYTHING in self.secrets:
            return ""
        if os.path.normpath(path) == path and _is_below(path, self.secrets):
            return ""
        return f"{path} is not in a folder of secrets: put it into {self.secrets[0] if self.secrets else 'one'}"


# A policy that allows everything, for tests and for nodes whose administrator chooses it.
ALLOW_ALL = Policy(
    agents=(EVERYTHING,),
    mounts=(EVERYTHING,),
    units=(EVERYTHING,),
    secrets=(EVERYTHING,),
    fence_parameters=(EVERYTHING,),
    drills=True,
)


def _all_plugs(plugs_by_target: Mapping[str, str | tuple[str, ...]]) -> list[str]:
    """Return the plugs of all targets. Each target has either one plug or a tuple of them."""
    names: list[str] = []
    for plugs in plugs_by_target.values():
        names += (plugs,) if isinstance(plugs, str) else plugs
    return names


def _matches(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _is_below(path: str, folders: tuple[str, ...]) -> bool:
    return any(path == folder or path.startswith(folder.rstrip("/") + "/") for folder in folders)


def _why_mount_point_unsafe(mount_point: Path) -> str:
    """Return why a mount point is unsafe, or "". A user who can write to a parent folder could redirect the mount."""
    for folder in reversed(mount_point.parents):
        if not os.path.lexists(folder):
            return ""  # A missing folder is safe, because root will create it.
        try:
            trusted_path(folder)
        except Untrusted as error:
            return f"mount point {mount_point}: {error}"
    if mount_point.is_symlink():
        return f"mount point {mount_point} is a symbolic link"
    return ""
