"""Damaged records, pages and nodes of a real LMDB file are repaired in place, or the repair is refused."""

import os
import random
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from raftcache.errors import Corruption, RecordDamaged
from raftcache.statemachine.model.layout import DEFAULT_PREFIX, KEYS_END, TABLE_DATA, TABLE_TREE, table_end
from raftcache.statemachine.verification import require_intact
from raftcache.storage.backup.stream import pack
from raftcache.storage.lmdb.chunks import CHUNK_PREFIX
from raftcache.storage.lmdb.editor import LmdbEditor
from raftcache.storage.lmdb.pages import HEADER_BYTES, NODE_BYTES, CommitReader, read_node, read_u64
from raftcache.storage.lmdb.records import LmdbConfig
from raftcache.storage.state import commit_stream
from raftcache.storage.state.engine import PageDamaged
from raftcache.storage.state.record_repair import Copies, RepairPlan, find_copies, plan_repair
from tests.framework.processes.cluster import wait_until
from tests.framework.storage.state_driver import LMDB, Home, Replica

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class DamagedCopy:
    """The checkpoint of an open replica, and a copy of its file from which a peer serves records."""

    def __init__(self, home: Home, values: dict[bytes, bytes], lmdb: LmdbConfig = LMDB) -> None:
        self.replica = replica = Replica(home, lmdb=lmdb).bootstrap()
        replica.put_many(values)
        replica.convert()
        replica.checkpoint()
        self.path, self.root = Path(replica.store.files.data_path), replica.store.database.retained.root
        self.original = self.path.read_bytes()
        self.peer = Path(home.root) / "peer.mdb"
        self.peer.write_bytes(self.original)
        self.fetched: Copies = {}

    def overwrite(self, offset: int, data: bytes) -> None:
        with self.path.open("r+b") as file:
            os.pwrite(file.fileno(), data, offset)

    def flip(self, offset: int, bit: int = 0) -> None:
        self.overwrite(offset, bytes([self.original[offset] ^ 1 << bit]))

    def find(self, data: bytes) -> int:
        """Returns the offset of `data` in a record of the checkpoint. Free space may have old copies."""
        for offset, page, offsets, _ in self.leaves(b"", b"\xff\xff"):
            if (at := page.find(data, min(offsets))) >= 0:
                return offset + at
        return self.original.index(data)

    def leaves(self, lo: bytes = TABLE_DATA, hi: bytes = KEYS_END) -> list[tuple[int, bytes, list[int], list[bytes]]]:
        """Returns the offset, the bytes, the nodes' offsets and the keys of each page that has only keys in this range."""
        with closing(CommitReader(str(self.peer), self.root)) as reader:
            pages = [
                each
                for each in reader.leaf_pages(lo, hi)
                if max(each[1], TABLE_DATA) >= lo and (each[2] or b"\xff") <= hi
            ]
            return [(each[0] * PAGE_BYTES, *reader.read_leaf(*each)) for each in pages]

    def damage(self) -> Corruption | None:
        try:
            with closing(CommitReader(str(self.path), self.root)) as reader:
                require_intact(reader)
        except Corruption as damage:
            return damage
        return None

    def repair(self) -> bool:
        """Repairs all damage that a verification finds, and returns whether the file is intact then."""
        for _ in range(20):
            if not isinstance(damage := self.damage(), RecordDamaged):
                return damage is None
            try:
                with closing(LmdbEditor(str(self.path), self.root)) as editor:
                    plan = plan_repair(editor, damage.record_key, self.fetched)
            except Corruption:
                return False
            for offset, data in plan.writes:
                self.overwrite(offset, data)
            if plan.missing is not None:
                with closing(LmdbEditor(str(self.peer), self.root)) as peer:
                    find_copies(peer, plan.missing, copies := {})
                self.fetched |= copies
        raise AssertionError(f"the repair of {damage.message} does not end")


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Home]:
    with closing(Home.lmdb(tmp_path)) as home:
        yield home


def small_values() -> dict[bytes, bytes]:
    return {b"key %04d" % number: b"value %04d " % number * (1 + number % 7) for number in range(0, 1_600, 2)}


def mixed_values(draw: random.Random) -> dict[bytes, bytes]:
    sizes = [0, 20, 200, 1_900, 2_100, 4_000, 30_000]
    return {b"key %04d" % number: draw.randbytes(draw.choice(sizes)) for number in range(0, 400, 2)}


def test_flipped_bit_in_a_value_is_undone_and_nothing_else_changes(home: Home) -> None:
    """Only that record is fetched, and the open database reads it at once."""
    copy = DamagedCopy(home, small_values())
    copy.flip(copy.find(b"value 0700"))
    with pytest.raises(RecordDamaged):
        copy.replica.get(b"key 0700")
    assert copy.repair()
    assert (copy.original, [DEFAULT_PREFIX + b"key 0700"]) == (copy.path.read_bytes(), list(copy.fetched))
    assert b"value 0700 " == copy.replica.get(b"key 0700")


@pytest.mark.parametrize("position", [0, 3, -1])
@pytest.mark.parametrize("content", ["zeros", "noise", "another page"])
def test_page_of_small_records_is_rebuilt(home: Home, position: int, content: str) -> None:
    """LMDB can then read and change it."""
    values = small_values()
    copy = DamagedCopy(home, values)
    leaves = copy.leaves()
    wrong = {"zeros": bytes(PAGE_BYTES), "noise": os.urandom(PAGE_BYTES), "another page": leaves[5][1]}[content]
    copy.overwrite(leaves[position][0], wrong)
    assert copy.repair()
    assert leaves[position][3] == sorted(copy.fetched)
    assert values == {key: copy.replica.get(key) for key in values}
    copy.replica.delete_many(list(values)[::3])
    copy.replica.put_many({key + b"+": b"new" for key in values})
    copy.replica.checkpoint()
    assert copy.replica.verify_checkpoint() is None


def test_intact_key_beside_an_unreadable_page_does_not_end_the_repair(home: Home) -> None:
    """Both are in one leaf of the Merkle tree. The replica must not go on while LMDB could meet that page."""
    copy = DamagedCopy(home, small_values())
    before, after = copy.leaves()[2:4]
    copy.overwrite(after[0], bytes(PAGE_BYTES))
    with closing(LmdbEditor(str(copy.path), copy.root)) as editor:
        plan = plan_repair(editor, before[3][-1], {})
    assert (True, False) == (plan.has_unreadable_page, plan.is_key_intact)


def test_records_that_would_overlap_the_header_of_their_page_are_refused(home: Home) -> None:
    """A record that takes exactly the free space is accepted."""
    copy = DamagedCopy(home, small_values())
    _, data, offsets, keys = copy.leaves()[3]
    free_bytes = min(offsets) - HEADER_BYTES - 2 * len(offsets)
    size = read_node(data, offsets[0])[0]
    fitting = size + (NODE_BYTES + len(keys[0]) + size) % 2 + free_bytes
    with closing(LmdbEditor(str(copy.path), copy.root)) as editor:
        pages = list(editor.pages(keys[0], keys[1]))
        assert editor.rewrite(pages, {keys[0]: bytes(fitting)}, set())
        with pytest.raises(Corruption, match="do not fit"):
            editor.rewrite(pages, {keys[0]: bytes(fitting + 1)}, set())


def test_pointer_to_a_large_value_is_not_dropped(home: Home) -> None:
    """A repair cannot free the pages of that value, so they would belong to nothing."""
    copy, key = DamagedCopy(home, {b"a": b"small", b"large": bytes(5_000)}), DEFAULT_PREFIX + b"large"
    with closing(LmdbEditor(str(copy.path), copy.root)) as editor, pytest.raises(Corruption, match="does not belong"):
        editor.rewrite(list(editor.pages(key, key + b"\0")), {}, {key})


def test_uncommitted_write_is_not_taken_for_damage(home: Home) -> None:
    """A repair would otherwise write the newer version into a page that the checkpoint shares."""
    copy, key = DamagedCopy(home, small_values()), DEFAULT_PREFIX + b"key 0700"
    replica = copy.replica
    replica.put(b"key 0700", b"newer")
    replica.machine.flush()
    leaf, copies = replica.machine.table.records.tree.locate(key), {key: replica.records.get(key)}
    plan = home.loop.result_of(partial(replica.store.repairs.repair_live, leaf, key, copies))
    assert (RepairPlan(), None) == (plan, copy.damage())


def test_lookup_in_a_destroyed_page_names_its_key(home: Home) -> None:
    """LMDB's transaction is lost, but the replica can repair that page instead of verifying all others first."""
    copy = DamagedCopy(home, small_values())
    offset, _, _, keys = copy.leaves()[3]
    copy.overwrite(offset, bytes(PAGE_BYTES))
    with pytest.raises(PageDamaged) as raised:
        copy.replica.get(keys[0].removeprefix(DEFAULT_PREFIX))
    assert keys[0] == raised.value.damage.record_key


def test_older_version_of_a_page_is_brought_up_to_date(home: Home) -> None:
    """The disk has lost a write that added, removed and changed keys."""
    copy = DamagedCopy(home, small_values())
    old = next(page for _, page, _, keys in copy.leaves() if DEFAULT_PREFIX + b"key 0700" in keys)
    copy.replica.delete_many([b"key 0700"])
    copy.replica.put_many({b"key 0701": b"added", b"key 0702": b"changed"})
    copy.replica.checkpoint()
    copy.root = copy.replica.store.database.retained.root
    copy.peer.write_bytes(copy.path.read_bytes())
    offset, page, _, _ = next(each for each in copy.leaves() if DEFAULT_PREFIX + b"key 0701" in each[3])
    copy.overwrite(offset, page[:8] + old[8:])
    assert copy.repair()
    assert [None, b"added", b"changed"] == [copy.replica.get(b"key 070%d" % number) for number in range(3)]


def test_flipped_bit_in_any_node_of_the_merkle_tree_is_undone_without_a_peer(home: Home) -> None:
    """That includes the root, and a node's own checksum."""
    copy = DamagedCopy(home, small_values())
    with closing(CommitReader(str(copy.path), copy.root)) as reader:
        nodes = [record for _, record in reader.scan(TABLE_TREE, table_end(TABLE_TREE))]
    for node, at in [(nodes[0], 9), (nodes[1], 0), (nodes[2], 100), (nodes[-1], len(nodes[-1]) - 1)]:
        copy.flip(copy.find(node) + at, 5)
        assert copy.damage() is not None
        assert (True, {}, copy.original) == (copy.repair(), copy.fetched, copy.path.read_bytes())


@pytest.mark.parametrize("is_chunked", [False, True])
def test_large_value_is_repaired_in_its_own_pages(home: Home, is_chunked: bool) -> None:
    """A zeroed page in its middle is repaired too."""
    value = random.Random(1).randbytes(100_000)
    lmdb = replace(LMDB, search_pages_max=0) if is_chunked else LMDB
    copy = DamagedCopy(home, {b"a": b"small", b"large": value, b"z": b"small"}, lmdb)
    assert is_chunked == (CHUNK_PREFIX + b"\0\x0a" + DEFAULT_PREFIX + b"large" in copy.original)
    at = copy.find(value[50_000:50_020])
    copy.flip(at)
    copy.overwrite(at // PAGE_BYTES * PAGE_BYTES + PAGE_BYTES, bytes(PAGE_BYTES))
    assert (True, copy.original) == (copy.repair(), copy.path.read_bytes())


@pytest.mark.parametrize("is_chunked", [False, True], ids=["whole", "in chunks"])
@pytest.mark.parametrize("size", [3_000, 20_000])
@pytest.mark.parametrize("place", ["page number", "page count", "first page", "last page"])
def test_large_value_whose_first_or_last_page_is_damaged_is_repaired(
    home: Home, place: str, size: int, is_chunked: bool
) -> None:
    """These pages have the header and the checksum, by which the repair knows that it overwrites no other record."""
    value = random.Random(1).randbytes(size)
    copy = DamagedCopy(
        home, small_values() | {b"key 0701": value}, replace(LMDB, search_pages_max=0) if is_chunked else LMDB
    )
    first, last = (copy.find(part) // PAGE_BYTES * PAGE_BYTES for part in (value[:20], value[-20:]))
    if place.endswith("page"):
        copy.overwrite(first if place == "first page" else last, bytes(PAGE_BYTES))
    else:
        copy.flip(first + (0 if place == "page number" else 14))
    assert copy.repair()
    assert value == copy.replica.get(b"key 0701")


def test_page_whose_keys_are_out_of_order_keeps_its_large_values(home: Home) -> None:
    """A flipped bit in a key makes the whole page unreadable, but leaves the pointers to the large values."""
    copy = DamagedCopy(home, small_values() | {b"key 0701": bytes(5_000), b"key 0703": bytes(6_000)})
    for key in (b"key 0701", b"key 0702"):
        copy.flip(copy.find(key), 4)
        assert copy.repair()
        assert (bytes(5_000), bytes(6_000)) == (copy.replica.get(b"key 0701"), copy.replica.get(b"key 0703"))


@pytest.mark.parametrize("has_same_head", [False, True], ids=["same value", "same value and revisions"])
def test_pointer_to_the_pages_of_another_value_is_not_followed(home: Home, has_same_head: bool) -> None:
    """Even if both values are equal, the repair is refused and the other one stays as it is."""
    copy = DamagedCopy(home, small_values() | {b"key 0701": bytes(5_000), b"key 0703": bytes(5_000)})
    pointers = [
        offset + at + 8 + len(key)
        for offset, page, offsets, keys in copy.leaves()
        for at, key in zip(offsets, keys, strict=True)
        if read_node(page, at)[1]
    ]
    if has_same_head:
        own, other = (read_u64(copy.original, at) * PAGE_BYTES for at in pointers)
        copy.overwrite(other + HEADER_BYTES, copy.original[own + HEADER_BYTES : own + PAGE_BYTES])
    copy.overwrite(pointers[0], copy.original[pointers[1] : pointers[1] + 8])
    before = copy.path.read_bytes()
    with closing(LmdbEditor(str(copy.path), copy.root)) as editor, closing(LmdbEditor(str(copy.peer), None)) as peer:
        key = DEFAULT_PREFIX + b"key 0701"
        with pytest.raises(Corruption, match="may belong to another record"):
            plan_repair(editor, key, {key: peer.records.get(key)})
    assert (False, before) == (copy.repair(), copy.path.read_bytes())


@pytest.mark.parametrize(
    "trials", [pytest.param(40, marks=pytest.mark.slow), pytest.param(2_000, marks=pytest.mark.long)]
)
@pytest.mark.parametrize("is_mixed", [False, True], ids=["small", "mixed"])
def test_any_flipped_bit_among_the_records_is_repaired_or_refused(home: Home, is_mixed: bool, trials: int) -> None:
    """Pages with only small records are always repaired. A repair never changes another page."""
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    draw = random.Random(seed)
    copy = DamagedCopy(home, mixed_values(draw) if is_mixed else small_values())
    leaves, refused = copy.leaves(), 0
    for _ in range(trials):
        offset, _, offsets, _ = draw.choice(leaves)
        copy.flip(
            offset + draw.choice([draw.randrange(40), draw.randrange(min(offsets), PAGE_BYTES)]), draw.randrange(8)
        )
        refused += not copy.repair()
        content = copy.path.read_bytes()
        end = offset + PAGE_BYTES
        assert (copy.original[:offset], copy.original[end:]) == (content[:offset], content[end:])
        copy.overwrite(offset, copy.original[offset:end])
    print(f"{refused} refused")
    assert refused < trials / 2 if is_mixed else refused == 0


@pytest.mark.slow
def test_snapshot_continues_after_a_repair_and_arrives_intact(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    """The damaged page may have been sent before its record was verified, so the stream goes back a little."""
    monkeypatch.setattr(commit_stream, "UNVERIFIED_BYTES_MAX", 2 << 20)
    draw = random.Random(1)
    values = {b"key %04d" % number: draw.randbytes(10_000) for number in range(1_000)}
    copy = DamagedCopy(home, values)
    expected = copy.replica.snapshot().data
    copy.flip(copy.find(values[b"key 0900"]))
    with closing(copy.replica.store.state_copies.open_snapshot()) as reader:
        header, received = reader.chunk(), bytearray()
        with pytest.raises(RecordDamaged):
            while True:
                received += reader.chunk()
        assert DEFAULT_PREFIX + b"key 0900" == reader.damaged_key
        assert copy.repair()
        reader.on_repaired()
        assert reader.seek(len(received))
        while reader.is_skipping:
            reader.skip_some()
        assert reader.size < len(expected) // 2
        del received[reader.offset :]
        assert header == reader.chunk()
        assert expected == header + received + b"".join(iter(reader.chunk, b""))


@pytest.mark.slow
def test_backup_continues_after_a_repair_where_it_has_stopped(home: Home) -> None:
    """The client already has the blocks before the damage, and gets each byte once."""
    draw = random.Random(1)
    values = {b"key %04d" % number: draw.randbytes(10_000) for number in range(1_000)}
    copy, received = DamagedCopy(home, values), bytearray()
    expected = b"".join(pack(copy.replica.records))
    copy.flip(copy.find(values[b"key 0900"]))
    with closing(copy.replica.store.state_copies.open_backup()) as reader:

        def read_to_the_end() -> None:
            wait_until(lambda: received.extend(reader.read(len(received))) or reader.is_complete, "the stream")

        with pytest.raises(RecordDamaged):
            read_to_the_end()
        assert (True, True) == (len(received) > 0, copy.repair())
        reader.on_repaired()
        read_to_the_end()
    assert expected == received
