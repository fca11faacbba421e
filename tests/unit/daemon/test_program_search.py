"""hamaild warns of a program only if it is in none of the folders where the executor looks."""

from hamail.daemon import agent_check


def test_one_folder_with_the_program_is_enough(tmp_path, monkeypatch):
    (tmp_path / "fence_x").touch()
    monkeypatch.setattr(agent_check, "PROGRAMS", f"{tmp_path}/empty:{tmp_path}")
    assert agent_check._may_be_there("fence_x") and not agent_check._may_be_there("fence_y")
