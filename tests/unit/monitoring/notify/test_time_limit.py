"""hamail-notify gives up on a delivery that hangs, and still reports a result."""

import contextlib
import io
import subprocess
import sys
import threading
from subprocess import PIPE
from types import SimpleNamespace

import msgspec
import pytest

from hamail.core.model.cluster_spec import CommandChannel, WebhookChannel
from hamail.core.model.notifications import SEND_LIMIT_S, SendOrder, SendResult
from hamail.monitoring.notify import __main__, compose
from tests import ROOT
from tests.lab import receivers
from tests.unit.cli.status_samples import status


@pytest.mark.parametrize("hangs", [False, True])
def test_a_delivery_runs_under_an_alarm(monkeypatch, capsysbinary, hangs):
    def deliver(*_):
        assert alarms == [SEND_LIMIT_S]
        if hangs:
            handlers["alarm"]()
        return SendResult(sent=True)

    alarms, handlers = [], {}
    order = msgspec.json.encode(SendOrder(channel=CommandChannel(name="pager", program="/bin/true")))
    signal = SimpleNamespace(SIGALRM="alarm", signal=handlers.__setitem__, alarm=alarms.append)
    monkeypatch.setattr(__main__, "signal", signal)
    monkeypatch.setattr(__main__, "forbid_core_dumps", lambda: None)
    monkeypatch.setattr(__main__, "drop_privileges", lambda: None)
    monkeypatch.setattr(__main__, "send_or_check", deliver)
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=io.BytesIO(order)))
    __main__.main()
    result = msgspec.json.decode(capsysbinary.readouterr().out, type=SendResult)
    assert (result.sent, bool(result.error), alarms[-1]) == (not hangs, hangs, 0)


SERVICE = """
from hamail.monitoring.notify import __main__ as notify
notify.SLOW_S, notify.drop_privileges, notify.read_secrets = 1, lambda: None, lambda _: {{"url_file": "{url}"}}
notify.main()
"""


@pytest.mark.slow
def test_a_slow_receiver_is_reported_first_and_its_confirmation_later():
    web, confirm = receivers.Server(receivers.Web), threading.Event()
    web.before_confirming = confirm.wait
    note = compose.build_test_notification("1", status(), "hook", "n1")
    order = SendOrder(channel=WebhookChannel(name="hook", url_file="x"), notification=note, accepts_pending=True)
    command = [sys.executable, "-c", SERVICE.format(url=f"http://127.0.0.1:{web.port}/")]
    with contextlib.closing(web), subprocess.Popen(command, stdin=PIPE, stdout=PIPE, cwd=ROOT, env={}) as service:
        service.stdin.write(msgspec.json.encode(order) + b"\n")
        service.stdin.flush()
        first = service.stdout.readline()
        confirm.set()
        results = [msgspec.json.decode(line, type=SendResult) for line in (first, *service.stdout)]
    assert [(r.pending, r.sent) for r in results] == [(True, False), (False, True)] and len(web.got) == 1
