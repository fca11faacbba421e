"""The connection to the executor, from hamaild's side."""

import asyncio

import pytest
from msgspec.structs import replace

from hamail.core.model import executor_messages as a
from hamail.core.model.base import Incarnation
from hamail.core.model.cluster_spec import GroupSpec, RequiredProof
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


@pytest.mark.parametrize(("knows", "sent"), [(False, RequiredProof.LEASE), (True, RequiredProof.COPIES)])
def test_an_executor_from_before_an_upgrade_gets_only_a_rule_that_it_can_read(tmp_path, knows, sent):
    group = GroupSpec(name="mail", nodes=("n1", "n2"), resources=(), requires=RequiredProof.COPIES)

    async def main() -> a.Configure:
        received = asyncio.get_running_loop().create_future()

        async def serve(reader, writer) -> None:
            await message_encoding.read_request(reader)
            writer.write(message_encoding.encode(replace(WELCOME, copies_suffice=knows)))
            received.set_result(await message_encoding.read_request(reader))
            writer.close()

        async with await asyncio.start_unix_server(serve, tmp_path / "socket"):
            request = a.Configure(id=1, cluster="c", groups=(group,))
            link = ExecutorLink(tmp_path / "socket", lambda _: link.send(request), lambda: None)
            link.start()
            await asyncio.wait_for(received, PATIENCE_S)
            await link.stop()
        return received.result()

    assert asyncio.run(main()).groups[0].requires is sent
