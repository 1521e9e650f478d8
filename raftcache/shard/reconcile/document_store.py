"""How the catalog stores a replicated document, so that the cost of a change depends on its size and not on the
document's.

    KEY             its version is the epoch. It holds the whole document at first, and is empty from the first patch on
    KEY/<epoch>     the patch that led to this epoch; the last `PATCHES_KEPT` are kept
    KEY.base        the whole document of an epoch from which the kept patches lead to the newest

Each change is one transaction that is conditional on the version of KEY, so it is atomic. The content of an epoch never
changes, so a reader needs no snapshot of these keys.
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
"""The number of patches that the catalog keeps. It also stores the whole document once in this many changes. With 1,000
shards, the whole document is about as large as all kept patches together.
"""

EPOCH: Final = struct.Struct("<Q")


class VersionedDocument(Protocol):
    """An immutable document with an epoch: a version number that grows by one with each change."""

    @property
    def epoch(self) -> int:
        """The document's version number, which grows by one with each change."""

    def encode(self) -> bytes:
        """Returns the whole document as bytes, to be stored or sent to another node."""


class DocumentStore:
    """Builds the operations that read and write one versioned document in the catalog."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._base_key = key + b".base"

    def read_head(self) -> Get:
        """Returns the `Get` that finds the document's current epoch, which is the version of the key that it reads."""
        return Get(self._key, namespace=SYSTEM_NAMESPACE)

    def read_base(self) -> Get:
        """Returns the `Get` of the base, whose value is an epoch followed by the whole document of that epoch."""
        return Get(self._base_key, namespace=SYSTEM_NAMESPACE)

    def read_patches(self, *, after: int, until: int) -> Scan:
        """Returns the `Scan` of the patches that lead from the epoch `after` to the epoch `until`."""
        return Scan(self._patch_key(after + 1), self._patch_key(until + 1), namespace=SYSTEM_NAMESPACE)

    def epoch_of(self, patch_key: bytes) -> int:
        """Returns the epoch to which the patch stored under `patch_key` leads."""
        return int(patch_key.rpartition(b"/")[2])

    def write_patch(self, patch: bytes, outcome: VersionedDocument, *, has_base: bool) -> Transaction:
        """Returns the compare-and-swap transaction that stores `patch`, which leads to the document `outcome`. It also
        writes a new base if there is none yet, or one is due.
        """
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
        """Returns the key of the patch that leads to `epoch`. The keys sort by epoch."""
        return self._key + f"/{epoch:020}".encode()
