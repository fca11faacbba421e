"""Runs on a far server the regular test of whether it could take over.

That is a rehearsal, the test that a spare gets, and checks of its disk, ports, network and access to the DNS.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial

from msgspec.structs import replace

from hamail.admin.sync import trial
from hamail.admin.sync.server import services_of
from hamail.disaster_recovery.far_copy import keeper, own_tree
from hamail.disaster_recovery.far_copy.containers.services import StackServices
from hamail.disaster_recovery.far_copy.readiness import expectation, rehearsal, surroundings
from hamail.disaster_recovery.far_copy.readiness.messages import Expectation, Readiness
from hamail.disaster_recovery.far_copy.sending.units import OTHER_FILES
from hamail.disaster_recovery.far_copy.state import FarState
from hamail.system.errors import HamailError


def examine(state: FarState, main_site: str, expected: Expectation) -> Readiness:
    """Test this server. `main_site` is the address that the request has come from. Raises HamailError or OSError."""
    with state.locked_as_copy():
        readiness = try_containers(state) if state.plan.is_stack else _examine_programs(state, main_site, expected)
        if not expected.is_drill:
            expectation.RECORD.write(state.expectation_file, with_best_mailbox_first(expected, readiness))
    readiness.flaws += _results(partial(surroundings.name_problems, state))
    return readiness


def _examine_programs(state: FarState, main_site: str, expected: Expectation) -> Readiness:
    readiness = rehearse(expected)
    readiness.flaws += _results(
        partial(flaws_of_a_spare, state),
        partial(surroundings.store_problems, state),
        partial(surroundings.taken_ports, state),
        partial(surroundings.derived_settings, state, expected.mydomains),
        partial(surroundings.trusted_strangers, state, main_site),
    )
    return readiness


def try_containers(state: FarState) -> Readiness:
    """Test all that a stack needs in order to start. Its containers would write into the tree, so they do not run."""
    failures = _results(StackServices(state).obstacles)
    return Readiness(failures=failures, flaws=_results(partial(surroundings.store_problems, state)))


def rehearse(expected: Expectation, numbers: Mapping[str, int] | None = None) -> Readiness:
    """Rehearse a takeover. If that gives no result, report only a flaw, since users may still be served.

    `numbers` has the units that get another state than their newest one.
    """
    try:
        return rehearsal.rehearse(expected, numbers or {})
    except (HamailError, OSError) as error:
        return Readiness(flaws=[f"a takeover cannot be rehearsed, because {error}"])


def with_best_mailbox_first(expected: Expectation, readiness: Readiness) -> Expectation:
    """Return the expectation with the mailboxes first whose test mail has arrived."""
    return replace(expected, mailboxes=list(dict.fromkeys([*readiness.delivered, *expected.mailboxes])))


def _results(*checks: Callable[[], Iterable[str]]) -> list[str]:
    """Run the checks and return their problems. An error of a check counts as a problem."""
    problems: list[str] = []
    for check in checks:
        try:
            problems += check()
        except (HamailError, OSError) as error:
            problems.append(str(error))
    return problems


def flaws_of_a_spare(state: FarState) -> Iterator[str]:
    """Test the mail services' settings as on a spare, and yield the flaws.

    The group's floating addresses and moved folders never come here, so a service that needs one fails this test.
    """
    keeper.check_unit(own_tree.history_of(state), OTHER_FILES)  # The tree may not have the newest tables yet.
    services = [service._replace(addresses="", folders=()) for service in services_of(state.plan.group)]
    for flaw in trial.try_files(services, state.plan.mail_disks, None, uses_storage=True).flaws:
        yield flaw.text
