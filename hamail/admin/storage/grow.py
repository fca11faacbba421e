"""`hamailctl storage grow` lets the file systems of a running group, and DRBD beneath them, fill enlarged disks."""

from functools import partial

from msgspec import Struct

from hamail.admin.procedure.model import Context, Plan, Procedure, Step
from hamail.core.model.state import Phase
from hamail.core.wording.render import format_bytes
from hamail.services.filesystem import setup
from hamail.services.filesystem.setup import GrowthPlan
from hamail.system.errors import SetupError
from hamail.system.text.shell import shell_words


class GrownDisk(Struct, frozen=True, kw_only=True):
    directory: str
    bytes_before: int
    bytes_after: int


class GrowStorage(Procedure[tuple[GrownDisk, ...]]):
    """The procedure of `hamailctl storage grow`. With `group` empty, it applies to all groups that are active here."""

    name = "storage grow"

    def __init__(self, context: Context, group: str) -> None:
        super().__init__(context)
        self._group = group
        self._grown: list[GrownDisk] = []

    @property
    def command(self) -> str:
        return f"{super().command} {shell_words(self._group)}" if self._group else super().command

    def check(self) -> Plan:
        plans = self._plan_growth()
        mounts = [growth.storage.mount for growth in plans]
        warnings = []
        if any(growth.mirror for growth in plans):
            warnings.append("DRBD will copy the new space. Until that has finished, the other server cannot take over.")
        return Plan(
            steps=[Step(f"Growing {growth.storage.mount}", partial(self._grow, growth)) for growth in plans],
            actions=[f"let {mount} fill its disk" for mount in mounts],
            warnings=warnings,
            question=f"Grow {', '.join(mounts)}? This cannot be undone.",
        )

    def _plan_growth(self) -> list[GrowthPlan]:
        me = self.cluster.status().node
        state = self.cluster.state()
        chosen_groups = [group for group in state.spec.groups.values() if self._group in ("", group.name)]
        plans = []
        for group in chosen_groups:
            group_state = state.group(group.name)
            if group_state.phase is Phase.ACTIVE and group_state.owner == me:
                plans += setup.plan_growth(self.machine, group, me, self.cluster.reports().reports)
        if not plans:
            which = f"group {self._group}" if self._group else "group"
            raise SetupError(f"no {which} with a file system is active on {me}", "Run it on the active node")
        return plans

    def _grow(self, growth: GrowthPlan) -> None:
        mount = growth.storage.mount
        # The group may have moved during the question. Growing a shared disk that another node uses would destroy it.
        if not setup.is_mounted(self.machine, growth.storage):
            raise SetupError(f"{mount} is no longer mounted here", "Run it on the active node")
        before, after = setup.grow(self.machine, growth)
        self._grown.append(GrownDisk(directory=mount, bytes_before=before, bytes_after=after))
        if after > before:
            self.console.say(f"{mount} has grown from {format_bytes(before)} to {format_bytes(after)}.", "bold green")
        else:
            where = " on both servers" if growth.mirror else ""
            self.console.say(f"{mount} stays at {format_bytes(after)}. First enlarge its disk{where}.", "yellow")

    def result(self) -> tuple[GrownDisk, ...]:
        return tuple(self._grown)
