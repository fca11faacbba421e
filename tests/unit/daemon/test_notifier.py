"""Three real hamailds deliver notifications. hamail-notify is played."""

import asyncio
import contextlib
import json

import jsonschema
import msgspec
import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from hamail.cli.main import cli
from hamail.core.model.cluster_spec import NotifySpec, WebhookChannel
from hamail.core.model.log_commands import ApplyConfig
from hamail.core.model.notifications import (
    NotificationLedger,
    NotifyTestRequest,
    OutboxEntry,
    SendFailureKind,
    SendOrder,
    SendResult,
)
from hamail.core.model.state import Severity
from hamail.daemon import notifier
from hamail.monitoring.alerts.kinds import make_alert
from hamail.monitoring.notify import compose, ledger
from tests.unit.daemon.world import NODES, World
from tools.schemas import schema


class Channel:
    def __init__(self):
        self.sent, self.failing, self.obstacle = [], set(), SendFailureKind.ADDRESS
        self.tried, self.texts = [], {}
        self.answers = {}  # by id: the failure that the message always gets
        self.held = {}  # by id: the receiver confirms the message once this event is set
        self.on_attempt = lambda node, name: None

    def serve(self, node):
        async def answer(reader, writer):
            notification = msgspec.json.decode(await reader.readline(), type=SendOrder).notification
            name = notification.id if notification else ""
            result = SendResult(sent=True)
            self.tried += [name] if name else []
            self.on_attempt(node, name)
            if name in self.held:
                writer.write(msgspec.json.encode(SendResult(error="slow", pending=True)) + b"\n")
                await self.held[name].wait()
            if name in self.answers:
                result = self.answers[name]
            elif name and node in self.failing:  # a check does not see it
                result = SendResult(error=f"refused for {node}", obstacle=self.obstacle)
            elif name == "spam" and notification != compose.without_details(notification):
                result = SendResult(error="looks like spam", obstacle=SendFailureKind.MESSAGE)
            elif name:
                self.sent.append((node, name))
                self.texts[name] = notification.text
            writer.write(msgspec.json.encode(result) + b"\n")
            writer.close()

        return answer


@pytest.fixture
async def channel(world: World, monkeypatch):
    monkeypatch.setattr("hamail.daemon.notifier.EARLY_POLL_S", 0.02)
    monkeypatch.setattr("hamail.daemon.notifier.RETRY_MS", 2)
    monkeypatch.setattr("hamail.monitoring.notify.decide.COORDINATOR_MS", 0)
    channel = Channel()
    async with contextlib.AsyncExitStack() as stack:
        for node in NODES:
            server = await asyncio.start_unix_server(channel.serve(node), world.root / node / "notify.sock")
            await stack.enter_async_context(server)
        await world.until_whole()
        spec = replace(world.spec, notify=NotifySpec(channels={"chat": WebhookChannel(name="chat", url_file="x")}))
        await world.daemons["n1"].backend.submit(ApplyConfig(at_ms=1, spec=spec, source="", expected_revision=1))
        await world.until(lambda: all(daemon.backend.status().notify for daemon in world.daemons.values()))
        yield channel


@pytest.mark.slow
async def test_another_node_steps_in_and_each_message_is_sent_once(world: World, channel: Channel):
    def waiting():
        return [
            [n.id for n in ledger.waiting_notifications(d.notifications.ledger, "chat")] for d in world.daemons.values()
        ]

    witness, channel.failing, channel.obstacle = world.daemons["n3"], set(NODES), SendFailureKind.RECEIVER
    notes = [
        compose.build_test_notification(name, witness.backend.status(), "chat", "n3") for name in ("spam", "one", "two")
    ]
    outbox = {n.id: OutboxEntry(version=v, at_ms=0, notification=n, waiting=("chat",)) for v, n in enumerate(notes)}
    witness.notifications.ledger = NotificationLedger(outbox=outbox)
    witness.notifications.poll()
    await world.until(lambda: waiting() == [["spam", "one", "two"]] * 3)
    await world.until(lambda: any("refused for n3" in a.text for a in witness.backend.status().alerts))
    channel.on_attempt = lambda node, name: (node, name) == ("n3", "spam") and channel.failing.discard("n3")
    await world.until(lambda: waiting() == [[]] * 3)
    assert sorted(channel.sent) == [("n3", "one"), ("n3", "spam"), ("n3", "two")]
    assert channel.texts["spam"] == compose.without_details(notes[0]).text
    await world.until(lambda: not any(witness.backend.status().notify.channels[0].nodes.values()))


@pytest.mark.slow
async def test_notify_test_names_each_node_s_own_error(world: World, channel: Channel, expect_message):
    async def run(*words):
        line = ["--socket", str(world.root / "n2" / "control.sock"), "notify", *words]
        return await asyncio.to_thread(CliRunner().invoke, cli, line)

    channel.failing = {"n3"}
    done = await run("test")
    assert done.exit_code == 1
    results = [line for line in done.output.splitlines() if line.startswith("chat ")]  # without the daemons' log
    assert ["refused for n3" in line for line in results] == [False, False, True]
    expect_message(results, "n1", "n2")
    witness = world.daemons["n3"].notifications
    assert await witness._sender.is_reachable("chat")
    assert witness.view().channels[0].nodes["n3"] == "refused for n3", "a check does not clear what it cannot see"
    for words in (("test", "chat", "--node", "n1"), ("status",)):
        done = await run(*words, "--json")
        body, _ = json.JSONDecoder().raw_decode(done.output, done.output.index('{\n  "schema"'))
        jsonschema.validate(body, schema(f"notify-{words[0]}"))
        assert done.exit_code == 0
    assert (await run("test", "chap")).exit_code == 3


async def test_a_test_waits_until_a_node_knows_a_new_channel(world: World, channel: Channel):
    late = world.daemons["n2"].notifications
    late._sender.configure({})

    def tell_late_node(node, name):
        if name.startswith("test-n3"):
            asyncio.get_running_loop().call_later(0.1, late._sender.configure, late._spec.channels)

    channel.on_attempt = tell_late_node
    await world.daemons["n1"].notifications.send_test(NotifyTestRequest())
    assert sorted(node for node, name in channel.sent if name.startswith("test-")) == list(NODES)


def queue(world, *names):
    """Queue a message for each name. Names in capitals are critical."""
    witness = world.daemons["n3"]
    status, known = witness.backend.status(), witness.notifications.ledger
    for name in names:
        alert = make_alert("group-not-active" if name.isupper() else "no-standby", "mail", "it is broken: the cause")
        note = compose.build_notification(name, status, new=[alert])
        entry = OutboxEntry(version=ledger.next_version(known), at_ms=0, notification=note, waiting=("chat",))
        known = replace(known, outbox=known.outbox | {name: entry})
    witness.notifications.ledger = known
    witness.notifications.poll()


def polled(world, condition):
    def check():
        for daemon in world.daemons.values():
            daemon.notifications.poll()
        return condition()

    return world.until(check)


def backlog(world):
    return {n.id for d in world.daemons.values() for n in ledger.waiting_notifications(d.notifications.ledger, "chat")}


@pytest.mark.slow
async def test_a_slow_receiver_gets_each_message_once_and_a_critical_one_at_once(world: World, channel: Channel):
    confirm = asyncio.Event()
    channel.held = dict.fromkeys(("a", "b", "c", "d", "DOWN"), confirm)
    queue(world, "a", "b", "c", "d")
    await polled(world, lambda: len(channel.tried) >= 3)
    queue(world, "DOWN")
    await polled(world, lambda: len(channel.tried) >= 4)
    assert channel.tried == ["a", "b", "c", "DOWN"], "a slow channel does not take up all of the processes"
    confirm.set()
    await polled(world, lambda: not backlog(world))
    assert channel.tried == ["a", "b", "c", "DOWN", "d"]


@pytest.mark.slow
async def test_an_unconfirmed_message_is_repeated_only_a_few_times(world: World, channel: Channel, monkeypatch):
    monkeypatch.setattr(ledger, "REPEAT_PAUSES_MS", (0, 0, 0, 0))
    lost = SendResult(error="no answer", obstacle=SendFailureKind.RECEIVER, unconfirmed=True)
    channel.answers = {"a": lost, "b": lost}
    queue(world, "a")
    await polled(world, lambda: len(channel.tried) >= 3)
    queue(world, "b")
    await polled(world, lambda: channel.tried.count("b") >= 3)
    assert channel.tried == [*"aaabbb"] and backlog(world) == {"a", "b"}
    del channel.answers["a"]
    queue(world, "c")
    await polled(world, lambda: len(channel.sent) == 2 and not backlog(world))
    assert channel.tried[6:] == ["c", "a", "b"], "each gets a last attempt once the channel works"


@pytest.mark.slow
async def test_messages_pass_those_that_the_receiver_keeps_deferring(world: World, channel: Channel):
    channel.answers = dict.fromkeys("AB", SendResult(error="451", obstacle=SendFailureKind.RECEIVER))
    queue(world, "A", "B", "c", "D")
    await polled(world, lambda: len(channel.sent) == 2)
    assert [name for _, name in channel.sent] == ["D", "c"] and backlog(world) == {"A", "B"}


@pytest.mark.slow
async def test_after_a_repair_the_waiting_messages_have_their_text(world: World, channel: Channel):
    channel.failing, channel.obstacle = set(NODES), SendFailureKind.MESSAGE
    queue(world, "a", "b", "C")
    await polled(world, lambda: all(channel.tried.count(name) >= 3 for name in "abC"))
    channel.failing = set()
    await world.daemons["n1"].notifications.send_test(NotifyTestRequest())
    await polled(world, lambda: not backlog(world))
    assert all("the cause" in channel.texts[name] for name in "abC")


@pytest.mark.slow
async def test_no_node_sends_during_the_pause_that_the_receiver_asked_for(world: World, channel: Channel, monkeypatch):
    channel.answers = {"a": SendResult(error="429", obstacle=SendFailureKind.RECEIVER, retry_after_s=3000)}
    queue(world, "a")
    await polled(world, lambda: channel.tried and not any(d.notifications._busy for d in world.daemons.values()))
    channel.answers = {}
    queue(world, "B")
    await polled(world, lambda: all("B" in d.notifications.ledger.outbox for d in world.daemons.values()))
    await polled(world, lambda: not any(d.notifications._busy for d in world.daemons.values()))
    assert channel.tried == ["a"]
    monkeypatch.setattr(notifier, "boottime_ns", lambda now_ns=notifier.boottime_ns: now_ns() + 3_000_000 * notifier.MS)
    await polled(world, lambda: not backlog(world))
    assert channel.tried[:3] == ["a", "B", "a"]


@pytest.mark.slow
async def test_an_all_clear_that_arrives_after_a_newer_alarm_is_marked(world: World, channel: Channel):
    witness = world.daemons["n3"]
    status, alert = witness.backend.status(), make_alert("service-slow", "mail", "logins are slow", node="n1", where="")
    earlier = replace(status, at_ms=status.at_ms - 60_000)
    over = compose.build_notification("over", earlier, resolved=[alert])
    again = compose.build_notification("again", earlier, new=[replace(alert, severity=Severity.CRITICAL)])
    outbox = {
        n.id: OutboxEntry(version=v, at_ms=0, notification=n, waiting=("chat",)) for v, n in enumerate((over, again))
    }
    witness.notifications.ledger = NotificationLedger(outbox=outbox)
    await polled(world, lambda: len(channel.sent) == 2)
    assert [name for _, name in channel.sent] == ["again", "over"] and channel.texts["again"] == again.text
    assert channel.texts["over"] != over.text and channel.texts["over"].endswith(over.text)
