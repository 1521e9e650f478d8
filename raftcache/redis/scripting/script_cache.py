"""A node's cache of the sources of Lua scripts. Each user has a part of its own, so none can run, detect, flush or
displace the scripts of another.
"""

import hashlib
from collections import OrderedDict
from typing import Final

SCRIPT_CACHE_BYTES_MAX: Final = 32 << 20
"""The size of the cache, enough for about 23,000 scripts of 1 KiB. After NOSCRIPT, clients send the source again."""
SCRIPT_OVERHEAD_BYTES: Final = 400
"""The memory of one cached script without its source."""


class ScriptCache:
    """Lua sources by user id and SHA-1. When it is full, the user with the most bytes loses scripts in LRU order."""

    def __init__(self) -> None:
        self._sources: dict[int, OrderedDict[bytes, bytes]] = {}
        """The sources of each user by their SHA-1, the least recently used first."""
        self._names: dict[int, dict[bytes, bytes]] = {}
        """The reverse of `_sources`."""
        self._bytes_by_user: dict[int, int] = {}
        self._bytes = 0

    def get(self, user: int, name: bytes) -> bytes | None:
        """Returns the user's script with the SHA-1 `name` and marks it as used, or returns None."""
        sources = self._sources.get(user)
        if sources is None or name not in sources:
            return None
        sources.move_to_end(name)
        return sources[name]

    def name_of(self, user: int, source: bytes) -> bytes:
        """Returns the SHA-1 of `source`, without computing it if the user has cached that script."""
        return self._names.get(user, {}).get(source) or sha1_hex(source)

    def add(self, user: int, source: bytes) -> None:
        """Caches a script as the user's most recently used, and evicts others beyond the limit."""
        name = self.name_of(user, source)
        if self.get(user, name) is not None:
            return
        self._sources.setdefault(user, OrderedDict())[name] = source
        self._names.setdefault(user, {})[source] = name
        self._count(user, len(source) + SCRIPT_OVERHEAD_BYTES)
        while self._bytes > SCRIPT_CACHE_BYTES_MAX:
            largest = max([(size, each) for each, size in self._bytes_by_user.items()])[1]
            sources = self._sources[largest]
            while sources and self._bytes > SCRIPT_CACHE_BYTES_MAX:
                evicted = sources.popitem(last=False)[1]
                del self._names[largest][evicted]
                self._count(largest, -len(evicted) - SCRIPT_OVERHEAD_BYTES)
            if not sources:
                self.flush(largest)

    def flush(self, user: int) -> None:
        self._sources.pop(user, None)
        self._names.pop(user, None)
        self._bytes -= self._bytes_by_user.pop(user, 0)

    def _count(self, user: int, size: int) -> None:
        self._bytes_by_user[user] = self._bytes_by_user.get(user, 0) + size
        self._bytes += size


def sha1_hex(data: bytes) -> bytes:
    """Returns the SHA-1 of `data` in lower-case hexadecimal, the form in which Redis names scripts."""
    return hashlib.sha1(data, usedforsecurity=False).hexdigest().encode()
