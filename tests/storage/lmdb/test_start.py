"""A state with a stored Merkle tree is opened without reading its keys, and is verified while it is in use."""

import os
import re
import struct
import sys
import tracemalloc
from collections.abc import Iterator
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec import structs

from raftcache.errors import Corruption, RaftCacheError, RecordDamaged
from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.verification import PART_BYTES
from raftcache.storage.backup.stream import pack
from raftcache.storage.lmdb.pages import LARGE_VALUE, CommitReader, MetaPage
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords
from raftcache.storage.lmdb.state import SubprocessVerifier
from raftcache.storage.state.engine import StateLost
from raftcache.storage.state.manifest import ManifestWriter, read_manifest
from raftcache.storage.state.verification_pass import CheckpointReplaced
from tests.framework.storage.state_driver import UNPACED, Home, Replica, blank, open_verified
from tests.simulation.zoo import broken

VALUE_BYTES = 30_000
KEYS = [b"key%03d" % number for number in range(40)]


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Home]:
    home = Home.lmdb(tmp_path)
    yield home
    home.close()


def value_of(key: bytes) -> bytes:
    return b"value of " + key + bytes(VALUE_BYTES)


def converted(home: Home, keys: list[bytes] = KEYS) -> Replica:
    """Returns an open replica whose checkpoint has a stored tree, free pages, and too much data for the event loop."""
    replica = Replica(home).bootstrap()
    replica.put_many({key: value_of(key) for key in keys})
    replica.convert()
    replica.checkpoint()
    assert not replica.store.verification.is_state_small
    return replica


def damage_value(replica: Replica, key: bytes) -> None:
    path = Path(replica.store.files.data_path)
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"V", path.read_bytes().index(b"value of " + key))


def checkpoint_root(replica: Replica) -> bytes:
    manifest, _ = read_manifest(replica.home.disk, replica.store.directory)
    assert manifest is not None
    return manifest.checkpoint.root


def test_damaged_key_is_found_by_its_read_and_by_the_verification_that_follows(home: Home) -> None:
    """The start does not read it, and the other keys are served. The verification waits for the repair."""
    replica = converted(home)
    damage_value(replica, KEYS[7])
    replica.reopen()
    assert value_of(KEYS[8]) == replica.get(KEYS[8])
    with pytest.raises(Corruption, match="checksum"):
        replica.get(KEYS[7])
    assert isinstance(home.loop.result_of(replica.store.verification.resume), Corruption)
    assert [DEFAULT_PREFIX + KEYS[7]] == list(replica.store.known_damage.records)
    assert not replica.store.verification.progress.may_continue(replica.store.known_damage)


@pytest.mark.slow
def test_start_reads_as_many_pages_with_many_keys_as_with_few(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """The checks before it read only the metadata and the free list, and need no child process."""
    reads = []
    for number, count in ((1, 1000), (2, 10_000)):
        replica = Replica(home, number).bootstrap()
        replica.put_many({b"{tag}%05d" % key: bytes(1100) for key in range(count)})
        replica.convert()
        replica.checkpoint()
        with monkeypatch.context() as patch:
            calls: list[int] = []
            patch.delattr("subprocess.Popen")
            patch.setattr(os, "pread", lambda *call, calls=calls, real=os.pread: calls.append(1) or real(*call))
            patch.setattr(LmdbRecords, "keys", None)
            replica.reopen()
            assert bytes(1100) == replica.get(b"{tag}00999")
        reads.append(len(calls))
    assert reads[1] <= 1.5 * reads[0] < 300


@pytest.mark.slow
def test_state_is_verified_first_after_a_crash(home: Home) -> None:
    """A page that has crashed LMDB is then found before LMDB can read it again."""
    replica = converted(home)
    damage_value(replica, KEYS[7])
    replica.store.close()
    store = home.store(1, config=replace(UNPACED, verifies_first=True))
    assert open_verified(store, home.loop) is None
    assert [DEFAULT_PREFIX + KEYS[7]] == list(store.known_damage.records)


@pytest.mark.slow
@pytest.mark.interpreted
def test_broken_build_opens_the_damaged_state_after_a_crash(home: Home) -> None:
    """The test above fails if a start ignores the crash."""
    with broken("crash_forgotten"), pytest.raises(AssertionError, match="is None"):
        test_state_is_verified_first_after_a_crash(home)


@pytest.mark.slow
def test_state_that_was_verified_first_is_trusted_again(home: Home) -> None:
    """It needs no verification in the background, and no full one before it is opened the next time."""
    converted(home).store.close()
    store = home.store(1, config=replace(UNPACED, verifies_first=True))
    assert open_verified(store, home.loop) is not None
    assert (None, True) == (store.verification.progress, store.verification.opens_unverified)


@pytest.mark.parametrize("bug", [None, pytest.param("free_list_trusted", marks=pytest.mark.interpreted)])
def test_flipped_page_number_in_the_free_list_is_found_before_any_write(home: Home, bug: str | None) -> None:
    """The list still looks valid, and LMDB would overwrite the page that it now names."""
    with broken(bug) if bug else nullcontext():
        replica = converted(home)
        replica.store.close()
        meta = MetaPage(checkpoint_root(replica))
        with open(replica.store.files.data_path, "r+b") as file:
            # A leaf is filled from its end, so it ends with the lowest page number of its first record.
            at = (meta.free_list.root_page + 1) * meta.page_bytes - 8
            (number,) = struct.unpack("=Q", os.pread(file.fileno(), 8, at))
            os.pwrite(file.fileno(), struct.pack("=Q", number ^ 1), at)
        with nullcontext() if bug else pytest.raises(Corruption, match="list of free pages"):
            replica.reopen()


def test_flipped_commit_number_in_the_free_list_is_found_before_any_write(home: Home) -> None:
    """That number tells LMDB when the pages of its record may be reused."""
    replica = converted(home)
    replica.store.close()
    meta = MetaPage(checkpoint_root(replica))
    with closing(CommitReader(replica.store.files.data_path, meta.root)) as reader:
        key, pages = [record for leaf in reader._leaves(meta.free_list, b"", None, None) for record in leaf][-1]
    commit = int.from_bytes(key)
    with open(replica.store.files.data_path, "r+b") as file:
        at = file.read().index(struct.pack("=Q", commit) + pages, meta.free_list.root_page * meta.page_bytes)
        os.pwrite(file.fileno(), struct.pack("=Q", commit ^ 64), at)
    with pytest.raises(Corruption, match="list of free pages"):
        replica.reopen()


def test_continued_verification_finds_a_used_page_on_the_free_list(home: Home) -> None:
    """A busy replica may never finish a pass in one checkpoint, so a continued one must check the free list too."""
    replica = converted(home)
    meta = MetaPage(checkpoint_root(replica))
    with open(replica.store.files.data_path, "r+b") as file:
        at = (meta.free_list.root_page + 1) * meta.page_bytes - 8
        os.pwrite(file.fileno(), struct.pack("=Q", meta.records.root_page), at)
    with (
        closing(CommitReader(replica.store.files.data_path, meta.root)) as reader,
        pytest.raises(Corruption, match="page"),
    ):
        list(reader.scan(b"D\0\0\0\0" + KEYS[-1], None))


def test_start_refuses_another_state_than_its_manifest_names(home: Home) -> None:
    """After lost writes, the checkpoint's pages may hold an earlier state that is intact in itself."""
    replica = converted(home)
    replica.store.close()
    manifest, _ = read_manifest(home.disk, replica.store.directory)
    assert manifest is not None
    later = structs.replace(manifest.checkpoint, index=manifest.checkpoint.index + 1)
    ManifestWriter(home.disk, replica.store.directory).publish(
        structs.replace(manifest, checkpoint=later), sync_database=False
    )
    with pytest.raises(Corruption, match=f"instead of entry {later.index}"):
        replica.reopen()


def test_state_that_cannot_be_opened_is_verified_before_the_next_attempt(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a damaged page is the reason, every attempt would otherwise fail in the same way."""
    replica = converted(home)
    monkeypatch.setattr(LmdbRecords, "__init__", Mock(side_effect=StateLost("a page is damaged")))
    with pytest.raises(StateLost):
        replica.reopen()
    assert not replica.store.verification.opens_unverified


@pytest.mark.slow
@pytest.mark.parametrize("is_damaged", [False, True])
def test_verification_ends_although_each_checkpoint_is_overwritten(home: Home, is_damaged: bool) -> None:
    """Each attempt checks one part, and then reads pages that were reused. The pass retains no commit, raises no false
    alarm, and still finds damage in its last part.
    """
    keys = [b"key%03d" % number for number in range(4 * PART_BYTES // VALUE_BYTES)]
    replica = converted(home, keys)
    if is_damaged:
        damage_value(replica, keys[-1])
    store, outcomes = replica.store, list[RaftCacheError | None]()
    store.verification.request()
    progress = store.verification.progress
    assert progress is not None
    while store.verification.progress is not None and not progress.damaged_key:
        attempts, reached = len(outcomes), progress.record_count
        store.verification.resume(outcomes.append)
        home.loop.run_until(lambda: progress.record_count > reached or len(outcomes) > attempts)  # noqa: B023
        for _ in range(3 if attempts < 2 else 0):
            replica.put_many({key: bytes(VALUE_BYTES) for key in keys[:-1]})
            replica.machine.flush()
            store.checkpoint_now()
        assert isinstance(replica.records, LmdbRecords)
        assert 1 == len(replica.records._retained_commits)
        home.loop.run_until(lambda: len(outcomes) > attempts)  # noqa: B023
    assert all(isinstance(each, CheckpointReplaced) for each in outcomes[:-1])
    assert is_damaged == isinstance(outcomes[-1], Corruption)
    assert is_damaged or (None, len(keys)) == (outcomes[-1], progress.record_count)


def test_verification_continues_at_its_key_after_an_overwritten_checkpoint(home: Home) -> None:
    """Damage before that key is left to the next pass."""
    replica = converted(home)
    damage_value(replica, KEYS[0])
    store, outcomes = replica.store, list[RaftCacheError | None]()
    store.verification.request()
    store.verification.resume(outcomes.append)
    store.checkpoint_now()
    home.loop.run_until(lambda: bool(outcomes))
    assert isinstance(outcomes[0], CheckpointReplaced)
    assert store.verification.progress is not None
    store.verification.progress.next_key = b"D\0\0\0\0" + KEYS[1]
    assert home.loop.result_of(store.verification.resume) is None


@pytest.mark.parametrize("is_damaged", [False, True])
def test_verification_retains_its_checkpoint_for_one_part(home: Home, is_damaged: bool) -> None:
    """It then gets ahead, or proves the damage, although the checkpoint is overwritten before the child process starts."""
    keys = [b"key%03d" % number for number in range(2 * PART_BYTES // VALUE_BYTES)]
    replica = converted(home, keys)
    if is_damaged:
        damage_value(replica, keys[7])
    store, records, outcomes = replica.store, replica.records, list[tuple[object, int]]()
    store.verification.request()
    progress = store.verification.progress
    assert progress is not None
    assert isinstance(records, LmdbRecords)
    store.verification.resume(lambda error: outcomes.append((type(error), progress.part_count)), retains=True)
    for _ in range(3):
        replica.put_many(dict.fromkeys(keys[8:16], b"v"))
        replica.machine.flush()
        store.checkpoint_now()
    assert 2 == len(records._retained_commits)
    home.loop.run_until(lambda: 1 == len(records._retained_commits))
    assert (([(RecordDamaged, 0)], 0) if is_damaged else ([], 1)) == (outcomes, min(1, progress.part_count))
    home.loop.run_until(lambda: bool(outcomes))
    assert 1 == len(records._retained_commits)


def test_interrupted_verifications_use_up_no_reader_slots(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """The error of each attempt refers to its checkpoint until the garbage collector runs, which may take minutes."""
    replica, errors = converted(home), list[Corruption]()
    store = replica.store

    def read_reused_page(*_: object) -> None:
        errors.append(Corruption("the page was reused"))
        raise errors[-1]

    monkeypatch.setattr(SubprocessVerifier, "verify", read_reused_page)
    store.verification.request()
    for attempt in range(2 * LmdbConfig().readers_max):
        store.verification.resume(lambda _: None)
        store.checkpoint_now()
        home.loop.run_until(lambda: not store._tasks._running)
        assert attempt + 1 == len(errors)
    assert store.database.is_open


@pytest.mark.slow
@pytest.mark.parametrize("copy", ["snapshot", "compaction"])
def test_copy_keeps_the_tree(home: Home, copy: str) -> None:
    """It needs no conversion and no memory for the tree, and it too is opened without reading its keys."""
    replica = converted(home)
    if copy == "snapshot":
        sender, replica = replica, blank(home)
        replica.install(sender.snapshot())
    else:
        compacted = replica.compact_copy()
        assert [] == compacted.indexes.leaves
        replica.store.replace_by(compacted)
    replica.reopen()
    assert replica.store.verification.progress is not None
    assert replica.machine.table.records.tree.is_stored
    assert value_of(KEYS[7]) == replica.get(KEYS[7])


@pytest.mark.slow
@pytest.mark.parametrize("copy", ["snapshot", "compaction", "backup"])
def test_copy_of_an_unverified_state_passes_no_damage_on(home: Home, copy: str) -> None:
    """Each kind of copy verifies what it reads."""
    replica = converted(home)
    damage_value(replica, KEYS[7])
    replica.reopen()
    if copy == "compaction":
        assert isinstance(home.loop.result_of(replica.store.state_copies.begin_compact_copy), Corruption)
        return
    with (
        closing(CommitReader(replica.store.files.data_path, None)) as reader,
        pytest.raises(Corruption, match="checksum"),
    ):
        replica.snapshot() if copy == "snapshot" else list(pack(reader))


@pytest.mark.slow
@pytest.mark.parametrize("read", ["get", "scan"])
def test_flipped_size_of_a_large_value_does_not_exhaust_the_memory(home: Home, read: str) -> None:
    """LMDB accepts any size that ends within the file. Copying a gigabyte would get the node killed at each start."""
    replica = converted(home)
    replica.put_many({b"filler%d" % number: bytes(12 << 20) for number in range(6)})
    replica.checkpoint()
    key = b"D\0\0\0\0" + KEYS[7]
    size = struct.pack("=I", len(replica.records.get(key) or b""))
    with open(replica.store.files.data_path, "r+b") as file:
        content, node = file.read(), size + struct.pack("=HH", LARGE_VALUE, len(key)) + key
        for found in re.finditer(re.escape(node), content):
            os.pwrite(file.fileno(), struct.pack("=I", int.from_bytes(size, sys.byteorder) ^ 1 << 26), found.start())
    replica.reopen()
    tracemalloc.start()
    try:
        with pytest.raises(StateLost, match="claims"):
            replica.get(KEYS[7]) if read == "get" else list(replica.records.scan(key, None))
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
