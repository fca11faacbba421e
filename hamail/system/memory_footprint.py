"""Reduces the daemons' memory use, most of which is imported code (ADR 34), and prevents core dumps."""

import ctypes
import gc
import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec, module_from_spec
from types import ModuleType
from typing import Any

from hamail.entry_points import EntryPoint
from hamail.system import programs
from hamail.system.libc import libc

# The compression modules that shutil would import, and that the daemons block to save memory.
ARCHIVES = ("bz2", "lzma")
# Modules that are worth loading only at their first use.
RARELY_USED = ("calendar", "difflib", "gzip", "pprint", "tempfile")
CHILD_TIMEOUT_S = 30.0


@contextmanager
def hidden_modules(*names: str) -> Iterator[None]:
    """Make these optional modules appear to be missing while the `with` block runs.

    Libraries that are imported in the block then do without these modules. After the block, they can be imported
    normally.
    """
    modules: dict[str, Any] = sys.modules
    hidden = [name for name in names if name not in modules]
    modules.update(dict.fromkeys(hidden))  # An entry of None makes an import raise ModuleNotFoundError.
    try:
        yield
    finally:
        for name in hidden:
            del modules[name]


class _Lazy(ModuleType):
    """A placeholder in sys.modules that imports the real module when one of its attributes is first used."""

    def __getattr__(self, attribute: str) -> Any:
        self.withdraw()
        return getattr(import_module(self.__name__), attribute)

    def withdraw(self) -> None:
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]


@contextmanager
def lazy_imports(*names: str) -> Iterator[None]:
    """Make `import name` in this block lazy, so that each of these modules is loaded only when it is first used.

    This is for the standard library only, because an upgrade replaces all other files under the running daemons.
    """
    assert sys.stdlib_module_names.issuperset(names)
    placeholders = {name: _Lazy(name) for name in names if name not in sys.modules}
    sys.modules.update(placeholders)
    try:
        yield
    finally:
        for placeholder in placeholders.values():
            placeholder.withdraw()


def defer_package_init(name: str) -> None:
    """Allow a package's submodules to be imported without running the package's __init__.py.

    __init__.py runs later, when one of the names that it defines is first used.
    """
    spec = None if name in sys.modules else find_spec(name)
    if spec is None or spec.loader is None:
        return
    package = module_from_spec(spec)
    loader = spec.loader

    def complete(attribute: str) -> Any:
        # If the requested name is not a submodule, run the package's __init__.py now to define it. For a submodule,
        # raise AttributeError, which makes Python import that submodule.
        if find_spec(f"{name}.{attribute}") is None:
            del package.__getattr__
            loader.exec_module(package)
            return getattr(package, attribute)
        raise AttributeError(attribute)

    vars(package)["__getattr__"] = complete
    sys.modules[name] = package


def run_in_child(program: EntryPoint, question: bytes = b"") -> bytes:
    """Run a program in a new interpreter and return its output. The call blocks. Raises OSError.

    Use this for rare work that needs a large library. Importing the library late in the running process could mix old
    and new code after an upgrade, which a new interpreter never does.
    """
    try:
        done = programs.run(program.child(), CHILD_TIMEOUT_S, stdin=question)
        sys.stderr.write(done.stderr)  # Pass on the child's error output, so that a traceback reaches the journal.
        return done.check().data
    except programs.ProgramError as error:
        raise OSError(f"{program.word}: {error.reason}") from error


def compact() -> None:
    """After the imports, free unused memory and exempt all remaining objects from garbage collection."""
    gc.collect()
    # Exempt all objects from garbage collection, which would write to memory pages shared with a forked child.
    gc.freeze()
    if trim := getattr(libc, "malloc_trim", None):  # Only glibc has malloc_trim.
        trim(0)


_PR_SET_DUMPABLE = 4


def forbid_core_dumps() -> None:
    """Disable core dumps and debuggers for this process, to protect the secrets in its memory.

    A forked child inherits the protection, but a program that is started with exec does not.
    """
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    # Also mark the process as not dumpable, because the kernel ignores the core size limit if dumps are piped to a
    # crash collector.
    if libc.prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_DUMPABLE)")
