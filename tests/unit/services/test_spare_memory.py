"""When the test of a spare reuses the settings that it has read before."""

from pathlib import Path

import pytest

from hamail.ocf import saved_state
from hamail.ocf.agent import Call
from hamail.ocf.trouble import Trouble
from hamail.services.base import spare_memory
from tests.unit.services.support import meta


@pytest.fixture(autouse=True)
def _after_a_passed_test(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_state, "RUN", tmp_path / "notes")
    monkeypatch.setattr(spare_memory, "SURROUNDINGS", [tmp_path / "packages"])
    monkeypatch.setattr(spare_memory, "boottime_s", lambda: 0)
    assert not reuses()
    assert reuses()


def reuses(mark: str = "same", unit: str = "auto", finding: str = "", **facts: str) -> bool:
    call = Call("validate-all", meta(**{"evidence": "spare", **facts}), {"unit": unit}, 1000)
    with spare_memory.remembering(call, "postfix", lambda: mark) as known:
        was_known = bool(known)
        known["postconf"] = "its output"
        if finding:
            raise Trouble("configuration", finding)
    return was_known


@pytest.mark.parametrize("change", [{"mark": "other"}, {"unit": "none"}])
def test_changed_settings_are_read_once(change: dict[str, str]) -> None:
    assert not reuses(**change)
    assert reuses(**change)


@pytest.mark.parametrize("occasion", [{"mark": ""}, {"wanted": "1"}, {"evidence": ""}])
def test_unreadable_settings_and_commands_never_reuse_anything(occasion: dict[str, str]) -> None:
    assert not reuses(**occasion)
    assert not reuses(**occasion)


def test_a_new_package_counts_as_a_change(tmp_path: Path) -> None:
    (tmp_path / "packages").touch()
    assert not reuses()


def test_nothing_is_kept_after_a_finding() -> None:
    with pytest.raises(Trouble):
        reuses(finding="a missing table")
    assert not reuses()


def test_a_note_that_was_cut_off_is_ignored() -> None:
    saved_state.write_note("postfix.tested", saved_state.read_note("postfix.tested")[:-3])
    assert not reuses()


def test_reuse_does_not_postpone_the_full_test(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spare_memory, "boottime_s", lambda: spare_memory.REREAD_S - 1)
    assert reuses()
    monkeypatch.setattr(spare_memory, "boottime_s", lambda: spare_memory.REREAD_S)
    assert not reuses()
