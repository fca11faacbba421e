"""A configuration in which a job could hold up its group is refused."""

import pytest

from hamail.config.cluster import parse_cluster
from hamail.config.problem import ConfigError
from hamail.core.forecast.node_model import can_serve_without
from hamail.core.model.resource_kinds import essential_resources, service_resources
from tests import ROOT

SAMPLE = (ROOT / "etc/cluster.toml").read_text()
JOB = '\n[groups.mail.resources.purge]\nagent = "hamail:job"\nparameters = { unit = "purge", at = "03:30" }\n'
UNIT = '[groups.mail.resources.other]\nagent = "hamail:systemd"\n'
BARE = '\n[groups.bare]\nnodes = ["n1", "n2"]\n'


def test_a_job_is_neither_critical_nor_a_service():
    resources = parse_cluster(SAMPLE + JOB, "test").groups["mail"].resources
    assert not next(one for one in resources if one.name == "purge").critical
    assert "purge" not in service_resources(resources) | essential_resources(resources)
    assert not can_serve_without(tuple(one for one in resources if one.name != "postfix"), "dovecot")


@pytest.mark.parametrize(
    ("text", "key"),
    [
        (JOB + "critical = true", "purge.critical"),
        (JOB.replace(', at = "03:30"', ""), "purge.parameters"),
        (JOB.replace("at =", 'every = "1h", at ='), "purge.parameters"),
        (JOB + UNIT + 'after = ["purge"]', "other.after"),
        (JOB + UNIT + 'parameters = { unit = "purge.service" }', "purge.parameters.unit"),
        (BARE + JOB.replace(".mail.", ".bare."), "groups.bare.resources.purge"),
    ],
)
def test_it_is_refused(text, key):
    with pytest.raises(ConfigError) as refused:
        parse_cluster(SAMPLE + text, "test")
    assert any(f"{key}: " in str(problem) for problem in refused.value.problems)
