"""Requests that only read or check are bounded, and never keep root waiting."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from hamail.api import http_server
from hamail.api.http_server import ApiError
from hamail.api.server import server
from hamail.config import in_child
from hamail.config.cluster import parse_cluster
from hamail.config.problem import PROBLEMS_MAX, ConfigError
from hamail.system.tasks import Supervisor
from tests import ROOT

EXAMPLE = (ROOT / "etc/cluster.toml").read_text()


def request(path, method="GET"):
    return SimpleNamespace(method=method, path=f"/v1/{path}", read=lambda: asyncio.sleep(0))


async def test_a_second_check_is_refused_even_after_the_first_client_has_left_but_root_gets_through():
    limits, begun, finish = server.ReadOnlyThrottle(tasks := Supervisor()), asyncio.Event(), asyncio.Event()

    async def slow(_):
        begun.set()
        await finish.wait()
        return http_server.Response()

    async def quick(_):
        return http_server.Response()

    first = asyncio.create_task(limits.answer(request("config/check", "POST"), slow, root=False))
    await begun.wait()
    first.cancel()
    for path in ("config/check", "nodes/check"):
        with pytest.raises(ApiError) as refused:
            await limits.answer(request(path, "POST"), quick, root=False)
        assert refused.value.problem.code == "busy"
    assert await asyncio.gather(*(limits.answer(request("config/check", "POST"), quick, root=True) for _ in range(2)))
    assert await limits.answer(request("status"), quick, root=False)
    finish.set()
    await tasks.wait()


@pytest.mark.parametrize("root", [True, False])
async def test_the_loop_turns_and_rests_between_any_two_requests(root):
    limits = server.ReadOnlyThrottle(Supervisor())
    loop = asyncio.get_running_loop()
    times = []

    async def costly(_):
        times.append(loop.time())
        time.sleep(0.005)
        return http_server.Response()

    await asyncio.gather(*(limits.answer(request("history"), costly, root=root) for _ in range(5)))
    assert times[-1] - times[0] >= 4 * 0.005 * (2 if root else 5)


def test_reading_stops_after_a_hundred_problems():
    with pytest.raises(ConfigError) as refused:
        parse_cluster(EXAMPLE + "".join(f"k{i}=1\n" for i in range(1000)), "given")
    assert len(refused.value.problems) == PROBLEMS_MAX + 1


@pytest.mark.slow
def test_a_long_text_is_read_by_a_child_with_the_same_result(monkeypatch):
    monkeypatch.setattr(in_child, "parse_cluster", None)
    text = EXAMPLE + "#\n" * in_child.SHORT_CHARS
    assert in_child.parse_in_child(text, "given") == parse_cluster(text, "given")
    found = []
    for parse in (in_child.parse_in_child, parse_cluster):
        with pytest.raises(ConfigError) as refused:
            parse(text + "nonsense = 1\n", "given")
        found.append(refused.value.problems)
    assert found[0] == found[1]
