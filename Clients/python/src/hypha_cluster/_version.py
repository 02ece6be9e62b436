"""The automatic version of a function: a digest of the application's source code.

It covers the loaded modules and those that they import later, except the standard library and other installed packages.
Paths, timestamps and line endings are left out, so that machines with the same files agree. In doubt a file counts: an
unnoticed change would keep a paused execution from continuing, while a needless one only costs a replay.
"""

from __future__ import annotations

import functools
import hashlib
import importlib.metadata
import os
import re
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

_IMPORT = re.compile(r"^[ \t]*(?:from[ \t]+(\.*)([\w.]*)[ \t]+)?import[ \t]+(\([^)]*|.*)", re.MULTILINE)
_SDK = os.path.dirname(__file__) + os.sep
_LIBRARY = sysconfig.get_path("stdlib") + os.sep


def imported_files(package: str | None = None) -> list[str]:
    """The source files of all loaded modules, except the standard library and installed packages other than `package`."""
    return [
        path
        for name, module in list(sys.modules.items())
        # getattr would trigger the imports of lazy modules.
        if type(module) is ModuleType and isinstance(path := vars(module).get("__file__"), str) and path.endswith(".py")
        if name != "sitecustomize" and (name.partition(".")[0] == package or not is_installed(path))
    ]


def is_installed(path: str) -> bool:
    return path.startswith(_LIBRARY) or f"-packages{os.sep}" in path


def is_of_library(kind: type) -> bool:
    path = getattr(sys.modules.get(kind.__module__), "__dict__", {}).get("__file__")
    return is_installed(path) if path else kind.__module__.partition(".")[0] in sys.stdlib_module_names


@functools.cache
def is_distributed(package: str) -> bool:
    """Whether an installer has put a package where it is, which may be any folder, as with `pip install --target`."""
    path = getattr(sys.modules.get(package), "__dict__", {}).get("__file__") or ""
    if not path.endswith(f"{os.sep}__init__.py"):
        return False
    beside = importlib.metadata.distributions(path=[str(Path(path).parents[1])])
    return any(f"\n{package}/__init__.py," in f"\n{it.read_text('RECORD')}" for it in beside)


def code_version(function: Any) -> str:
    package = (getattr(function, "__module__", None) or "").partition(".")[0]
    pending = [Path(path) for path in imported_files(package) if not path.startswith(_SDK)]
    digests: dict[Path, str] = {}
    while pending:
        if (path := pending.pop()) not in digests:
            digests[path], imports = _read(path)
            pending += imports
    parts = sorted(set(digests.values()))
    if isinstance(function, FunctionType):
        parts.append(f"{function.__qualname__}:{function.__code__.co_firstlineno}")
        # A notebook, a zip file or `python -c` has no source file.
        if not os.path.isfile(function.__code__.co_filename):
            parts += [
                _describe(it.__code__) for it in [function, *function.__globals__.values()] if type(it) is FunctionType
            ]
    return hashlib.sha256("\n".join(parts).encode()).hexdigest()[:16]


@functools.cache
def _read(path: Path) -> tuple[str, list[Path]]:
    """A file's digest, and the files that it may import. It is read once, because the process keeps its loaded code."""
    try:
        source = path.read_text(encoding="latin-1")
    except OSError:
        return "", []
    imports = [it for statement in _IMPORT.findall(source) for it in _files_for(path, *statement)]
    return hashlib.sha256(source.encode()).hexdigest(), [it for it in imports if not str(it).startswith(_SDK)]


def _files_for(importer: Path, dots: str, module: str, names: str) -> Iterator[Path]:
    """Finds the files for an import statement without running them."""
    top = module.partition(".")[0]
    if not dots and (top or names) in sys.stdlib_module_names:
        return
    if dots:
        roots = list(importer.parents[len(dots) - 1 : len(dots)])
    else:
        roots = [Path(it) for it in sys.path if not is_installed(f"{it}{os.sep}")]
        # The application itself may be an installed package.
        roots += [it.parent for it in importer.parents if it.name == (top or names.partition(".")[0])]
    for name in re.findall(r"[\w.*]+", names):
        for path in roots:
            for part in filter(None, f"{module}.{name}".split(".")):
                path /= part
                yield from (it for it in (path.with_suffix(".py"), path / "__init__.py") if os.path.isfile(it))
                if not os.path.isdir(path):
                    break


def _describe(constant: object) -> str:
    """Like `repr`, but equal in all processes."""
    if isinstance(constant, CodeType):
        return repr((constant.co_code, constant.co_names, [_describe(it) for it in constant.co_consts]))
    return repr(sorted(map(repr, constant)) if isinstance(constant, frozenset) else constant)
