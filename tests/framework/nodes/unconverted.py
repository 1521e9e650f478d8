"""Keeps the indexes of replicas in memory, as they are in a new shard and in a state that release 0.5.0 has written."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from raftcache.shard.state.index_maintenance import IndexMaintainer
from raftcache.statemachine.expiry_maintenance import ExpiryMaintenance


@contextmanager
def trees_in_memory() -> Iterator[None]:
    """No node stores a Merkle tree until the block ends."""
    with patch.object(IndexMaintainer, "_must_store_tree", lambda *_: False):
        yield


@contextmanager
def expiry_indexes_in_memory() -> Iterator[None]:
    """No node begins to store an expiry index until the block ends. The test must be marked `interpreted`."""
    with patch.object(ExpiryMaintenance, "begin_storing", lambda _: None):
        yield
