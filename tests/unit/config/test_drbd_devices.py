"""A file system on DRBD needs the agent that keeps an old copy from being mounted."""

import re

import pytest

from hamail.config import ConfigError, parse_cluster
from tests.unit.config.samples import GOOD


@pytest.mark.parametrize("device", ["/dev/drbd0", "/dev/drbd/by-res/r0/0"])
def test_a_file_system_on_unmanaged_drbd_is_refused(device):
    with pytest.raises(ConfigError) as refused:
        parse_cluster(re.sub(r'device = "[^"]+"', f'device = "{device}"', GOOD), "cluster.toml")
    (problem,) = refused.value.problems
    assert f"{device} is a DRBD device" in problem.reason
