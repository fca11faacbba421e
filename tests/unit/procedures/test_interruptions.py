"""Every procedure is interrupted at each step and within its steps, and is then run again."""

import errno
import importlib
import inspect
import itertools
import pkgutil
import shutil
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import hamail.admin
from hamail.admin.procedure import runner
from hamail.admin.procedure.exit_codes import ExitCode, exit_code_of
from hamail.admin.procedure.model import Procedure
from hamail.system import work_records
from hamail.system.errors import HamailError
from tests.unit.procedures.kit import Console, Killed, Scene, Trap

SAMPLE_POINTS = 12  # The proof of a release tries this many points within the steps.


def subclasses(kind):
    for subclass in kind.__subclasses__():
        yield subclass
        yield from subclasses(subclass)


def all_scenes():
    for file in sorted(Path(__file__).parent.glob("*_scenes.py")):
        importlib.import_module(f"{__package__}.{file.stem}")
    found = {scene for scene in subclasses(Scene) if scene.__module__.endswith("_scenes")}
    return sorted((scene for scene in found if hasattr(scene, "procedure")), key=lambda scene: scene.__name__)


each_scene = pytest.mark.parametrize(
    "kind", [pytest.param(scene, id=scene.__name__, marks=scene.marks) for scene in all_scenes()]
)


@pytest.fixture
def new_scene(kind, tmp_path):
    numbers = itertools.count()

    @contextmanager
    def build():
        folder = tmp_path.resolve() / str(next(numbers))
        folder.mkdir()
        shutil.rmtree(work_records.FOLDER, ignore_errors=True)
        with pytest.MonkeyPatch.context() as patch:
            for name in ("os.fsync", "os.fdatasync", "hamail.system.safe_walk.sync_file_system"):
                patch.setattr(name, lambda *_: None)
            scene = kind(folder, patch)
            try:
                yield scene
            finally:
                scene.close()

    return build


def points_of(new_scene, most=None):
    """Return the point before each step, and `most` points that are spread over the whole run."""
    counter = Trap()
    with new_scene() as scene:
        with counter.set():
            scene.run(before_step=counter.before_step)
        scene.verify()
    assert counter.step_points
    stride = max(1, -(-counter.passed // most)) if most else 1
    return sorted({*counter.step_points, *range(0, counter.passed, stride)})


def run_again(scene):
    """A refusal is right only if the first run had finished all its work."""
    try:
        scene.run()
    except HamailError as error:
        if exit_code_of(error) is not ExitCode.REFUSED:
            raise
    scene.verify()
    assert work_records.read_all() == []


def kill_everywhere(new_scene, points):
    for point in points:
        print(f"killed at point {point} of {points[-1]}")
        trap = Trap(point)
        with new_scene() as scene:
            with suppress(Killed), trap.set():
                scene.run(before_step=trap.before_step)
            scene.after_interruption()
            run_again(scene)


def fail_everywhere(new_scene, points):
    for point in points:
        print(f"failed at point {point} of {points[-1]}")
        trap = Trap(point, OSError(errno.EIO, "Input/output error"))
        with new_scene() as scene:
            before = scene.snapshot()
            code = ExitCode.DONE
            try:
                with trap.set():
                    scene.run(before_step=trap.before_step)
            except HamailError as error:
                code = exit_code_of(error)
            assert code in (ExitCode.DONE, ExitCode.FAILED) or scene.snapshot() == before
            scene.after_interruption()
            run_again(scene)


def test_every_procedure_has_a_scene():
    for module in pkgutil.walk_packages(hamail.admin.__path__, "hamail.admin."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
    own = (kind for kind in subclasses(Procedure) if kind.__module__.startswith("hamail."))
    procedures = {kind for kind in own if not inspect.isabstract(kind)}
    assert procedures == {scene.procedure for scene in all_scenes()}


@pytest.mark.slow
@each_scene
def test_after_a_kill_the_next_run_finishes_the_work(new_scene):
    kill_everywhere(new_scene, points_of(new_scene, SAMPLE_POINTS))


@pytest.mark.slow
@each_scene
def test_an_error_is_a_refusal_only_if_nothing_has_changed(new_scene):
    fail_everywhere(new_scene, points_of(new_scene, most=1))


@pytest.mark.slow
@each_scene
def test_every_point_within_the_steps(kind, new_scene):
    points = points_of(new_scene, kind.points_max)
    kill_everywhere(new_scene, points)
    fail_everywhere(new_scene, points)


@each_scene
def test_a_dry_run_and_the_answer_no_change_nothing(new_scene):
    with new_scene() as scene:
        before = scene.snapshot()
        procedure = scene.make(scene.context())
        assert type(procedure) is scene.procedure
        plan = runner.dry_run(procedure)
        assert scene.snapshot() == before
        assert procedure.detached or not any(step.no_return for step in plan.steps)
        if plan.question:
            with pytest.raises(HamailError):
                scene.run(Console(agrees=False), yes=False)
            assert scene.snapshot() == before
        scene.run()
        assert scene.snapshot() != before
        scene.verify()
