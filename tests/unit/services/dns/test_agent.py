"""Who may change a name, and when the agent reports that all is well."""

import dns.rcode
import dns.resolver
import msgspec
import pytest

from hamail.core.model.base import FIRST_MANUAL_EPOCH
from hamail.core.model.resource_reports import LEASE_FILE_PREFIX, LeaseTerms
from hamail.services.dns import agent, monitor, zone
from hamail.services.dns.settings import Guard
from hamail.services.vip.provider.api import ProviderError
from tests.unit.services.dns.site import (
    ELSEWHERE,
    FAR,
    GOOD,
    MOVING,
    N1,
    N2,
    NAME,
    PRIMARY,
    SECOND_NAME,
    SERVER,
    ZONE,
)


def test_all_names_follow_a_move_in_one_update(site):
    site.parameters["name"] = f"{NAME} {SECOND_NAME}"
    assert site.start("n1", 1) == GOOD
    assert site.zone.addresses() == N1
    assert site.start("n2", 2) == GOOD
    assert site.primary.changes == 2
    for name in (NAME, SECOND_NAME):
        assert site.zone.addresses(name) == N2  # The IPv6 address of n1 is gone too.
        assert site.zone.guard(name) == Guard("lab", "mail", 2)


def test_a_name_that_is_right_is_not_written_again(site):
    site.start("n1", 1)
    assert site.call("n1", later_s=60) == GOOD
    assert site.primary.changes == 1


def test_a_former_active_node_cannot_take_the_name_back(site):
    site.start("n1", 9)
    site.start("n2", 10)
    assert site.call("n1", later_s=60) == ELSEWHERE
    assert site.start("n1", 9) == ELSEWHERE
    assert site.zone.addresses() == N2


@pytest.mark.parametrize("had_a_guard", [True, False])
@pytest.mark.parametrize("force", [True, False])
def test_an_update_is_refused_if_the_guard_has_changed_since_it_was_read(site, had_a_guard, force):
    if had_a_guard:
        site.start("n1", 1)
    seen = zone.read(site.settings)
    site.start("n2", 2)
    with pytest.raises(ProviderError):
        zone.claim(site.settings, Guard("lab", "mail", 1), FAR, seen=seen, force=force)
    assert site.zone.addresses() == N2
    assert site.zone.guard().epoch == 2


@pytest.mark.parametrize(
    "other",
    [
        "cluster=other group=mail epoch=1",
        "cluster=lab group=web epoch=1",
        "cluster=lab group=mail epoch=99",
        "cluster=lab group=mail epoch=8 takeover=5",
        "cluster=lab group=mail far=oslo",
        "cluster=lab group=mail epoch=damaged",
        "cluster=lab",
    ],
)
def test_a_name_with_another_holder_stays_and_the_others_move(site, other):
    site.parameters["name"] = f"{NAME} {SECOND_NAME}"
    site.zone.set_guard(other)
    site.zone.point(FAR)
    assert site.start("n1", 8) == ELSEWHERE
    assert site.zone.addresses() == FAR
    assert site.zone.addresses(SECOND_NAME) == N1


def test_one_foreign_guard_among_several_is_enough(site):
    site.zone.set(f"_hamail.{NAME}", "TXT", '"cluster=lab group=mail epoch=1"', '"cluster=other group=mail"')
    assert site.start("n1", 8) == ELSEWHERE
    assert site.primary.changes == 0


def test_a_claim_without_addresses_changes_only_the_guard(site):
    site.zone.set_guard("cluster=other group=mail epoch=99")
    site.zone.point(FAR)
    zone.claim(site.settings, Guard("lab", "mail", 1), force=True)
    assert site.zone.guard() == Guard("lab", "mail", 1)
    assert site.zone.addresses() == FAR


def test_a_takeover_by_hand_outranks_the_old_epoch_but_not_the_next(site):
    site.start("n1", 7)
    assert site.start("n2", FIRST_MANUAL_EPOCH + 5) == GOOD
    assert site.call("n1", later_s=60) == ELSEWHERE
    assert site.zone.addresses() == N2
    assert site.start("n1", 8) == GOOD
    assert site.call("n2", later_s=60) == ELSEWHERE
    assert site.zone.addresses() == N1


def test_a_takeover_by_hand_does_not_adopt_the_epoch_of_another_holder(site):
    site.parameters["name"] = f"{NAME} {SECOND_NAME}"
    site.zone.set_guard("cluster=other group=mail epoch=99", SECOND_NAME)
    site.start("n2", FIRST_MANUAL_EPOCH + 5)
    assert site.zone.guard().epoch == 0


def test_a_change_by_hand_is_corrected_only_with_a_renewed_lease(site, monkeypatch):
    monkeypatch.setattr(monitor, "RENEWAL_S", 0.01)
    lease = site.folder / f"{LEASE_FILE_PREFIX}mail"
    lease.write_bytes(msgspec.json.encode(LeaseTerms(epoch=1, requested_ns=0, absent={})))
    assert site.start("n1", 1) == GOOD  # The first update does not wait.
    assert site.call("n1", later_s=60) == GOOD
    site.zone.point(FAR)
    assert site.call("n1", later_s=60) == MOVING
    assert site.zone.addresses() == FAR
    lease.write_bytes(msgspec.json.encode(LeaseTerms(epoch=1, requested_ns=2**62, absent={})))
    assert site.call("n1") == GOOD
    assert site.zone.addresses() == N1


def test_the_servers_are_asked_again_after_the_interval_or_a_change_of_the_parameters(site):
    site.start("n1", 1)
    site.zone.point(FAR)
    assert site.call("n1", later_s=29) == GOOD
    assert site.zone.addresses() == FAR
    assert site.call("n1", later_s=1) == GOOD
    assert site.zone.addresses() == N1
    site.parameters["ttl_s"] = "7"
    assert site.call("n1") == GOOD
    assert zone.read(site.settings)[NAME].ttls_s == {7}


def test_a_node_without_a_public_address_changes_nothing(site):
    del site.public["n1"]
    assert site.start("n1", 1) == ELSEWHERE
    assert site.primary.changes == 0


def test_a_stale_secondary_is_an_alert_once_the_wait_is_over(site):
    site.start("n1", 1)
    site.freeze_secondary()
    assert site.start("n2", 2) == MOVING
    assert site.call("n2", later_s=19) == MOVING
    assert site.call("n2", later_s=1) == ELSEWHERE
    site.secondary = site.zone
    assert site.call("n2") == GOOD
    site.freeze_secondary()
    site.secondary.point(N2 | FAR)
    assert site.call("n2", later_s=60) == MOVING  # The wait begins again, and the earlier agreement is void.


@pytest.mark.parametrize("fault", ["silent", "not authoritative", "no address"])
def test_a_server_without_a_usable_answer_does_not_count_as_agreeing(site, fault):
    site.zone.point(N2)
    site.freeze_secondary()
    if fault == "silent":
        site.secondary = None
    elif fault == "not authoritative":
        site.secondary.is_authoritative = False
    else:
        site.zone.set(f"ns2.{ZONE}", "A")
    assert site.start("n2", 1) == MOVING
    assert site.call("n2", later_s=20) == ELSEWHERE
    site.parameters["name_servers"] = PRIMARY
    assert site.call("n2") == GOOD


def test_one_address_of_a_server_that_answers_is_enough(site):
    site.zone.set(f"ns2.{ZONE}", "AAAA", "::1")
    assert site.start("n1", 1) == GOOD


def test_a_server_that_falls_silent_is_only_a_warning(site):
    site.start("n1", 1)
    site.secondary = None
    assert site.call("n1", later_s=60) == GOOD
    assert site.call("n1", later_s=20) == SERVER
    site.public["n1"] = FAR  # The earlier agreement was about other addresses.
    site.primary.is_down = True
    site.parameters["name_servers"] = "127.0.0.2"
    assert site.call("n1") == ELSEWHERE


def test_an_agreement_from_before_a_start_does_not_count(site):
    site.start("n1", 1)
    site.secondary = None
    assert site.start("n1", 3) == MOVING


def test_the_servers_are_remembered_for_when_the_primary_is_down(site):
    site.start("n1", 1)
    site.primary.is_down = True
    assert site.start("n1", 2) == GOOD
    assert site.call("n1", later_s=20) == SERVER
    assert site.start("n2", 3) == MOVING  # This node knows no server, so nothing confirms its address.
    assert site.call("n2", later_s=20) == ELSEWHERE


def test_a_server_outside_the_zone_is_looked_up_and_remembered(site, monkeypatch):
    site.zone.set(ZONE, "NS", "ns.provider.test.")
    with monkeypatch.context() as patch:
        patch.setattr(dns.resolver, "resolve", lambda _, kind, **__: ["127.0.0.2"] if kind == "A" else [])
        assert site.start("n1", 1) == GOOD
    assert site.start("n1", 2) == GOOD
    site.freeze_secondary()
    site.secondary.point(FAR)
    assert site.call("n1", later_s=60) == MOVING


def test_a_name_that_the_primary_shows_elsewhere_voids_the_agreement(site):
    site.parameters["name_servers"] = "127.0.0.2"
    site.start("n1", 1)
    site.secondary = None
    site.start("n2", 2)
    assert site.call("n1", later_s=60) == ELSEWHERE


def test_servers_that_cannot_be_found_do_not_count_as_agreeing(site):
    site.zone.set(ZONE, "NS")
    assert site.start("n1", 1) == MOVING


@pytest.mark.parametrize(("code", "cause"), [(dns.rcode.REFUSED, ELSEWHERE), (dns.rcode.SERVFAIL, MOVING)])
def test_a_refused_update_is_found_on_the_spare_and_on_the_active_node(site, code, cause):
    assert site.call("n2", "validate-all") == GOOD
    assert site.primary.changes == 0
    site.primary.refusal = code
    assert site.call("n2", "validate-all") == SERVER
    assert site.start("n2", 1) == cause


@pytest.mark.parametrize("fault", ["unsigned", "not authoritative", "alias"])
def test_nothing_is_written_after_an_answer_that_cannot_be_trusted(site, fault):
    if fault == "unsigned":
        site.primary.signs = False
    elif fault == "not authoritative":
        site.zone.is_authoritative = False
    else:
        site.zone.set(NAME, "CNAME", f"other.{ZONE}.")
    assert site.call("n2", "validate-all") == SERVER
    assert site.start("n1", 1) == ELSEWHERE
    assert site.primary.changes == 0


def test_a_wildcard_is_not_taken_for_a_guard(site):
    site.zone.set(f"*.{ZONE}", "TXT", '"v=spf1 -all"')
    assert site.start("n1", 1) == GOOD


def test_only_the_regular_monitor_changes_a_name(site):
    site.epochs["n1"] = 1
    assert site.call("n1", "start") == MOVING
    assert site.call("n1", "stop") == GOOD
    probe = {
        "OCF_RESKEY_name": NAME,
        "OCF_RESKEY_credentials_file": site.parameters["credentials_file"],
        "OCF_RESKEY_addresses": "n1=192.0.2.1",
        "OCF_RESKEY_CRM_meta_on_node": "n1",
        "OCF_RESKEY_CRM_meta_interval": "0",
    }
    assert agent.AGENT.main(["dns", "monitor"], probe) == 7
    assert site.primary.changes == 0
