"""Keeps the daemons small. Nearly all of their memory is imported code (ADR 34)."""

import ctypes
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec, module_from_spec
from typing import Any

ARCHIVES = ("bz2", "lzma")  # shutil loads them if it can


@contextmanager
def without(*names: str) -> Iterator[None]:
    """Libraries that are imported in this block do not find these optional extras. Later imports do."""
    modules: dict[str, Any] = sys.modules
    hidden = [name for name in names if name not in modules]
    modules.update(dict.fromkeys(hidden))  # None makes an import raise ModuleNotFoundError
    try:
        yield
    finally:
        for name in hidden:
            del modules[name]


def defer_init(name: str) -> None:
    """Let modules of a package be imported without its __init__.py, which runs only if one of its names is used."""
    spec = None if name in sys.modules else find_spec(name)
    if spec is None or spec.loader is None:
        return
    package, loader = module_from_spec(spec), spec.loader

    def complete(attribute: str) -> Any:
        if find_spec(f"{name}.{attribute}") is None:  # else it is `from package import module`
            del package.__getattr__
            loader.exec_module(package)
            return getattr(package, attribute)
        raise AttributeError(attribute)

    vars(package)["__getattr__"] = complete
    sys.modules[name] = package


def compact() -> None:
    """Call once the imports are done: frees their garbage, and spares the collector from looking at the rest again."""
    gc.collect()
    gc.freeze()  # also keeps it from writing to pages that a forked child shares
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):  # glibc only
        trim(0)
