"""What follows from a far server's test: for a takeover, for the facts of `status`, and for a drill."""

import errno
import ipaddress
import socket
from concurrent.futures import Future
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from hamail.admin.procedure.exit_codes import ExitCode
from hamail.core.model.jobs import FarFacts
from hamail.disaster_recovery.far_copy import names, recovery, takeover_test
from hamail.disaster_recovery.far_copy.readiness import examination, expectation, periodic_test, reach, surroundings
from hamail.disaster_recovery.far_copy.readiness.messages import Readiness
from hamail.disaster_recovery.far_copy.state import Mode
from hamail.services.postfix.settings import PostfixInstance
from hamail.system.errors import HamailError, SetupError
from tests.unit.disaster_recovery.far_copy.sites import FAR_ADDRESS, HOME_ADDRESS, SERVER, exit_code

ADVANCE = periodic_test.RegularTest.advance  # `Sites` replaces it.
USERS = {"ann": None}


def test_a_failed_rehearsal_opens_no_port_and_moves_no_name(sites):
    sites.as_copy().rehearsal_failures = ["550"]
    before = sites.snapshot()
    assert exit_code(sites.take_over) == ExitCode.REFUSED
    assert sites.snapshot() == before and sites.state.mode is Mode.COPY


def test_a_rehearsal_that_cannot_run_is_a_flaw_but_holds_up_no_takeover(monkeypatch):
    def fail(_expected, _numbers):
        raise HamailError("no namespaces")

    monkeypatch.setattr(examination.rehearsal, "rehearse", fail)
    found = examination.rehearse(None)
    assert found.flaws and not found.failures


def test_the_names_move_only_once_a_test_mail_has_arrived(sites):
    sites.as_copy().live_failures = ["451"]
    assert exit_code(sites.take_over) == ExitCode.FAILED
    with pytest.raises(SetupError):
        sites.run_recovery()
    assert sites.zone.addresses == [HOME_ADDRESS] and sites.facts().takeover_unfinished
    sites.live_failures = []
    sites.run_recovery()
    assert sites.zone.addresses == [FAR_ADDRESS] and not sites.facts().takeover_unfinished


def test_the_recovery_does_not_send_one_test_mail_after_another(sites):
    sites.as_copy().live_failures = ["451"]
    exit_code(sites.take_over)
    sites.live_failures = []
    sites.state.test_mail_file.touch()
    with pytest.raises(SetupError):
        takeover_test.require_passed(sites.state)


def test_a_damaged_list_of_test_mails_holds_up_no_takeover(sites):
    sites.as_copy().state.test_mail_file.write_bytes(b"{")
    assert takeover_test._noted_test_mails(sites.state) == {}


def test_a_damaged_record_of_the_store_is_named(sites):
    state = sites.as_copy().state
    file = state.store_record_files(state.plan)[0]
    file.write_bytes(b"{")
    with pytest.raises(SetupError) as raised:
        state.store_record()
    assert str(file) in raised.value.reason


def test_force_moves_the_names_and_reports_the_failure(sites):
    sites.as_copy().rehearsal_failures = sites.live_failures = ["550"]
    assert sites.take_over(force=True).failures == ["550"]
    assert sites.zone.addresses == [FAR_ADDRESS] and not sites.facts().takeover_unfinished


def test_force_outlasts_the_command_but_not_the_takeover(sites):
    sites.as_copy().live_failures = ["550"]
    sites.zone.is_reachable = False
    assert exit_code(lambda: sites.take_over(force=True)) == ExitCode.FAILED
    sites.zone.is_reachable = True
    assert recovery.recover(sites.state) and sites.zone.addresses == [FAR_ADDRESS]
    sites.zone.addresses = [HOME_ADDRESS]
    assert exit_code(sites.take_over) == ExitCode.FAILED
    with pytest.raises(SetupError):
        recovery.recover(sites.state)
    assert sites.zone.addresses == [HOME_ADDRESS]


@pytest.mark.parametrize("secondary", [None, [HOME_ADDRESS]])
def test_a_takeover_names_a_name_server_that_has_not_followed(sites, secondary):
    sites.as_copy().zone.secondary = secondary
    assert bool(sites.take_over().name_servers_behind) == bool(secondary)


def test_a_private_address_replaces_no_public_one(sites):
    sites.as_copy()
    with pytest.raises(SetupError):
        names.refuse_private_addresses(sites.cluster.state(), sites.store.group, "10.8.0.2")
    sites.state.save_plan(replace(sites.state.plan, addresses=["10.8.0.2"]))
    assert list(surroundings.name_problems(sites.state))
    assert exit_code(sites.take_over) == ExitCode.FAILED and sites.zone.addresses == [HOME_ADDRESS]
    sites.zone.addresses = ["10.0.0.1"]
    assert not list(surroundings.name_problems(sites.state))


@pytest.mark.parametrize(
    ("interface", "main_site", "is_named"),
    [("eth1", "198.51.100.1", True), ("eth1", "10.5.0.1", False), ("docker0", "198.51.100.1", False)],
)
def test_mynetworks_must_not_trust_the_far_server_s_neighbours(sites, monkeypatch, interface, main_site, is_named):
    sites.as_copy()
    addresses = [ipaddress.ip_interface(text) for text in ("10.5.0.7/16", "fd00:5::7/64")]
    monkeypatch.setattr(type(sites.far), "interfaces", {interface: addresses})
    monkeypatch.setattr(surroundings.postfix, "read_trusted_networks", lambda *_: "hash:/x 10.5.0.7 [fd00::]/16")
    assert bool(list(surroundings.trusted_strangers(sites.state, main_site))) == is_named


@pytest.mark.parametrize(
    ("error", "is_hidden"),
    [(ConnectionRefusedError(), False), (TimeoutError(), True), (OSError(errno.ENETUNREACH, ""), False)],
)
def test_only_a_silent_port_counts_as_hidden(monkeypatch, error, is_hidden):
    def connect(*_):
        raise error

    monkeypatch.setattr(socket, "create_connection", connect)
    monkeypatch.setattr(reach, "ports_by_purpose", lambda _: [[25], []])
    assert len(list(reach.problems(None, [FAR_ADDRESS]))) == is_hidden


def test_a_main_site_whose_postfix_is_down_expects_nothing_less(tmp_path):
    postfix = SimpleNamespace(instance=PostfixInstance("/etc/postfix", {"queue_directory": str(tmp_path)}))
    with pytest.raises(HamailError):
        expectation._accepted([postfix], ["ann@example.test"])


class Regular:
    """A regular test whose clock and results are in the test's hands."""

    def __init__(self, patch):
        self.now_s = 100.0
        self.runs = []
        patch.setattr(periodic_test, "boottime_s", lambda: self.now_s)
        self._test = periodic_test.RegularTest(None, SERVER)
        self._test._pool = SimpleNamespace(submit=self._submit)
        self.after(0)

    def _submit(self, *_):
        self.runs.append(Future())
        return self.runs[-1]

    def after(self, seconds):
        self.now_s += seconds
        ADVANCE(self._test, USERS, USERS)
        return self._test.added_to(FarFacts())


@pytest.fixture
def testing(monkeypatch):
    return Regular(monkeypatch)


def test_a_problem_is_reported_and_tested_again_sooner(testing):
    assert testing.after(1) == FarFacts()
    testing.runs[0].set_result(Readiness())
    assert testing.after(1).tested_ms and not testing.after(periodic_test.RETRY_S).unfit and len(testing.runs) == 1
    testing.after(periodic_test.EVERY_S)
    testing.runs[1].set_result(Readiness(flaws=["key"]))
    assert testing.after(1).unfit == "key"
    assert testing.after(periodic_test.RETRY_S).unfit == "key" and len(testing.runs) == 3


@pytest.mark.parametrize("error", [None, SetupError("gone"), KeyError("bug")], ids=["hangs", "fails", "crashes"])
def test_a_result_counts_for_less_than_ten_minutes(testing, error):
    testing.runs[0].set_result(Readiness())
    testing.after(0)
    testing.after(periodic_test.EVERY_S)
    if error:
        testing.runs[1].set_exception(error)
    assert not testing.after(1).unfit
    assert testing.after(540 - periodic_test.EVERY_S).unfit


@pytest.fixture
def drilled(sites, monkeypatch):
    return sites.as_copy().for_a_drill(monkeypatch)


def change_facts(sites, **facts):
    (job,) = sites.cluster.jobs
    sites.cluster.jobs = [replace(job, far=replace(job.far, **facts))]


@pytest.mark.parametrize(
    "spoil",
    [
        lambda sites: sites.rehearsal_failures.append("550"),
        lambda sites: setattr(sites.zone, "is_reachable", False),
        lambda sites: sites.broken_at.add("test"),
        lambda sites: change_facts(sites, good_ms=0),
        lambda sites: change_facts(sites, good_ms=-400_000),
        lambda sites: change_facts(sites, lacking="ann"),
    ],
    ids=["refuses", "dns", "down", "incomplete", "behind", "lacking"],
)
def test_a_drill_fails_and_is_recorded(drilled, spoil):
    spoil(drilled)
    assert drilled.drill().problems
    assert [record.verdict for record in drilled.drills] == ["failed"]


def test_there_is_no_drill_after_a_takeover(drilled):
    change_facts(drilled, taken_over=True)
    assert exit_code(drilled.drill) == ExitCode.REFUSED and not drilled.drills


def test_the_far_server_s_answer_cannot_control_a_terminal(drilled):
    drilled.forged["test"] = lambda _: Readiness(failures=["\x1b[2J"], delivered=["\x1b[2J"])
    report = drilled.drill()
    assert report.problems and "\x1b" not in "".join(report.problems + report.delivered)
