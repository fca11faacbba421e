"""Today's profile, or the ones that HAMAIL_PROFILES names, on the release that HAMAIL_LAB_SUITE names."""

import datetime
import os

import pytest

from tests.cluster.conftest import NAME, missing
from tests.lab import profile
from tests.lab.lab import Missing
from tests.profiles.journey import STEPS, started

TODAY = profile.of_the_day(datetime.datetime.now(datetime.UTC).date())
CHOSEN = os.environ.get("HAMAIL_PROFILES", TODAY).split()


@pytest.mark.lab
@pytest.mark.alone
@pytest.mark.parametrize("name", CHOSEN)
def test_from_one_server_to_a_pair_and_back(name: str) -> None:
    try:
        with started(f"{NAME[:7]}p", profile.load(name)) as journey:
            for step in STEPS:
                getattr(journey, step)()
    except Missing as error:
        missing(error)
