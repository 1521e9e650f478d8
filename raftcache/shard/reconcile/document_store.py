"""How the catalog stores a shared document, so that a change costs what it changes.

    KEY             its version is the epoch. It holds the whole document, and nothing from the first patch on
    KEY/<epoch>     the patch that led to this epoch; the last `PATCHES_KEPT` of them
    KEY.base        the whole document of an epoch from which the kept patches lead to the newest

Each change is one command that depends on the version of KEY, so it is atomic. An epoch has one content for ever, so a reader
needs no snapshot of these keys.
"""

import struct
from typing import Final, Protocol

from raftcache.statemachine.operations import (
    SYSTEM_NAMESPACE,
    Comparison,
    Condition,
    ConditionKind,
    Delete,
    Get,
    Put,
    Scan,
    Transaction,
)
from raftcache.statemachine.operations.operation import KeyOperation

PATCHES_KEPT: Final = 512
"""The base is written once in so many changes. With 1,000 shards that adds about as many bytes as the patches have."""

EPOCH: Final = struct.Struct("<Q")


class VersionedDocument(Protocol):
    """Immutable. Its epoch grows by one with each change."""

    @property
    def epoch(self) -> int: ...
    def encode(self) -> bytes: ...


class DocumentStore:
    """Makes the operations on the keys of one document."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._base_key = key + b".base"

    def read_head(self) -> Get:
        return Get(self._key, namespace=SYSTEM_NAMESPACE)

    def read_base(self) -> Get:
        """The value is the epoch, then the document."""
        return Get(self._base_key, namespace=SYSTEM_NAMESPACE)

    def read_patches(self, *, after: int, until: int) -> Scan:
        return Scan(self._patch_key(after + 1), self._patch_key(until + 1), namespace=SYSTEM_NAMESPACE)

    def epoch_of(self, patch_key: bytes) -> int:
        return int(patch_key.rpartition(b"/")[2])

    def write_patch(self, patch: bytes, outcome: VersionedDocument, *, has_base: bool) -> Transaction:
        """Succeeds if the catalog has the epoch before that of `outcome`."""
        epoch = outcome.epoch
        values = {self._key: b"", self._patch_key(epoch): patch}
        if not has_base or epoch % PATCHES_KEPT == 0:
            values[self._base_key] = EPOCH.pack(epoch) + outcome.encode()
        writes: list[KeyOperation] = [Put(key, value, namespace=SYSTEM_NAMESPACE) for key, value in values.items()]
        if epoch > PATCHES_KEPT:
            writes.append(Delete(self._patch_key(epoch - PATCHES_KEPT), namespace=SYSTEM_NAMESPACE))
        return Transaction((self._epoch_equals(epoch - 1),), tuple(writes), namespace=SYSTEM_NAMESPACE)

    def _epoch_equals(self, epoch: int) -> Condition:
        return Condition(self._key, ConditionKind.VERSION, Comparison.EQUAL, number=epoch)

    def _patch_key(self, epoch: int) -> bytes:
        return self._key + f"/{epoch:020}".encode()
