"""doctor judges the settings that the monitor has noted in a stack's containers."""

import pytest
from msgspec.structs import replace

from hamail.core.model.machine_facts import ProgramFacts
from hamail.services.base.checks import Verdict
from hamail.services.containers import inner_settings
from tests.unit.admin.doctor.support import SPEC, findings, machine, opinions, report, resource

GOOD = {"mail_fsync": "always", "soft_bounce": "no", inner_settings.FORGETFUL: ""}


@pytest.mark.parametrize(
    ("changed", "verdicts"),
    [
        ({}, set()),
        ({"mail_fsync": "optimized"}, {Verdict.WARN}),
        ({"mail_fsync": "never"}, {Verdict.FAIL}),
        ({"soft_bounce": "yes"}, {Verdict.WARN}),
        ({inner_settings.FORGETFUL: "redis"}, {Verdict.WARN}),
        ({inner_settings.PROBLEM: "doveconf has failed"}, {Verdict.UNKNOWN}),
    ],
    ids=str,
)
def test_the_settings_in_the_containers_are_judged(changed, verdicts):
    spec = replace(SPEC, groups={"mail": replace(SPEC.groups["mail"], resources=(resource("containers", ports="25"),))})
    programs = {inner_settings.FACTS: ProgramFacts(settings=GOOD | changed)}
    found = findings(spec=spec, reports={"n1": report("n1", machine("n1", programs=programs))})
    assert {result.verdict for result in opinions("containers-settings", found)} == {Verdict.OK, *verdicts}
