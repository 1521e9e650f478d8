"""Reads keys from the cluster, each with the revision at which it was like that."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from raftcache.migration.keys.collection_reader import read_parts
from raftcache.migration.keys.namespace_commands import Command, NamespaceCommands
from raftcache.rdb.parts import CollectionPart
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import open_client
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import printable

READ_KEYS_MAX = 500
READ_NAME_BYTES_MAX = 1 << 20
SCAN_TIMEOUT_SECONDS = 30.0
"""A scan that fails must begin again, so it waits this long for a failover."""


@dataclass(slots=True)
class KeyCopy:
    """One key as MIGRATION READ has returned it."""

    key: bytes
    revision: int
    type: str
    """`none` if the key is absent."""
    expire_at_ms: int
    """0 if the key never expires."""
    restriction: str
    """`lease` or `sliding` if the key has what no Redis can hold."""
    content: bytes | None
    """A string's value, or a collection's payload. It is None for a collection that must be read in parts."""

    @property
    def size(self) -> int:
        return len(self.key) + len(self.content or b"")

    @property
    def is_large(self) -> bool:
        return self.content is None and self.type != "none"


class Source:
    """One namespace of the cluster. Its methods raise `CliError` and `RaftCacheError`, such as `NamespaceNotFound`."""

    def __init__(self, admin: AdminClient, target: Target, namespace: str) -> None:
        self._target = replace(target, namespace=namespace, timeout=max(target.timeout, SCAN_TIMEOUT_SECONDS))
        self._commands = NamespaceCommands(admin, namespace)

    def keys(self) -> Iterator[bytes]:
        """Yields the names of all keys."""
        with open_client(self._target) as client:
            yield from (entry.key for entry in client.scan(keys_only=True))

    def copies(self, keys: list[bytes]) -> Iterator[KeyCopy]:
        """Yields a copy of each key. A few hundred small keys of one slot are read at the same revision."""
        at, count = 0, READ_KEYS_MAX
        while at < len(keys):
            asked = keys[at : at + count]
            asked = asked[: max(1, len(asked) * READ_NAME_BYTES_MAX // sum(map(len, asked), 1))]
            replies = self.read([[b"MIGRATION", b"READ", key] for key in asked])
            # Nil postpones a key. An error may be about the size of all replies, or about one slot of several.
            postponed = []
            for key, reply in zip(asked, replies, strict=True):
                if isinstance(reply, list):
                    revision, kind, at_ms, restriction, content = reply
                    yield KeyCopy(key, revision, kind.decode(), at_ms, restriction.decode(), content)
                elif len(asked) == 1:
                    raise unreadable_error(key, reply)
                else:
                    postponed.append(key)
            at += len(asked) - len(postponed)
            keys = [*keys[:at], *postponed, *keys[at + len(postponed) :]] if postponed else keys
            count = max(1, min(READ_KEYS_MAX, 2 * (len(asked) - len(postponed))))

    def parts(self, copy: KeyCopy) -> Iterator[CollectionPart]:
        """Yields a large collection. If it changes meanwhile, the parts are a mixture, and the feed has its name again.

        Raises: `UnreadableKey` too.
        """
        return read_parts(self, copy.key, copy.type)

    # --- See `CollectionSource` ---------------------------------------------------------------------------------------

    def read(self, commands: list[Command]) -> list[Any]:
        return self._commands.try_read(commands)

    def watch(self, key: bytes) -> Callable[[], bool]:
        return lambda: False


def unreadable_error(key: bytes, reason: object) -> CliError:
    """Returns the error for a key that the cluster does not return. Only the code TRYAGAIN makes it an outage."""
    code = ExitCode.UNAVAILABLE if str(reason).startswith("TRYAGAIN") else ExitCode.FAILURE
    return CliError(f"the key {printable(key[:80])} cannot be read: {reason}", code=code)
