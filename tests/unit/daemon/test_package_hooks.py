"""What the package's scripts do around an upgrade and a removal."""

import json
import os
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from hamail.core.executor.effects import Checkpoint, HeldGroup
from hamail.core.model.cluster_spec import GroupSpec
from hamail.daemon import package_hooks, protocol_versions
from hamail.daemon.package_hooks import EXECUTOR, HAMAILD, UNKNOWN_GROUPS, RunningDaemons
from hamail.system import programs
from hamail.system.errors import HamailError

ACTIVE = RunningDaemons(node="n1", hamaild=True, executor=True, held=("mail",))
STANDBY = RunningDaemons(node="n2", hamaild=True, executor=True)
WITNESS = RunningDaemons(node="n3", hamaild=True, executor=False)
IDLE = RunningDaemons(node="n4", hamaild=False, executor=False)


def but(running: RunningDaemons, **changes: object) -> RunningDaemons:
    return msgspec.structs.replace(running, **changes)


@pytest.mark.parametrize(
    ("now", "restarted", "data"),
    [
        (IDLE, (), None),
        (WITNESS, (HAMAILD,), None),
        (STANDBY, (EXECUTOR, HAMAILD), None),
        (ACTIVE, (HAMAILD,), ("hamailctl standby n1",)),
        (but(ACTIVE, maintenance=True), (HAMAILD,), ("systemctl restart hamail-executor",)),
        (but(STANDBY, executor_known=False), (EXECUTOR, HAMAILD), None),
        (but(ACTIVE, executor_known=False), (), ("systemctl restart hamail-executor hamaild",)),
        (but(ACTIVE, peers_known=False), (), ("hamailctl maintenance",)),
        (but(STANDBY, peers_known=False), (), ("systemctl restart hamail-executor hamaild",)),
        (but(WITNESS, peers_known=False), (), ("systemctl restart hamaild",)),
        (but(IDLE, peers_known=False, executor_known=False), (), None),
    ],
)
def test_after_an_upgrade(now: RunningDaemons, restarted: tuple[str, ...], data, expect_message) -> None:
    plan = package_hooks.plan_upgrade(now)
    assert plan.restart == restarted
    assert bool(plan.words) == (data is not None)
    if plan.words:
        expect_message(plan.words, *data)
    assert not (EXECUTOR in plan.restart and now.held), "the executor is never restarted while it holds a group"


@pytest.mark.parametrize(
    ("now", "refused", "data"),
    [
        (IDLE, False, None),
        (WITNESS, False, None),
        (STANDBY, False, None),
        (ACTIVE, True, ("hamailctl maintenance",)),
        (but(ACTIVE, maintenance=True), False, ("mail",)),
        (but(ACTIVE, held=(UNKNOWN_GROUPS,)), True, ("hamailctl standby n1",)),
    ],
)
def test_before_a_removal(now: RunningDaemons, refused: bool, data, expect_message) -> None:
    plan = package_hooks.plan_removal(now)
    assert (plan.refused, plan.restart) == (refused, ())
    assert bool(plan.words) == (data is not None)
    if plan.words:
        expect_message(plan.words, *data)


def test_what_the_executor_has_written_is_understood(tmp_path: Path) -> None:
    ledger = tmp_path / "executor.held"
    assert package_hooks.read_executor_checkpoint(ledger) == ((), False)
    held = HeldGroup(spec=GroupSpec(name="mail", nodes=("n1",), resources=()), epoch=7)
    ledger.write_bytes(msgspec.json.encode(Checkpoint(boot_id="x", groups=(held,), maintenance=True)))
    assert package_hooks.read_executor_checkpoint(ledger) == (("mail",), True)
    later = json.loads(ledger.read_text())
    later["groups"][0]["spec"]["of_another_version"] = later["of_another_version"] = 1
    ledger.write_text(json.dumps(later))
    assert package_hooks.read_executor_checkpoint(ledger) == (("mail",), True)


@pytest.mark.parametrize("damage", [b"", b"{", b"\xff\xfe", b'{"groups": 3}', b"[" * 100_000])
def test_a_ledger_in_doubt_holds_something(tmp_path: Path, damage: bytes) -> None:
    (tmp_path / "executor.held").write_bytes(damage)
    assert package_hooks.read_executor_checkpoint(tmp_path / "executor.held") == ((UNKNOWN_GROUPS,), False)


def carried_out(
    monkeypatch: pytest.MonkeyPatch, wrong: str = "", failing: str = "", now: RunningDaemons = STANDBY
) -> tuple[int, list[str]]:
    restarted: list[str] = []

    def run(words: list[str], _timeout_s: float, **_options: object) -> programs.Result:
        restarted.append(words[-1])
        return programs.Result(words[0], int(words[-1] == failing), b"", "it broke")

    monkeypatch.setattr(
        package_hooks, "require_hamaild_startable", Mock(side_effect=HamailError(wrong) if wrong else None)
    )
    monkeypatch.setattr(programs, "run", run)
    return package_hooks.carry_out(package_hooks.plan_upgrade(now), starts=now.hamaild), restarted


def test_a_new_version_that_would_not_start_is_not_started(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert carried_out(monkeypatch, wrong="cluster.toml:3: no") == (1, [])
    assert "cluster.toml:3: no" in capsys.readouterr().err


def test_a_refused_configuration_is_told_where_nothing_is_restarted_yet(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Else it would be found out by the first restart, in the middle of the upgrade."""
    assert carried_out(monkeypatch, wrong="cluster.toml:3: no", now=but(ACTIVE, peers_known=False)) == (1, [])
    assert "cluster.toml:3: no" in capsys.readouterr().err
    assert carried_out(monkeypatch, wrong="cluster.toml:3: no", now=IDLE) == (0, [])


def test_a_restart_that_fails_is_an_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], expect_message
) -> None:
    assert carried_out(monkeypatch) == (0, [EXECUTOR, HAMAILD])
    assert carried_out(monkeypatch, failing=EXECUTOR) == (1, [EXECUTOR]), "hamaild would have nothing to talk to"
    expect_message(capsys.readouterr().err, "broke")


@pytest.mark.parametrize(("code", "refused"), [(0, 1), (1, 1), (None, 1), (3, 0), (4, 0)])
def test_no_package_is_removed_while_systemd_does_not_say_whether_its_services_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, code: int | None, refused: int
) -> None:
    def run(words: list[str], _timeout_s: float, **_options: object) -> programs.Result:
        if code is None:
            raise programs.TimedOut("too late")
        return programs.Result(words[0], code)

    config = tmp_path / "node.toml"
    config.write_text(f'node = "n1"\nrun_dir = "{tmp_path}/run"\n')
    monkeypatch.setattr(package_hooks, "CONFIG", config)
    monkeypatch.setattr(programs, "run", run)
    assert package_hooks.main("removing") == refused
    config.unlink()
    assert package_hooks.main("removing") == refused


def test_a_version_that_cannot_be_asked_would_not_start(monkeypatch: pytest.MonkeyPatch, expect_message) -> None:
    def run(words: list[str], _timeout_s: float, **_options: object) -> programs.Result:
        raise programs.TimedOut("too late")

    monkeypatch.setattr(programs, "run", run)
    with pytest.raises(HamailError) as raised:
        package_hooks.require_hamaild_startable()
    expect_message(raised.value, "--check")


def test_the_daemon_leaves_what_it_speaks(tmp_path: Path) -> None:
    assert protocol_versions.read_daemon_protocol_file(tmp_path) == ""
    protocol_versions.record_protocol(tmp_path)
    assert protocol_versions.read_daemon_protocol_file(tmp_path) == protocol_versions.PROTOCOL_OF_EDITION[-1]
    protocol_versions.record_protocol(tmp_path / "missing")  # costs an upgrade by hand, not a start


@pytest.mark.parametrize("what", ["pipe", "link", "folder"])
def test_what_hamaild_puts_there_instead_does_not_hold_root_up(tmp_path: Path, what: str) -> None:
    """Its folder is its own: a pipe there would keep the package manager waiting for ever."""
    place = tmp_path / protocol_versions.FILE
    if what == "pipe":
        os.mkfifo(place)
    elif what == "link":
        place.symlink_to("/dev/zero")
    else:
        place.mkdir()
    assert protocol_versions.read_daemon_protocol_file(tmp_path) == ""
