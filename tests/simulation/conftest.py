import pytest
import structlog

from simulator.logs.quiet import quiet


@pytest.fixture(autouse=True)
def no_log_lines():
    before = structlog.get_config()
    quiet()
    yield
    structlog.configure(**before)
