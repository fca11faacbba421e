"""`hamailctl test mail` reaches the active node from every node. Real hamailds; the service behind them is played."""

import asyncio
import json

import jsonschema
import msgspec
import pytest
from click.testing import CliRunner

from hamail.cli.app import App
from hamail.cli.commands import mailtest
from hamail.cli.main import cli
from hamail.core.model.mailtest import MailTest
from tests.unit.daemon.world import World
from tools.schemas import schema


@pytest.mark.slow
async def test_every_node_gets_the_result_of_the_active_one(world: World, expect_message):
    async def run(node, *words):
        line = ["--socket", str(world.root / node / "control.sock"), "test", "mail", *words]
        return await asyncio.to_thread(CliRunner().invoke, cli, line)

    async def serve(reader, writer):
        order = json.loads(await reader.readline())
        writer.write(msgspec.json.encode(MailTest(result="passed", recipient=order["to"])) + b"\n")
        writer.close()

    await world.until(lambda: all(world.on("n1", name) for name in world.daemons))
    await world.until(lambda: world.daemons["n3"].engine.members.peers["n1"].heartbeat is not None)
    done = await run("n3")
    assert done.exit_code == 1
    expect_message(done.output, "n1", "systemctl restart hamail-mailtest.socket")
    async with await asyncio.start_unix_server(serve, world.root / "n1" / "mailtest.sock"):
        for node in ("n1", "n3"):
            done = await run(node, "--to", "anna@acme.test", "--json")
            body, _ = json.JSONDecoder().raw_decode(done.output, done.output.index('{\n  "schema"'))
            jsonschema.validate(body, schema("test-mail"))
            assert (done.exit_code, body["node"], body["recipient"]) == (0, "n1", "anna@acme.test")
        joined = App(str(world.root / "n2" / "control.sock"))
        assert (await asyncio.to_thread(mailtest.run_test_after_setup, joined, wait_s=60)).result == "passed"
    assert (await run("n3", "--group", "other")).exit_code == 3
    assert (await run("n3", "--to", "*")).exit_code == 2


def test_a_node_that_joins_before_mail_is_served_skips_it(tmp_path, monkeypatch, capsys, expect_message):
    monkeypatch.setattr(mailtest, "CONTACT_WAIT_S", 0)
    assert mailtest.run_test_after_setup(App(str(tmp_path / "control.sock"))).result == "skipped"
    expect_message(capsys.readouterr().out)
