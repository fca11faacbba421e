"""A test mail that cannot be passed on to the active node."""

from types import SimpleNamespace

import pytest

from hamail.core.model.mailtest import MailTestRequest
from hamail.daemon.mail_checks import MailTestRunner
from hamail.daemon.peer_rpc import PeerRpc
from tests.unit.api.fake import FakeBackend


@pytest.mark.parametrize(
    ("version", "result", "data"),
    [("0.1.0", "skipped", ()), ("0.2.0", "failed", ("n1",)), ("0.3.0", "failed", ("n1",))],
)
async def test_it_says_where_to_run_the_test(version, result, data, tmp_path, expect_message):
    peers = {"n1": SimpleNamespace(heartbeat=SimpleNamespace(version=version, edition=1))}
    engine = SimpleNamespace(me="n2", state=FakeBackend().state(), members=SimpleNamespace(peers=peers))
    test = await MailTestRunner(engine, PeerRpc(engine, lambda *_given: False), tmp_path).run(
        MailTestRequest(group="mail", to="")
    )
    assert (test.result, test.node) == (result, "n1")
    expect_message(test.why, *data)
