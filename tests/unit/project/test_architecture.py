"""ARCHITECTURE.md describes the code as it is, and no module is part of an import circle."""

import graphlib
import re

import grimp
import pytest

from tests import ROOT
from tools import layers


def test_the_table_of_packages_is_current():
    assert layers.page() == layers.PAGE.read_text(), "make reference"


def test_every_path_that_it_names_exists():
    paths = re.findall(r"`([\w./*]+(?:/|\.py)|(?:tests|etc|agents)/[\w./]+)`", layers.PAGE.read_text())
    assert len(paths) > 40
    assert [p for p in paths if not any(ROOT.glob(p)) and not any((ROOT / "hamail").glob(p))] == []


@pytest.mark.slow
@pytest.mark.parametrize("package", ["hamail", "simulator"])
def test_there_is_no_import_circle(package):
    """Imports inside functions, and those that only the type checker reads, count too."""
    graph = grimp.build_graph(package.partition(".")[0], cache_dir=None)
    modules = {package, *graph.find_descendants(package)}
    assert len(modules) > 50
    graphlib.TopologicalSorter({m: graph.find_modules_directly_imported_by(m) for m in modules}).prepare()


def test_the_simulated_world_imports_neither_checkers_nor_faults():
    used = grimp.build_graph("simulator", cache_dir=None).find_upstream_modules("simulator.world")
    assert len(used) > 10
    assert [m for m in used if m.split(".")[1] in ("checkers", "faults", "trial")] == []
