"""A test mail that cannot be passed on to the active node."""

from types import SimpleNamespace

from hamail.core.model.mailtest import MailTestRequest
from hamail.daemon.mail_checks import MailTestRunner
from hamail.daemon.peer_rpc import PeerRpc
from tests.unit.api.fake import FakeBackend


async def test_it_says_where_to_run_the_test(tmp_path, expect_message):
    peers = {"n1": SimpleNamespace(heartbeat=SimpleNamespace(version="0.5.0"))}
    engine = SimpleNamespace(me="n2", state=FakeBackend().state(), members=SimpleNamespace(peers=peers))
    test = await MailTestRunner(engine, PeerRpc(engine, lambda *_given: False), tmp_path).run(
        MailTestRequest(group="mail", to="")
    )
    assert (test.result, test.node) == ("failed", "n1")
    expect_message(test.why, "n1")
