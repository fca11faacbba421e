"""The calls to systemd, against a stand-in that speaks its protocol. The labs use the real one."""

import socket
import struct
import threading
from contextlib import suppress

import pytest
from jeepney import DBusAddress, HeaderFields, Parser, new_error, new_method_return, new_signal

from hamail.system.systemd import bus

PATIENCE_S = 20
MANAGER = DBusAddress("/org/freedesktop/systemd1", interface="org.freedesktop.systemd1.Manager")
JOB = "/org/freedesktop/systemd1/job/7"


@pytest.fixture
def systemd(tmp_path, monkeypatch):
    """Serve one connection for each function that is given. It returns the messages or bytes that answer a call."""
    monkeypatch.setattr(bus, "SOCKET", tmp_path / "private")
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(bus.SOCKET))
    listener.listen()

    def talk(link, answer):
        assert link.recv(100).endswith(b"BEGIN\r\n")
        link.sendall(b"OK 12\r\n")
        parser = Parser()
        while data := link.recv(4096):
            for reply in (reply for call in parser.feed(data) for reply in answer(call)):
                if reply is None:
                    return
                link.sendall(reply if isinstance(reply, bytes) else reply.serialise(1))

    def serve(answers):
        for answer in answers:
            with suppress(OSError), listener.accept()[0] as link:
                talk(link, answer)

    with listener:
        yield lambda *answers: threading.Thread(target=serve, args=(answers,), daemon=True).start()


def ended(job, result):
    return new_signal(MANAGER, "JobRemoved", "uoss", (7, job, "a.service", result))


def job_that_is(result):
    return lambda call: [new_method_return(call, "o", (JOB,)), ended(f"{JOB}0", "done"), ended(JOB, result)]


def unit_with(values):
    def answer(call):
        name = call.body[1]
        if name not in values:
            return [new_error(call, "org.freedesktop.DBus.Error.UnknownProperty")]
        value = values[name].pop(0) if len(values[name]) > 1 else values[name][0]
        return [ended(JOB, "done"), new_method_return(call, "v", (("s" if isinstance(value, str) else "t", value),))]

    return answer


def test_signals_are_no_answers_and_unknown_properties_are_left_out(systemd):
    systemd(unit_with({"StateChangeTimestampMonotonic": [1], "ActiveState": ["active"]}))
    assert bus.unit_properties("a.target", ["ActiveState", "MainPID"], PATIENCE_S) == {"ActiveState": "active"}


def test_the_properties_are_read_again_if_the_state_has_changed_meanwhile(systemd):
    systemd(unit_with({"StateChangeTimestampMonotonic": [1, 2], "ActiveState": ["active", "failed"], "MainPID": [0]}))
    assert bus.unit_properties("a", ["ActiveState", "MainPID"], PATIENCE_S) == {"ActiveState": "failed", "MainPID": 0}


@pytest.mark.parametrize(("alone", "mode"), [(False, "replace"), (True, "ignore-dependencies")])
def test_a_job_is_requested_as_systemctl_would(systemd, alone, mode):
    calls = []
    systemd(lambda call: calls.append(call) or job_that_is("done")(call))
    bus.run_job("stop", "php8.2-fpm", PATIENCE_S, alone=alone)
    assert [call.header.fields[HeaderFields.member] for call in calls] == ["StopUnit"]
    assert calls[0].body == ("php8.2-fpm.service", mode)


@pytest.mark.parametrize("result", ["failed", "canceled", "timeout", "dependency"])
def test_only_the_result_of_the_own_job_counts(systemd, result):
    systemd(job_that_is(result))
    with pytest.raises(bus.Refused, match=result):
        bus.run_job("start", "a.service", PATIENCE_S)


def test_a_refusal_has_the_reason_that_systemd_gives(systemd):
    systemd(lambda call: [new_error(call, "org.freedesktop.systemd1.UnitMasked", "s", ("masked",))])
    with pytest.raises(bus.Refused, match="masked"):
        bus.run_job("start", "a.service", PATIENCE_S)


def test_a_request_outlasts_a_restart_of_systemd(systemd, tmp_path):
    (tmp_path / "system").mkdir()
    systemd(lambda call: [new_method_return(call, "o", (JOB,)), None], job_that_is("failed"))
    with pytest.raises(bus.Refused):
        bus.run_job("stop", "a.service", PATIENCE_S)


@pytest.mark.parametrize(
    "answer",
    [
        pytest.param(lambda call: [new_method_return(call, "o", (JOB,))], id="the job does not end"),
        pytest.param(lambda _: [None], id="closed"),
        pytest.param(lambda call: [new_method_return(call)], id="empty"),
        pytest.param(lambda _: [struct.pack("<cBBBIII", b"l", 2, 0, 1, 1 << 30, 1, 0)], id="too long"),
        pytest.param(lambda _: [b"x" * 100], id="no message"),
    ],
)
def test_without_a_clear_answer_the_outcome_is_unknown(systemd, answer):
    systemd(answer)
    with pytest.raises(bus.SystemdError) as failure:
        bus.run_job("start", "a.service", 0.2)
    assert not isinstance(failure.value, bus.Refused)
