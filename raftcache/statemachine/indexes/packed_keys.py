"""Packs many keys into one `bytes` object, for indexes that may hold millions of keys in memory.

A `bytes` object of its own costs a key about 50 bytes beyond its length. Packed, it costs one byte: the `SEPARATOR`.
Searching, splitting and joining packed keys are single calls of `bytes` methods, and so are fast even when interpreted.
"""

import ctypes
from typing import Any, Final, TypeVar

SEPARATOR: Final = b"\xff"
"""The byte between two packed keys. It does not occur in an escaped key, nor in UTF-8 text."""

_Item = TypeVar("_Item")
_untrack: Final[Any] = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def untracked(items: list[_Item]) -> list[_Item]:
    """Returns `items`, hidden from the garbage collector. A list of strings is in no reference cycle, and visiting the
    indexes would cost each full collection 14 ms for a million keys.
    """
    _untrack(items)
    return items


def escape(key: bytes) -> bytes:
    """Returns `key` encoded without the byte `SEPARATOR`. Escaped keys sort as the keys themselves do."""
    return key.replace(b"\xfe", b"\xfe\x00").replace(SEPARATOR, b"\xfe\x01")


def unescape(escaped: bytes) -> bytes:
    return escaped.replace(b"\xfe\x01", SEPARATOR).replace(b"\xfe\x00", b"\xfe")
