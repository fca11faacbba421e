"""An upgrade stops an executor only if its status says that it holds nothing."""

from types import SimpleNamespace

import pytest

from hamail.daemon import package_hooks
from hamail.executor.executor import Executor


@pytest.mark.parametrize("groups", [(), ("mail",), ("nothing",), ("nothing-else", "mail")])
def test_the_status_of_the_executor_is_understood(monkeypatch, groups):
    held = {
        name: SimpleNamespace(state="up", epoch=3, spec=SimpleNamespace(name=name, is_single=False)) for name in groups
    }
    executor = SimpleNamespace(
        _core=SimpleNamespace(held=held, memory=SimpleNamespace(maintenance=False)),
        watchdog=SimpleNamespace(status=lambda: SimpleNamespace(armed=True)),
    )
    monkeypatch.setattr(
        package_hooks.programs, "run", lambda *_, **__: SimpleNamespace(stdout=Executor.status_line(executor))
    )
    assert bool(package_hooks.groups_from_unit_status()) == bool(groups)
