"""The connection to the executor, from hamaild's side."""

import asyncio

import pytest
from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model.base import Incarnation
from hamail.daemon.executor_link import ExecutorLink
from hamail.executor import message_encoding
from tests.steady import PATIENCE_S

WELCOME = a.Welcome(
    incarnation=Incarnation(boot_id="b", executor_id="x"), groups={}, watchdog=a.WatchdogStatus(), clean=True
)


def test_a_bug_in_handling_a_notice_ends_hamaild(tmp_path):
    """It must not live on without its executor, telling people that the executor is down: systemd starts it afresh."""

    async def main() -> None:
        async def greet(_reader, writer) -> None:
            writer.write(message_encoding.encode(WELCOME))
            await writer.drain()

        server = await asyncio.start_unix_server(greet, tmp_path / "socket")

        def broken(_notice: a.AnyNotice) -> None:
            raise KeyError("a bug")

        link = ExecutorLink(tmp_path / "socket", broken, lambda: None)
        link.start()
        await asyncio.sleep(PATIENCE_S)  # the exit ends it
        await link.stop()
        server.close()

    with pytest.raises(SystemExit):
        asyncio.run(main())


@pytest.mark.parametrize("is_new", [False, True])
async def test_nothing_but_the_greeting_is_exchanged_with_an_executor_that_is_too_old(tmp_path, is_new):
    welcome = replace(WELCOME, reservations=is_new)
    notices = []
    is_sent = []
    lost = asyncio.Event()

    async def serve(reader, writer) -> None:
        await message_encoding.read_request(reader)
        writer.write(message_encoding.encode(welcome) + message_encoding.encode(a.Accepted(id=1)))
        writer.write_eof()
        await reader.read()
        writer.close()

    def on_notice(notice: a.AnyNotice) -> None:
        notices.append(notice)
        is_sent.append(link.send(a.CleanUp(id=1)))

    async with await asyncio.start_unix_server(serve, tmp_path / "socket"):
        link = ExecutorLink(tmp_path / "socket", on_notice, lost.set)
        link.start()
        await asyncio.wait_for(lost.wait(), PATIENCE_S)
        await link.stop()
    assert notices[0] == welcome
    assert (a.Accepted(id=1) in notices) is is_new
    assert set(is_sent) == {is_new}
