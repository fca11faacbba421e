"""Whatever hamail keeps systemd from starting is let go again once that has no reason any more."""

from pathlib import Path

import pytest

from hamail.ocf import systemd_units, unit_inhibit


@pytest.fixture(autouse=True)
def notes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(unit_inhibit, "FOLDER", tmp_path)
    for service in ("postfix", "dovecot"):
        (tmp_path / f"only-hamail-starts-{service}").touch()
    (tmp_path / "something-else").touch()
    return tmp_path


def left(notes: Path) -> set[str]:
    return {path.name.removeprefix("only-hamail-starts-") for path in notes.iterdir()}


def test_marks_of_services_that_are_no_concern_here_are_lifted(notes: Path) -> None:
    unit_inhibit.remove_obsolete_start_blocks(frozenset({"postfix", "vip"}))
    assert left(notes) == {"postfix", "something-else"}
    unit_inhibit.remove_obsolete_start_blocks(frozenset())
    assert left(notes) == {"something-else"}


@pytest.mark.parametrize("unit", ["dovecot", "dovecot.service", "dovecot.socket", "dovecot@x.service"])
def test_hamail_itself_may_start_it_through_any_agent(notes: Path, monkeypatch: pytest.MonkeyPatch, unit: str) -> None:
    seen: list[set[str]] = []

    monkeypatch.setattr(systemd_units.bus, "run_job", lambda *_given, **_how: seen.append(left(notes)))
    systemd_units.start(unit, 1)
    assert seen == [{"postfix", "something-else"}]


def test_each_postfix_instance_has_its_own_mark(notes: Path) -> None:
    for name in ("in", "out", "old"):
        unit_inhibit.block_start(f"postfix@{name}", f"/etc/postfix-{name}")
    unit_inhibit.allow_start("postfix@in.service")
    unit_inhibit.remove_obsolete_start_blocks(
        frozenset({"postfix"}), frozenset({"/etc/postfix-in", "/etc/postfix-out"})
    )
    assert left(notes) == {"postfix", "postfix@out", "something-else"}
    unit_inhibit.allow_start("postfix@-.service")
    assert left(notes) == {"postfix@out", "something-else"}
    unit_inhibit.remove_obsolete_start_blocks(frozenset())
    assert left(notes) == {"something-else"}
