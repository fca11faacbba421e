"""Which symbolic links are followed on the way to a folder."""

import os
from pathlib import Path

import pytest

from hamail.system import safe_walk


@pytest.mark.parametrize(
    "path", ["a/b", "a/../a/b", "relative/b", "absolute/b/..", "top", "top/..", "top/etc", "new/x"]
)
def test_own_links_are_resolved_as_the_kernel_would(tmp_path, path):
    (tmp_path / "a/b").mkdir(parents=True)
    for name, target in {"relative": "a/../a", "absolute": tmp_path / "a", "top": "/"}.items():
        (tmp_path / name).symlink_to(target)
    assert safe_walk.resolve(tmp_path / path) == Path(os.path.realpath(tmp_path / path))


def test_a_loop_of_links_is_refused(tmp_path):
    (tmp_path / "loop").symlink_to("loop")
    with pytest.raises(OSError, match="loop"):
        safe_walk.resolve(tmp_path / "loop/x")
