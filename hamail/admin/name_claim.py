"""Takes over a group's names in the DNS by force, even if they have another holder or a higher epoch.

A group with hamail:dns points its names at the active node. Beside each name is a TXT record, its "guard". It shows
the holder, which is the cluster and group that have set the name, and the epoch, a number that grows with each move.
The agent never overwrites a stranger's or a newer guard. Only this explicit claim does.

The names of each resource change in one update, which can be repeated. So no work is ever left half done.
"""

from ipaddress import ip_address

from hamail.admin.procedure.exit_codes import CommandFailed, ExitCode
from hamail.api.client import ControlClient
from hamail.core.model.group_parts import GroupParts
from hamail.registry import DNS_AGENT
from hamail.services.dns import zone
from hamail.services.dns.settings import Guard, Records, Settings
from hamail.services.vip.provider.api import ProviderError


class NameClaim:
    """A group's claim to its names in the DNS.

    The constructor reads the names, and changes nothing. All methods raise CommandFailed.
    """

    def __init__(self, cluster: ControlClient, group: str) -> None:
        state = cluster.state()
        spec = state.spec.groups[group]
        parts = GroupParts(spec)
        if not parts.dns_names:
            raise CommandFailed(ExitCode.USAGE, f"{group} has no resource with the agent {DNS_AGENT}")
        self._guard = Guard(cluster=state.spec.name, group=group, epoch=state.group(group).epoch)
        self._has_far_copy = parts.far_copy is not None
        self._own_addresses = set()
        for node in spec.nodes:
            self._own_addresses |= {str(ip_address(address)) for address in state.spec.nodes[node].public_addresses}
        # The agent leaves a name alone that may point at the far copy, so the claim itself must move such a name.
        self._new_addresses: tuple[str, ...] = ()
        owner = state.group(group).owner
        if owner and self._has_far_copy:
            self._new_addresses = tuple(state.spec.nodes[owner].public_addresses)
        # This maps the settings of each hamail:dns resource to the names to take, with their present records.
        self._to_claim = {}
        for resource in parts.dns_names:
            settings = Settings.of(resource.parameters)
            self._to_claim[settings] = self._read_foreign_names(settings)
        jobs = [job for job in cluster.status().jobs if job.group == group]
        self._far_copy_has_taken_over = any(job.far and job.far.mode.has_taken_over for job in jobs)

    def _read_foreign_names(self, settings: Settings) -> dict[str, Records]:
        """Return the names that have another holder or, if there is a far copy, point outside the group's nodes."""
        try:
            records_by_name = zone.read(settings)
        except ProviderError as error:
            raise CommandFailed(ExitCode.NOT_DONE, error.reason, "This needs root on a mail server") from None
        foreign = zone.held_by_others(records_by_name, self._guard)
        for name, records in records_by_name.items():
            if self._has_far_copy and not records.addresses <= self._own_addresses:
                foreign[name] = records
        return foreign

    def _foreign_names(self) -> dict[str, Records]:
        return {name: records for names in self._to_claim.values() for name, records in names.items()}

    @property
    def holders(self) -> dict[str, str]:
        """The present holder of each name that the claim would take."""
        holders = {}
        for name, records in self._foreign_names().items():
            foreign_guards = [guard for guard in records.guards if not self._guard.may_replace(guard)]
            if foreign_guards:
                holders[name] = foreign_guards[0].holder
            else:
                holders[name] = f"the server at {' and '.join(sorted(records.addresses))}"
        return holders

    def refuse_to_take_from_far_copy(self) -> None:
        for records in self._foreign_names().values():
            if self._far_copy_has_taken_over or any(guard.far for guard in records.guards):
                raise CommandFailed(
                    ExitCode.REFUSED,
                    "the far copy may have mail that this cluster lacks",
                    "Bring it home: hamailctl far merge. If it is permanently lost: --force",
                )

    def carry_out(self) -> None:
        """Take the names. One whose guard has changed since it was read is not taken."""
        try:
            for settings, seen in self._to_claim.items():
                zone.claim(settings, self._guard, self._new_addresses, force=True, seen=seen)
        except ProviderError as error:
            raise CommandFailed(ExitCode.FAILED, error.reason) from None
