"""Decides which function a default key of `@cached` belongs to.

A function's name is not unique. Two programs may each have a `main.py`, and a factory makes many closures of one name. So:

- within a process, a second function with the name and the source file of an earlier one is refused;
- between processes, a result is taken only from a function with the same source file contents and the same captured values. These
  are part of the variant and not of the name (see `cache_keys`), so that an invalidation reaches every release of a running program.

Caveat: captured objects that `canonical_text` refuses, such as a database connection, are not compared between processes. Nor are globals.
"""

import hashlib
import inspect
import os
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from types import FunctionType
from typing import Any

from raftcache.client.caching.cache_keys import CallKey, canonical_text
from raftcache.client.caching.module_names import module_name


@dataclass(frozen=True, slots=True)
class _Definition:
    """The properties that tell a `@cached` function from another of the same name in this process."""

    file: str
    module_load: tuple[object, object]
    """Identifies one load of the function's module: its globals and its `__spec__`. A reload replaces one of them."""
    parts: list[object]
    """The code and the captured variables of the function and of its wrappers."""

    def conflicts_with(self, other: "_Definition") -> bool:
        """Returns whether `other` is a different function of the same name, and not just a reloaded one."""
        if self.file != other.file:
            return True
        if any(own is not others for own, others in zip(self.module_load, other.module_load, strict=True)):
            return False
        return len(self.parts) != len(other.parts) or not all(map(_same, self.parts, other.parts))


_DEFINITIONS: dict[tuple[Hashable, str, bytes], _Definition] = {}
"""The `@cached` functions of this process that have no `key` option, kept to detect name clashes. They are indexed by
(cluster and namespace, function name, hash of the source file).
"""


def identify(function: Callable[..., Any], key_space: Hashable) -> CallKey:
    """Returns the prefix of the default cache keys of `function`, and registers the function to detect name clashes.
    `key_space` identifies the cluster and namespace that store its results.

    Raises: `TypeError` if the function has no name, or another function of this process and key space has the same
    name.
    """
    inner = inspect.unwrap(function, stop=inspect.ismethod)
    if not isinstance(inner, FunctionType) or inner.__name__ == "<lambda>":
        raise TypeError(f"{function!r} is not a named `def` function, so it has no default cache key: pass `key`")
    module = inner.__globals__
    name = f"{module_name(module)}.{inner.__qualname__}"
    source = _source_of(module)
    if source is None:
        # Nothing identifies a function of an interactive session, so it takes only the results that it has stored itself.
        return CallKey(name, os.urandom(16).hex())
    definition = _Definition(
        os.path.realpath(module["__file__"]), (module, module.get("__spec__")), _parts(function, inner)
    )
    digest = hashlib.sha256(source)
    identity_key = (key_space, name, digest.digest())
    if _DEFINITIONS.setdefault(identity_key, definition).conflicts_with(definition):
        raise TypeError(f"another cached function is also named {name}, and would share its results: pass `key`")
    _DEFINITIONS[identity_key] = definition
    for value in definition.parts:
        with suppress(TypeError, RecursionError):
            digest.update(b"\0" + canonical_text(value, models=True).encode())
    return CallKey(name, digest.hexdigest())


def _source_of(module: dict[str, Any]) -> bytes | None:
    """Returns the contents of the file of the module with these globals, or None if there is no such file."""
    if file := module.get("__file__"):
        with suppress(OSError):
            return Path(file).read_bytes()
        # The loader also reads from archives.
        with suppress(OSError, AttributeError):
            return bytes(module["__loader__"].get_data(file))
    return None


def _parts(function: Any, inner: FunctionType) -> list[object]:
    """Returns the code objects and captured variables of `function` and of all that it wraps, down to `inner`."""
    if function is inner:
        return [inner.__code__, *_captured(inner)]
    wrapped = function.__wrapped__
    own = [function.__code__, *_captured(function)] if isinstance(function, FunctionType) else [function]
    return [*(part for part in own if part is not wrapped), *_parts(wrapped, inner)]


def _captured(function: FunctionType) -> list[object]:
    """Returns the values of the variables that the closure `function` captures.

    For a variable that is not assigned yet, the list has its cell object instead. If that variable is the function's
    own name, it is left out.
    """
    values = []
    for variable, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            values.append(cell.cell_contents)
        except ValueError:
            if variable != function.__name__:
                values.append(cell)
    return values


def _same(first: object, second: object) -> bool:
    """Whether two objects are the same one, or are immutable and have the same value."""
    try:
        return first is second or (canonical_text(first) == canonical_text(second) and hash(first) == hash(second))
    except TypeError:
        return False
