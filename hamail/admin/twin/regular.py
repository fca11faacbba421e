"""Compares this server with another one of a running cluster, and copies or dismisses (accepts) the differences.

This server is usually a spare, and the other one the active node. After a move, the active node also compares itself
with the former one. This serves automatic sync, hamaild's regular check and `hamailctl sync machine`.
"""

from collections.abc import Callable, Collection
from functools import partial

from msgspec.structs import replace

from hamail.admin.procedure import runner
from hamail.admin.ssh import peers
from hamail.admin.sync import automatic, conflicts
from hamail.admin.sync.grants import Grants
from hamail.admin.sync.messages import Version, Versions
from hamail.admin.sync.peers import STATE
from hamail.admin.sync.server import Server
from hamail.admin.twin import changes, differences, dismissals, firewall, jobs, survey
from hamail.admin.twin.host_names import counterparts
from hamail.admin.twin.messages import PACKAGE, USER, Difference, Health, Inventory, Order, Remedy, Report
from hamail.admin.twin.named_paths import RULES_OF_USER
from hamail.admin.twin.original import Original
from hamail.admin.twin.twin import OtherRelease, Twin
from hamail.api.client import ControlClient
from hamail.core.model.rehearsals import Finding, Verdict
from hamail.services.base.setup_host import Machine
from hamail.system import locks
from hamail.system.errors import HamailError, SetupError
from hamail.system.packages import package_manager

LOCK = STATE / "twin.lock"
LOCK_WAIT_S = 600  # Another copy may be installing packages.


class Comparison:
    """This server's comparison with the `source` of an order. The methods raise HamailError or OSError."""

    def __init__(self, machine: Machine, here: Server, group: str, source: str = "") -> None:
        spec = here.state.spec
        owner = here.state.group(group).owner if group in spec.groups else None
        source = source or owner or here.name
        if source == here.name or owner not in (source, here.name):
            raise SetupError(f"{here.name} is not a spare of {group} now")
        here.require_admitted(source)
        address = spec.nodes[source].address
        own_addresses = counterparts(spec.nodes[source], spec.nodes[here.name])
        self.twin = Twin(machine, here.name, partial(peers.send, source, address), own_addresses)
        self._machine = machine
        self._this_server = partial(Original, machine, here, source)
        self._is_active = owner == here.name
        self.history = self._this_server().history

    def differences(self, copied: Collection[str] = ()) -> list[Difference]:
        """Survey both servers, record on both which items are equal, and return the others.

        The active node decides the scope. The `copied` items count as equal unless they are still listed.
        """
        own: Inventory | None = self._this_server().inventory() if self._is_active else None
        theirs = self.twin.look_at_original(with_history=True, scope=own.scope if own else None)
        if theirs.versions is None:  # It runs hamail 0.5.0, or dpkg is at work there.
            self.twin.pasts = {}
            return self.twin.differences()
        scope = own.scope if own else theirs.scope
        own = own or self._this_server(scope).inventory()
        ours = survey.note(self._machine, self.history, own, scope, also=theirs.versions)
        self.twin.pasts = changes.between(theirs, own, ours)
        found = self.twin.differences()
        # An item may keep another digest here although nothing differs, as an administrator's account does.
        arrived = {*copied, *(name for name, past in self.twin.pasts.items() if past.changed_on != "here")}
        arrived -= {difference.name for difference in found}
        dismissed = [*theirs.dismissed, *dismissals.read(self._machine)]
        self._agree(theirs.versions, ours, {name for name in arrived if not dismissals.covers(dismissed, name)})
        return found

    def _agree(self, theirs: Versions, ours: Versions, arrived: set[str]) -> None:
        equal = (name for name in theirs.keys() & ours.keys() if theirs[name].digest == ours[name].digest)
        names = [
            name for name in {*equal, *arrived} & theirs.keys() & ours.keys() if theirs[name].seen != ours[name].seen
        ]
        if names:
            self.twin.agree({name: conflicts.merged(theirs[name], ours[name]) for name in names})
            survey.agree(self.history, {name: _with_past_of(theirs[name], ours[name]) for name in names})


def _with_past_of(theirs: Version, ours: Version) -> Version:
    return Version(ours.digest, conflicts.merged(theirs, ours).seen, ours.mtime_s, theirs.is_from_active)


def compare_with_active_node(machine: Machine, cluster: ControlClient, me: str, group: str) -> Finding:
    """Return whether this spare is a twin of the group's active node. Raises HamailError or OSError.

    A move may end this at any moment, so the copying is left to automatic sync.
    """
    found = Comparison(machine, Server(me, cluster), group).differences()
    if any(difference.is_urgent or difference.goes_back for difference in found):
        automatic.wake_file().touch()
    return Finding(verdict=Verdict.FAILED if found else Verdict.PASSED, why=differences.summary(found))


def settle(machine: Machine, here: Server, order: Order) -> Report:
    """Carry out an order on this server, and return what remains. Raises HamailError or OSError."""
    comparison = Comparison(machine, here, order.group, order.source)
    twin = comparison.twin
    grants = Grants(here.state, [order.group])
    if not (order.copy or order.dismiss or order.is_automatic):
        return Report(differences=comparison.differences())
    with locks.locked(LOCK, wait_s=LOCK_WAIT_S):
        if order.is_automatic and package_manager.is_changing_packages():
            return Report(is_postponed=True)
        if order.dismiss:
            twin.dismiss(order.dismiss)
        try:
            found = comparison.differences()
        except OtherRelease:
            if order.is_automatic:  # The step twin names the releases.
                return Report()
            raise
        # Skip the names that no longer differ, and those that only the administrator can correct.
        names = [each.name for each in found if each.name in order.copy and each.remedy is not Remedy.BY_HAND]
        health = Health()
        if order.is_automatic:
            if any(difference.is_automatic for difference in found):
                health = _health(twin, order, here, grants)
            names = _automatic_names(twin, found, health)
        if names:
            with comparison.history.copying():
                _copy(twin, names, here)
            tried = {each.name: twin.pasts[each.name] for each in found if each.is_automatic}
            found = [_unless_new(each, tried, twin) for each in comparison.differences(copied=names)]
    has_more = any(each.is_automatic and not each.is_urgent for each in found)
    is_postponed = has_more or twin.original.is_busy or bool(health.why_changes_wait)
    return Report(differences=found, warnings=twin.warnings, is_postponed=is_postponed)


def _health(twin: Twin, order: Order, here: Server, grants: Grants) -> Health:
    # A command such as `join` may be changing this spare. On the active node, a command may have given this very order.
    if not order.source and locks.is_locked(runner.RUN / "machine.lock"):
        return Health(why_changes_wait=f"another command is at work on {here.name}", holds_accounts=True)
    health = twin.ask_health()
    why = grants.why_outdated(here.client, must_be_active=True)
    return Health(why_changes_wait=why, holds_accounts=True) if why else health


def _unless_new(difference: Difference, tried: changes.Pasts, twin: Twin) -> Difference:
    """A change that has become due during the copy has not failed, and so is not urgent. The next attempt takes it."""
    if not difference.is_automatic:
        return difference
    before = tried.get(difference.name)
    return replace(difference, is_urgent=before is not None and before.theirs == twin.pasts[difference.name].theirs)


def _automatic_names(twin: Twin, found: list[Difference], health: Health) -> list[str]:
    """Return what travels now. While the original fails its users, only what concerns people does, or nothing."""
    names = [difference.name for difference in found if difference.is_automatic]
    if not names:
        return []
    if health.why_changes_wait:
        twin.warnings.append(health.why_changes_wait)
        return [] if health.holds_accounts else [name for name in names if _concerns_people(twin, name)]
    # The new programs may need their empty folders.
    places = {place.path for place in twin.original.places} - twin.original.items.keys()
    unjudged = (each.name for each in found if each.remedy is Remedy.COPY and each.name not in twin.pasts)
    return [*names, *(name for name in unjudged if name in places)]


def _concerns_people(twin: Twin, name: str) -> bool:
    """True for a person's account, and for the removal of a user's rule of delivery or of a cron job.

    No service fails because of these. A new rule or job may need a program that is being held back.
    """
    if name.startswith(USER):
        return not twin.is_system_user(name)
    is_rule_or_job = bool(RULES_OF_USER.fullmatch(name)) or jobs.is_job(name)
    return is_rule_or_job and twin.pasts[name].is_removal


def _copy(twin: Twin, names: list[str], here: Server) -> None:
    """Make the named items equal to the original's. A step that fails does not keep the others from running."""

    def attempt(step: Callable[[list[str]], object]) -> None:
        try:
            step(names)
        except (HamailError, OSError) as error:
            twin.warnings.append(str(error))

    def runs_a_group() -> bool:
        here.state = here.client.state()  # A group may have arrived in the meantime.
        return any(group.owner == here.name for group in here.state.groups.values())

    for step in (twin.disable_units, twin.remove_packages, twin.copy_package_sources):
        attempt(step)
    has_packages = any(name.startswith(PACKAGE) for name in names)
    before = [difference.name for difference in twin.differences(is_new=True)] if has_packages else []
    attempt(twin.install_packages)
    # The packages have brought users, settings and units of their own. But on an active node, what has changed in the
    # meantime may be the administrator's work.
    if twin.has_installed and not runs_a_group():
        names += differences.brought_by_packages(before, twin.differences(is_new=True))
    for step in (twin.add_users, twin.add_host_names, twin.copy_files, twin.create_places):
        attempt(step)
    is_serving = runs_a_group()
    if firewall.NAME in names and is_serving:
        twin.warnings.append("A group is active there, so the firewall has stayed")
    elif firewall.NAME in names:
        twin.copy_firewall(here.state.spec.nodes[here.name].port)
    attempt(twin.start_units)
    attempt(lambda _: twin.reload_services() if is_serving else twin.restart_services())
