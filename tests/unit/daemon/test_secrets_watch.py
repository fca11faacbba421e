"""hamaild writes the answers of hamail-secrets into the log, and only when they change."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from hamail.core.model.protection import SecretFacts
from hamail.core.state.apply import apply
from hamail.daemon.watch.secrets import SOCKET_NAME, SecretsWatch
from tests.unit.admin.protect.kit import CHAT, PLAIN, Log

FACTS = SecretFacts(machine="n3", has_restic=True)


class Shell:
    def __init__(self):
        self.engine = SimpleNamespace(me="n3", state=Log(PLAIN + CHAT).state, caught_up=True, fatal_problem="")
        self.proposed = 0
        self.commits = True

    def health(self):
        return SimpleNamespace(leader="n2")

    def time_ms(self):
        return 1

    def propose(self, command, done):
        self.proposed += 1
        if self.commits:
            self.engine.state, _ = apply(self.engine.state, self.engine.state.applied + 1, command)
        done(None)

    @property
    def record(self):
        return self.engine.state.node("n3").machine


@pytest.fixture
async def folder(tmp_path):
    async def answer(reader, writer):
        await reader.readline()
        writer.write(msgspec.json.encode(FACTS) + b"\n")
        writer.close()

    async with await asyncio.start_unix_server(answer, tmp_path / SOCKET_NAME):
        yield tmp_path


async def test_a_delivery_outlasts_a_lost_entry_and_a_restart_but_not_a_rejection(folder):
    shell = Shell()
    channel = shell.engine.state.spec.notify.channels["chat"]
    watch = SecretsWatch(shell, folder)
    watch.on_delivery(channel, True)
    shell.commits = False
    assert await watch.refresh()
    shell.commits = True
    assert not await watch.refresh()
    restarted = SecretsWatch(shell, folder)
    assert not await restarted.refresh()
    assert (shell.record.secrets, list(shell.record.delivered), shell.proposed) == (FACTS, ["chat"], 2)
    restarted.on_delivery(channel, False)
    await restarted.refresh()
    assert not shell.record.delivered


async def test_nothing_is_proposed_without_an_answer_or_before_the_node_has_caught_up(folder):
    shell = Shell()
    assert await SecretsWatch(shell, folder / "elsewhere").refresh()
    shell.engine.caught_up = False
    assert await SecretsWatch(shell, folder).refresh()
    assert not shell.proposed
