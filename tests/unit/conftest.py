"""Loads the shared fixtures until each folder of tests has a conftest.py of its own."""

from tests.unit.agents_fixtures import *  # noqa: F403
from tests.unit.cli_fixtures import *  # noqa: F403
from tests.unit.daemon_fixtures import *  # noqa: F403
from tests.unit.executor_fixtures import *  # noqa: F403
from tests.unit.pki_fixtures import *  # noqa: F403
from tests.unit.setup_fixtures import *  # noqa: F403
from tests.unit.transport_fixtures import *  # noqa: F403
