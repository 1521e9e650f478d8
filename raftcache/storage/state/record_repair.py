"""Repairs damaged records in place, in the pages of one commit, and looks up intact copies for other replicas.

The Merkle tree of a commit lists the checksum of each of its records. So a copy from any source can be proven to be
the version that this commit has lost, whichever log position its source has reached. A repair changes neither the
tree nor the state: it only restores what the pages held before the damage.

Writing the record through the storage engine would repair the live state only. The checkpoint, and the commits that
snapshots and backups are reading, would keep the damaged page, and the engine would have to handle a page that may crash
it. Overwriting the page repairs all commits that share it, needs no disk space, and also works on a closed database.

    what is damaged                         how it is repaired
    records in a readable page              they are replaced by copies
    the structure of a leaf page            it is rebuilt from copies of all records in its range of keys, if the
                                            pages of its large values can still be found
    one bit in a node of the Merkle tree    the bit is found by trying each against the digest in the node's parent
    anything else                           `Corruption` is raised, and the replica needs a snapshot

Rules of this file:
- The functions only read, and may run in a thread. `CommitRepairs` writes their result before any page of the commit
  can be reused.
- A power cut during that write leaves at worst a damaged page, which is found again.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from msgspec import Struct

from raftcache.errors import Corruption, RecordDamaged
from raftcache.statemachine.merkle.node import ENTRY_BYTES, KEY_HASH_BYTES, entry_of, key_hash_of
from raftcache.statemachine.merkle.node_cache import MerkleNodeCache
from raftcache.statemachine.merkle.tree import LeafRange, MerkleTree
from raftcache.statemachine.model.layout import (
    HASH_BYTES,
    KEYS_END,
    TABLE_DATA,
    digest_of,
    is_sealed,
    with_one_bit_flipped,
)
from raftcache.statemachine.tables.meta import AppliedState
from raftcache.storage.state.engine import CommitEditor, FileWrite, RecordPage

SEARCHED_PAGES_MAX: Final = 1024
"""The most pages, or leaves of the Merkle tree, that a lookup reads. A range may have many more keys in a later state."""
COPIES_BYTES_MAX: Final = 4 << 20
"""A lookup ends with the record that reaches this size. The caller asks again for the rest."""

Copies = dict[bytes, bytes]
"""Records by their record key. Those from another replica are not trusted."""


class MissingRecords(Struct, frozen=True):
    """Describes the records that a commit has lost. Their keys may be unknown, because a leaf has only their hashes."""

    lo: bytes
    hi: bytes
    """The records have keys in `[lo, hi)`."""
    entries: list[bytes]
    """Their entries in the Merkle tree."""
    likely_key: bytes
    """The record key at which the damage was found."""

    @property
    def has_large_record(self) -> bool:
        return any(entry[-1] for entry in self.entries)

    def accepts(self, key: bytes, record: bytes) -> bool:
        """Returns whether `record` is proven to be one of the missing records."""
        return self.lo <= key < self.hi and entry_of(key, record) in self.entries and is_sealed(key, record)


@dataclass(slots=True)
class RepairPlan:
    """What can be repaired around one key with the copies at hand, and what is still missing afterwards."""

    writes: list[FileWrite] = field(default_factory=list)
    missing: MissingRecords | None = None
    is_key_intact: bool = True
    """Whether the record that was asked about is readable. Its neighbours may be `missing` even then."""
    has_unreadable_page: bool = False
    """Whether the structure of a page is damaged, so that the storage engine must not use it."""


def plan_repair(
    commit: CommitEditor, key: bytes, copies: Copies, live_leaf: LeafRange | RecordDamaged | None = None
) -> RepairPlan:
    """Compares the records around `key` with their leaf of the Merkle tree, and plans to replace the damaged ones.

    The live state stores its tree only at the end of a write-back. So for that state the caller passes `live_leaf`: the
    leaf of `key`, or the error with which its lookup has failed.

    Raises: `Corruption` if the damage cannot be repaired in place; `OSError`.
    """
    if isinstance(live_leaf, RecordDamaged):
        return _plan_node_repair(commit, live_leaf)
    try:
        tree = None if live_leaf else _stored_tree(commit)
        leaves = [live_leaf] if live_leaf else list(_leaves_in(tree, key, key + b"\0"))
        pages = list(commit.pages(leaves[0].lo, leaves[0].hi))
        unreadable = [page for page in pages if page.keys is None]
        if unreadable:
            # All records of such a page are needed, including those that neighbouring leaves list.
            lo, hi = min(leaves[0].lo, unreadable[0].lo), max(leaves[0].hi, unreadable[-1].hi)
            leaves = list(_leaves_in(tree, lo, hi))
    except RecordDamaged as damage:
        return _plan_node_repair(commit, damage)
    entries = [
        leaf.entries[at : at + ENTRY_BYTES] for leaf in leaves for at in range(0, len(leaf.entries), ENTRY_BYTES)
    ]
    lo, hi = leaves[0].lo, leaves[-1].hi
    intact, damaged = _check_records(commit, lo, hi, set(entries))
    lost = MissingRecords(lo, hi, sorted(set(entries) - set(intact.values())), key)
    added = {each: record for each, record in copies.items() if lost.accepts(each, record)}
    if still_lost := sorted(set(lost.entries) - {entry_of(*each) for each in added.items()}):
        # Damaged keys stay until it is known which records they stand for.
        replaced = {each: record for each, record in added.items() if each in damaged}
        writes = commit.rewrite([page for page in pages if page.keys is not None], replaced, set())
        is_key_intact = (key in intact or key in replaced) and not unreadable
        return RepairPlan(writes, MissingRecords(lo, hi, still_lost, key), is_key_intact, bool(unreadable))
    return RepairPlan(commit.rewrite(pages, added, damaged - added.keys()))


def _stored_tree(commit: CommitEditor) -> MerkleTree:
    if not (root := AppliedState.load(commit.records).tree_root):
        raise Corruption("its Merkle tree is not stored")
    return MerkleTree.open(commit.records, MerkleNodeCache(), root)


def _leaves_in(tree: MerkleTree | None, lo: bytes, hi: bytes) -> Iterator[LeafRange]:
    """Yields the leaves that cover `[lo, hi)`. Raises: `Corruption` if there is no tree, or it does not cover those keys."""
    if tree is None or hi > KEYS_END:
        raise Corruption("the records of a damaged page are not known")
    lo = max(lo, TABLE_DATA)
    while lo < hi:
        leaf = tree.locate(lo)
        yield leaf
        lo = leaf.hi


def _check_records(
    commit: CommitEditor, lo: bytes, hi: bytes, entries: set[bytes]
) -> tuple[dict[bytes, bytes], set[bytes]]:
    """Returns the entry of each key in `[lo, hi)` whose record is intact and among `entries`, and the other keys."""
    intact: dict[bytes, bytes] = {}
    damaged: set[bytes] = set()
    for key in _readable_keys(commit.pages(lo, hi), lo, hi):
        record = _read(commit, key)
        if is_sealed(key, record) and entry_of(key, record) in entries:
            intact[key] = entry_of(key, record)
        else:
            damaged.add(key)
    return intact, damaged


def _readable_keys(pages: Iterator[RecordPage], lo: bytes, hi: bytes) -> Iterator[bytes]:
    return (key for page in pages for key in page.keys or () if lo <= key < hi)


def _read(commit: CommitEditor, key: bytes) -> bytes:
    """Returns the record under `key`, or no bytes if it is absent or unreadable."""
    with suppress(Corruption):
        return commit.records.get(key) or b""
    return b""


def _plan_node_repair(commit: CommitEditor, damage: RecordDamaged) -> RepairPlan:
    """Plans to undo a flipped bit in a node. Other replicas cannot help, because each has a tree of its own shape."""
    if "node_key" not in damage.metadata:
        raise Corruption(damage.message)
    key, digest = bytes.fromhex(damage.metadata["node_key"]), bytes.fromhex(damage.metadata["digest"])
    for body in with_one_bit_flipped(_read(commit, key)[:-HASH_BYTES]):
        if digest_of(key, body) == digest:
            return RepairPlan(commit.rewrite(list(commit.pages(key, key + b"\0")), {key: body + digest}, set()))
    raise Corruption(damage.message)


# --- Serving other replicas -------------------------------------------------------------------------------------------


def find_copies(commit: CommitEditor, missing: MissingRecords, copies: Copies) -> None:
    """Adds those of the `missing` records that `commit` has to `copies`. Raises: `Corruption`, `OSError`."""
    hashes = {entry[:KEY_HASH_BYTES] for entry in missing.entries}
    pages = islice(commit.pages(missing.lo, missing.hi), SEARCHED_PAGES_MAX)
    for keys in ([missing.likely_key], _readable_keys(pages, missing.lo, missing.hi)):
        for key in keys:
            if len(copies) == len(missing.entries) or sum(map(len, copies.values())) >= COPIES_BYTES_MAX:
                return
            if key not in copies and key_hash_of(key) in hashes and missing.accepts(key, record := _read(commit, key)):
                copies[key] = record


def has_replaced_any(commit: CommitEditor, missing: MissingRecords) -> bool:
    """Returns whether the Merkle tree of a flushed `commit` no longer lists all `missing` records. Raises: `Corruption`."""
    unlisted = set(missing.entries)
    for leaf in islice(_leaves_in(_stored_tree(commit), missing.lo, missing.hi), SEARCHED_PAGES_MAX):
        unlisted -= {leaf.entries[at : at + ENTRY_BYTES] for at in range(0, len(leaf.entries), ENTRY_BYTES)}
    return bool(unlisted)
