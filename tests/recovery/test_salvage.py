"""Salvaging a damaged LMDB file and replaying its log saves what can be read, names the rest, and invents nothing."""

import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random

import pytest

from raftcache.catalog.metadata import ClusterMetadata, ShardMetadata
from raftcache.config.settings import LimitsSection
from raftcache.model.ids import ClusterId, Index, ShardId
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.recovery import verified_replay
from raftcache.recovery.partial_replay import replay
from raftcache.recovery.salvage import KeyLoss, salvage
from raftcache.recovery.stopped_node import StateFile, search_states
from raftcache.statemachine.codec import encode_batch, encode_operation
from raftcache.statemachine.collections.collection import new_collection
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.collection_records import GARBAGE
from raftcache.statemachine.model.layout import DEFAULT_PREFIX, data_prefix, decode_record
from raftcache.statemachine.model.lease_records import LEASES
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import PINNED, slot_of
from raftcache.statemachine.operations import (
    Append,
    CloseShard,
    CollectGarbage,
    Command,
    CommitPart,
    CompareAndSwap,
    Condition,
    ConditionKind,
    Delete,
    Evict,
    GrantLease,
    ImportRecords,
    Increment,
    OpenSession,
    OpenShard,
    Operation,
    OptimisticCommit,
    Put,
    PutMany,
    RevokeLease,
    SessionStamp,
    SetNamespaces,
    SetWriteLimit,
    Transaction,
    TtlKind,
)
from raftcache.statemachine.tables.meta import OWNERSHIP_KEY, STATE_KEY, ShardPhase, SlotOwnership
from raftcache.statemachine.tables.namespaces import (
    FIRST_ALLOCATION,
    Eviction,
    Namespace,
    NamespaceStats,
    NamespaceTotals,
    QuotaShare,
)
from raftcache.statemachine.verification import verify
from raftcache.storage.lmdb.damaged_file import TreeRoot
from raftcache.storage.lmdb.pages import FORMAT, HEADER_BYTES, MetaPage
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords
from raftcache.storage.state.manifest import DATA_FILE, Checkpoint
from tests.framework.statemachine.collections import StoredCollection, check_pages, commit_of
from tests.framework.statemachine.shard import ALL_SLOTS, TERM, slot_for, token

CONFIG = LmdbConfig(map_bytes_min=1 << 26)
SHARD = ShardId(1)
SESSION = 1 << 16 | SHARD
"""The id of the first session that the shard opens."""
KEYS = [b"{%d}%03d" % (number // 40, number) for number in range(200)]
"""Five slots, each with several pages of keys."""
NOW_MS = 1_800_000_000_000
Values = dict[bytes, tuple[bytes, int]]


def value(key: bytes, version: str = "first") -> bytes:
    return (b"<%s %s>" % (key, version.encode())).ljust(9000 if key == KEYS[77] else 200, b".")


class Replica:
    """A state machine on LMDB that keeps its log, and can leave a copy of its file behind."""

    def __init__(self, directory: Path, *, is_filling: bool = False, config: LmdbConfig = CONFIG) -> None:
        self.directory = directory
        self.records = LmdbRecords(directory, config)
        ranges, phase = ((), ShardPhase.FILLING) if is_filling else (ALL_SLOTS, ShardPhase.OPEN)
        StateMachine.create(
            self.records, shard=SHARD, ranges=ranges, index=Index(1), term=TERM, configuration=b"", phase=phase
        )
        self.machine = StateMachine(self.records, LimitsSection())
        self.log: list[LogEntry] = []
        if not is_filling:
            self.run(OpenSession(), *(Put(key, value(key)) for key in KEYS))

    def run(self, *operations: Operation, sequence: int = 0, key: int = 0) -> None:
        """Applies the operations as one entry: with a `sequence` number of the first session, or an idempotency `key`."""
        stamp = SessionStamp(SESSION, sequence, 1) if sequence else None
        index = Index(self.machine.applied_index + 1)
        commands = [
            Command(operation, slot_for(operation), stamp, token(key) if key else None) for operation in operations
        ]
        data = encode_batch(commands, proposed_ms=index, time_of_day=(NOW_MS + index, NOW_MS + index))
        self.machine.apply(index, TERM, data)
        self.log.append(LogEntry(TERM, index, EntryKind.COMMANDS, data))

    def store_tree(self) -> None:
        """Stores the Merkle tree, as a replica does in the background."""
        tree = self.machine.table.records.tree
        while not tree.is_stored:
            tree.convert_some()

    def checkpoint(self) -> StateFile:
        """Retains the present state for good, and returns it in a copy of the file."""
        self.machine.flush()
        self.records.flush()
        root = self.records.retain_commit().root
        return StateFile(self.copy(), Checkpoint.of(self.records, format=FORMAT, root=root), TreeRoot.of(root))

    def copy(self) -> str:
        return shutil.copy(self.directory / DATA_FILE, tempfile.mkdtemp(dir=self.directory))

    def recover(
        self, state: StateFile, *others: StateFile, knows_time: bool = True, metadata: ClusterMetadata | None = None
    ) -> tuple[Values, KeyLoss]:
        """Salvages `state` and replays the log. Asserts that each saved key is right and each missing one is named."""
        index = state.checkpoint.index
        with closing(LmdbRecords(Path(tempfile.mkdtemp(dir=self.directory)), CONFIG)) as records:
            entries = [entry for entry in self.log if entry.index > index]
            salvaged = salvage(state, others, records, SHARD, metadata or ClusterMetadata(ClusterId(1), 0), entries)
            clock = self.log[0] if knows_time else None
            replay(records, salvaged, entries, clock=clock)
            self.recovered = SlotOwnership.load(records)
            check_pages(StateMachine(records, LimitsSection()))
            report, saved, loss = verify(records), values_in(records), salvaged.loss
        assert ([], self.machine.applied_index) == (report.problems, report.applied_index)
        self.machine.flush()
        true = values_in(self.records)
        assert {key: true.get(key) for key in saved} == saved
        unnamed = true.keys() - saved.keys() - set(loss.keys)
        assert len(unnamed) <= loss.count
        for key in unnamed:
            assert slot_of(key[5:]) in loss.slots
            assert any(after < key and (before is None or key < before) for after, before in loss.gaps)
        return {key[5:]: each for key, each in saved.items()}, loss


def values_in(records: Records) -> Values:
    """Returns the value and expiry of each user's key that a restore would keep."""
    items = [*records.scan(DEFAULT_PREFIX, data_prefix(1)), *records.scan(data_prefix(16), b"E")]
    entries = {key[:5] + (entry := decode_record(key, record)).key: entry for key, record in items}
    return {key: (entry.value, entry.expiry_ms) for key, entry in entries.items() if not entry.lease}


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[Replica]:
    replica = Replica(tmp_path)
    with closing(replica.records):
        yield replica


def page_bytes(state: StateFile) -> int:
    return MetaPage(state.checkpoint.root).page_bytes


def overwrite(state: StateFile, offset: int, data: bytes) -> None:
    with open(state.path, "r+b") as file:
        file.seek(offset)
        file.write(data)


def page_with(state: StateFile, data: bytes) -> int:
    """Returns the offset of the last page that holds `data`, which is the newest because no page is ever reused."""
    return Path(state.path).read_bytes().rindex(data) // page_bytes(state) * page_bytes(state)


def zero_page(state: StateFile, data: bytes) -> None:
    overwrite(state, page_with(state, data), bytes(page_bytes(state)))


def flip_in(state: StateFile, data: bytes) -> None:
    overwrite(state, Path(state.path).read_bytes().rindex(data) + 1, bytes([data[1] ^ 1]))


def stored(*keys: bytes) -> list[bytes]:
    return [DEFAULT_PREFIX + key for key in keys]


@pytest.mark.slow
@pytest.mark.parametrize("number", [50, 77])
def test_flipped_bit_costs_one_key_and_says_where_it_was(replica: Replica, number: int) -> None:
    """The other keys of its page are saved, and the report has its slot and its two neighbours."""
    state = replica.checkpoint()
    flip_in(state, value(KEYS[number])[:20])
    saved, loss = replica.recover(state)
    assert {KEYS[number]} == set(KEYS) - saved.keys()
    after, before = stored(KEYS[number - 1], KEYS[number + 1])
    assert KeyLoss(1, [slot_of(KEYS[number])], [(after, before)], 39) == loss


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        lambda state: overwrite(state, state.root.page * page_bytes(state), bytes(page_bytes(state))),
        lambda state: overwrite(state, 0, bytes(2 * page_bytes(state))),
        lambda state: overwrite(state, page_with(state, value(KEYS[50])), bytes(HEADER_BYTES + 20)),
        lambda state: flip_in(state, b"H" + (slot_of(KEYS[0]) // 64).to_bytes(2) + b"\1"),
    ],
    ids=["root", "meta pages", "header of a leaf", "sums of slots"],
)
def test_damage_that_hits_no_record_costs_nothing(replica: Replica, damage: Callable[[StateFile], None]) -> None:
    """Every key is found and proven, so even a transaction in the log is applied."""
    state = replica.checkpoint()
    replica.run(Transaction((), (Put(KEYS[50], b"later"),)))
    damage(state)
    saved, loss = replica.recover(state)
    assert (len(KEYS), KeyLoss()) == (len(saved), loss)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["root", "chunk"])
def test_record_in_chunks_is_saved_without_the_tree_and_never_from_older_chunks(tmp_path: Path, damage: str) -> None:
    """Only damage to one of its own chunks costs the record."""
    replica = Replica(tmp_path, config=replace(CONFIG, search_pages_max=0))
    with closing(replica.records):
        replica.checkpoint()
        replica.run(Put(KEYS[77], value(KEYS[77], "second")))
        state = replica.checkpoint()
        assert value(KEYS[77], "second") not in Path(state.path).read_bytes()
        if damage == "root":
            overwrite(state, state.root.page * page_bytes(state), bytes(page_bytes(state)))
        else:
            flip_in(state, value(KEYS[77], "second")[:20])
        assert ({KEYS[77]} if damage == "chunk" else set()) == set(KEYS) - replica.recover(state)[0].keys()


def test_older_copy_of_a_lost_page_brings_no_deleted_or_old_key_back(replica: Replica) -> None:
    """A free page fills a slot only if that then adds up, which it does after a delete and not after an overwrite."""
    replica.checkpoint()
    replica.run(Delete(KEYS[50]), Put(KEYS[130], value(KEYS[130], "second")))
    state = replica.checkpoint()
    zero_page(state, value(KEYS[51]))
    zero_page(state, value(KEYS[130], "second"))
    saved, loss = replica.recover(state)
    assert [slot_of(KEYS[130])] == loss.slots
    assert (True, False, False) == (KEYS[51] in saved, KEYS[50] in saved, KEYS[130] in saved)


@pytest.mark.slow
def test_replicas_that_are_damaged_at_different_places_fill_each_other(replica: Replica) -> None:
    """The other replica's checkpoint may be older, as long as it has the same versions of the missing keys."""
    older = replica.checkpoint()
    replica.run(Put(KEYS[0], b"second"))
    state = replica.checkpoint()
    zero_page(state, value(KEYS[100]))
    zero_page(older, value(KEYS[150]))
    assert 1 < replica.recover(state)[1].count
    assert KeyLoss() == replica.recover(state, older)[1]


@pytest.mark.slow
def test_record_that_is_damaged_on_all_replicas_is_the_only_loss(replica: Replica) -> None:
    """Each replica has lost another record too, which the others still have. The first of these is in the same slot."""
    replica.store_tree()
    states = [replica.checkpoint() for _ in range(3)]
    for state, other in zip(states, (KEYS[75], KEYS[100], KEYS[150]), strict=True):
        flip_in(state, value(KEYS[50])[:20])
        flip_in(state, value(other)[:20])
    saved, loss = replica.recover(*states)
    assert ({KEYS[50]}, 1) == (set(KEYS) - saved.keys(), loss.count)


@pytest.mark.parametrize(
    ("has_tree", "lost"), [(False, KEYS[40:80]), (True, [KEYS[50]])], ids=["without a tree", "with a tree"]
)
def test_page_that_the_disk_has_kept_at_an_older_version_is_not_believed(
    replica: Replica, has_tree: bool, lost: list[bytes]
) -> None:
    """Its records pass their checksums, but their slot does not add up. Only a Merkle tree can tell which are current."""
    if has_tree:
        replica.store_tree()
    replica.checkpoint()
    replica.run(Put(KEYS[50], value(KEYS[50], "second")))
    state = replica.checkpoint()
    old, new = page_with(state, value(KEYS[50])), page_with(state, value(KEYS[50], "second"))
    overwrite(state, new + 8, Path(state.path).read_bytes()[old + 8 : old + page_bytes(state)])
    saved, loss = replica.recover(state)
    assert (set(lost), len(lost)) == (set(KEYS) - saved.keys(), loss.count)


@pytest.mark.slow
def test_commands_that_read_a_lost_key_lose_what_they_write(replica: Replica) -> None:
    """Puts are applied, and so are commands on known keys. A put makes a lost key known again, but its retry does not."""
    lost, known, absent = KEYS[50], KEYS[51], b"{1}new"
    replica.run(Put(lost, b"7"), Put(known, b"7"), Put(b"{1}twice", b"<lost too>"))
    replica.run(Put(b"{1}twice", b"<lost too>"), sequence=1)
    state = replica.checkpoint()
    flip_in(state, DEFAULT_PREFIX + lost)
    flip_in(state, b"<lost too>")
    replica.run(Put(b"{1}twice", b"<lost too>"), sequence=1)
    replica.run(Increment(lost), Increment(known), Increment(absent), Increment(b"{0}new"), Append(b"{1}twice", b"!"))
    replica.run(Transaction((Condition(lost, ConditionKind.EXISTS),), (Delete(KEYS[52]),)), Put(b"{1}put", b"1"))
    replica.run(Increment(b"{1}put"))
    saved, loss = replica.recover(state)
    assert stored(lost, KEYS[52], absent, b"{1}twice") == loss.keys
    assert [b"8", b"1", b"2"] == [saved[key][0] for key in (known, b"{0}new", b"{1}put")]


def test_writes_of_a_lost_session_are_not_repeated(replica: Replica) -> None:
    """Without its session, a retry cannot be told from a new write, so the key is named as lost."""
    replica.run(Increment(b"count"), sequence=1)
    state = replica.checkpoint()
    flip_in(state, b"S" + SESSION.to_bytes(8))
    replica.run(Increment(b"count"), sequence=1)
    replica.run(Put(b"plain", b"1"))
    saved, loss = replica.recover(state)
    assert (stored(b"count"), len(KEYS) + 1) == (loss.keys, len(saved))


@pytest.mark.slow
@pytest.mark.parametrize("keys_lost", [False, True])
def test_writes_with_an_idempotency_key_are_not_repeated(replica: Replica, keys_lost: bool) -> None:
    """A retry is recognized if the damage lies elsewhere. Otherwise the key that it writes is named as lost."""
    replica.run(Increment(b"count"), key=0xABCDEF123456)
    state = replica.checkpoint()
    flip_in(state, bytes.fromhex("ABCDEF123456") if keys_lost else value(KEYS[3]))
    replica.run(Increment(b"count"), key=0xABCDEF123456)
    assert keys_lost == (b"count" not in replica.recover(state)[0])


def test_retry_of_a_write_that_was_skipped_is_not_taken_for_new(replica: Replica) -> None:
    """The first attempt depended on a lost value, which a later put has replaced."""
    state = replica.checkpoint()
    flip_in(state, value(KEYS[3]))
    replica.run(Increment(KEYS[3]), key=1)
    replica.run(Put(KEYS[3], b"5"))
    replica.run(Increment(KEYS[3]), key=1)
    assert stored(KEYS[3]) == replica.recover(state)[1].keys


def test_write_that_a_quota_refused_does_not_appear(replica: Replica) -> None:
    """A lost key leaves room in its namespace that the replicas did not have."""
    share = QuotaShare(Namespace(16, "small", keys_max=1), keys_max=1)
    shares = (*FIRST_ALLOCATION.shares, share)
    replica.run(SetNamespaces(replace(FIRST_ALLOCATION, stamp=(1, 1), next_number=17, shares=shares)))
    replica.run(Put(b"only", b"<fills it>", namespace=16))
    state = replica.checkpoint()
    flip_in(state, b"<fills it>")
    replica.run(Put(b"refused", b"1", namespace=16))
    assert [data_prefix(16) + b"refused"] == replica.recover(state)[1].keys


def test_a_pinned_namespace_loses_only_its_damaged_key(replica: Replica) -> None:
    """Its keys are accounted to its one slot. So the others are saved, and a later write of the lost one is distrusted."""
    number = PINNED | 16
    shares = (*FIRST_ALLOCATION.shares, QuotaShare(Namespace(number, "pinned")))
    replica.run(SetNamespaces(replace(FIRST_ALLOCATION, stamp=(1, 1), next_number=17, shares=shares)))
    replica.run(Put(b"hit", b"<is damaged>", namespace=number), Put(b"spared", b"1", namespace=number))
    state = replica.checkpoint()
    flip_in(state, b"<is damaged>")
    replica.run(Append(b"hit", b"2", namespace=number), Append(b"spared", b"2", namespace=number))
    saved, loss = replica.recover(state)
    assert ([data_prefix(number) + b"hit"], len(KEYS) + 1) == (loss.keys, len(saved))


@pytest.mark.slow
def test_lost_metadata_costs_only_later_writes_and_unknown_expiries(replica: Replica) -> None:
    """The keys of the checkpoint are saved, and those with a TTL too if a log entry states the time."""
    replica.run(Put(b"expiring", b"1", ttl_ms=60_000))
    state = replica.checkpoint()
    flip_in(state, b"Mstate")
    assert KeyLoss() == replica.recover(state)[1]
    assert KeyLoss(keys=stored(b"expiring")) == replica.recover(state, knows_time=False)[1]
    replica.run(Put(KEYS[0], b"later"))
    assert KeyLoss(keys=stored(KEYS[0])) == replica.recover(state)[1]


def test_stored_expiry_index_is_left_out_and_its_damage_loses_nothing(replica: Replica) -> None:
    """A replica would rebuild it from the keys."""
    replica.machine.expiry_maintenance.begin_storing()
    replica.run(Put(b"expiring", b"1", ttl_ms=60_000))
    state = replica.checkpoint()
    (segment,) = replica.records.keys(b"T", b"U", 9)
    flip_in(state, segment)
    assert KeyLoss() == replica.recover(state)[1]


def test_checkpoint_is_found_without_manifest_and_meta_pages(replica: Replica) -> None:
    """The file's newer commits mix old and new records, and are passed over."""
    checkpoint = replica.checkpoint().checkpoint
    for key in KEYS[::50]:
        replica.run(Append(key, b"later"))
        replica.machine.write_back.begin_storing()
        replica.machine.write_back.store_some()
        replica.records.flush()
    path = Path(replica.copy())
    path.write_bytes(bytes(8192) + path.read_bytes()[8192:])
    (found,) = search_states(str(path))
    assert (checkpoint.index, KeyLoss()) == (found.checkpoint.index, replica.recover(found)[1])


@dataclass
class Workload:
    """Draws random writes of all kinds, whose outcomes depend on each other, and retries some."""

    replica: Replica
    random: Random
    sequence: int = 0

    def run(self, count: int) -> None:
        sent: list[tuple[Operation, int]] = []
        for _ in range(count):
            self.sequence += 1
            sent.append((self._operation(), self.sequence))
            for operation, sequence in (sent[-1], self.random.choice(sent)):
                self.replica.run(operation, sequence=sequence)

    def _operation(self) -> Operation:
        random, machine = self.random, self.replica.machine
        first = random.randrange(0, len(KEYS), 40)
        key, other = random.sample(KEYS[first : first + 40 : 6], 2)
        entry, new = machine.table.get(other), b"%d" % random.randrange(3)
        unchanged = Condition(other, ConditionKind.MOD_REVISION, number=entry.mod_revision if entry else 0)
        lease = next(
            (int.from_bytes(name[-8:]) for name in machine.first_keys(2, 9) if slot_of(name) == slot_of(key)), 0
        )
        return random.choice(
            [
                Put(key, new, ttl_ms=random.choice([0, 10**6])),
                Put(key, new, ttl_kind=TtlKind.KEEP),
                Put(key, new, (Condition(key, ConditionKind.ABSENT),)),
                Put(other, new, (unchanged,)),
                Put(key, new, lease=lease),
                PutMany([key, other], [new, new]),
                Delete(key),
                Increment(key),
                Append(key, new),
                CompareAndSwap(key, b"1", new),
                Transaction((unchanged,), (Put(key, new),), (Delete(key),)),
                RevokeLease(lease) if lease and random.random() < 0.5 else GrantLease(key, 10**6),
            ]
        )


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 300), marks=pytest.mark.long)], ids=["few", "many"])
def test_random_damage_never_gives_a_wrong_value(tmp_path: Path, seeds: range) -> None:
    """Whatever is flipped, zeroed, swapped or cut off, each saved key has its true value and each other one is named."""
    for seed in seeds:
        print("seed", seed)
        random, replica = Random(seed), Replica(Path(tempfile.mkdtemp(dir=tmp_path)))
        with closing(replica.records):
            if seed % 3:
                replica.store_tree()
            workload = Workload(replica, random)
            workload.run(40)
            replica.checkpoint()
            workload.run(20)
            state = replica.checkpoint()
            workload.run(60)
            content, size = bytearray(Path(state.path).read_bytes()), page_bytes(state)
            for _ in range(random.choice([1, 4, 12])):
                page, other = (random.randrange(0, len(content), size) for _ in range(2))
                match random.randrange(4):
                    case 0:
                        content[page + random.randrange(size)] ^= 1 << random.randrange(8)
                    case 1:
                        content[page + random.randrange(HEADER_BYTES + 30)] ^= 1 << random.randrange(8)
                    case 2:
                        content[page : page + size] = bytes(size)
                    case _:
                        content[page : page + size] = content[other : other + size]
            Path(state.path).write_bytes(content[: random.choice([None] * 9 + [random.randrange(len(content))])])
            replica.recover(state)
        shutil.rmtree(replica.directory)


def test_key_that_a_put_has_made_known_can_be_lost_again(replica: Replica) -> None:
    """After a transaction has written it, a command that reads it is not executed on its absence."""
    state = replica.checkpoint()
    flip_in(state, value(KEYS[50])[:20])
    replica.run(Put(b"n", b"1"), Transaction((), (Put(b"n", b"5"),)), Increment(b"n"))
    assert stored(b"n") == replica.recover(state)[1].keys


def test_key_that_was_left_out_for_its_lease_does_not_count_as_absent(replica: Replica) -> None:
    """A put that the replicas have refused because the leased key existed does not appear."""
    replica.run(GrantLease(b"held", 10**6))
    (name,) = replica.machine.first_keys(LEASES, 9)
    replica.run(Put(b"held", b"owner", lease=int.from_bytes(name[-8:])))
    state = replica.checkpoint()
    flip_in(state, value(KEYS[50])[:20])
    replica.run(Put(b"held", b"rival", (Condition(b"held", ConditionKind.ABSENT),)))
    assert stored(b"held") == replica.recover(state)[1].keys


def test_long_key_that_may_have_been_evicted_is_named_whole(replica: Replica) -> None:
    """An eviction names a long key by its stored form. The key is left out all the same, and reported as clients know it."""
    key = b"k" * 1000
    replica.run(Put(key, b"1"), Put(key + b"2", b"2"))
    state = replica.checkpoint()
    zero_page(state, value(KEYS[100]))
    replica.run(Evict(TERM, [stored_key(key)]))
    assert stored(key) == replica.recover(state)[1].keys


def test_write_that_was_refused_because_nothing_could_be_evicted_does_not_appear(replica: Replica) -> None:
    """A namespace with an eviction policy refuses writes too, once its leader has found no victim."""
    share = QuotaShare(Namespace(16, "cache", keys_max=1, eviction=Eviction.TTL), keys_max=1)
    shares = (*FIRST_ALLOCATION.shares, share)
    replica.run(SetNamespaces(replace(FIRST_ALLOCATION, stamp=(1, 1), next_number=17, shares=shares)))
    replica.run(Put(b"first", b"<fills it>", namespace=16), Put(b"second", b"1", namespace=16))
    state = replica.checkpoint()
    flip_in(state, b"<fills it>")
    replica.run(Evict(TERM, [], 16), Put(b"refused", b"1", namespace=16))
    assert [data_prefix(16) + b"refused"] == replica.recover(state)[1].keys


def test_a_write_for_which_eviction_had_no_room_is_not_replayed(replica: Replica) -> None:
    """It would fit only because the key that filled the quota is lost."""
    share = QuotaShare(Namespace(16, "cache", keys_max=1, eviction=Eviction.TTL), keys_max=1)
    shares = (*FIRST_ALLOCATION.shares, share)
    replica.run(SetNamespaces(replace(FIRST_ALLOCATION, stamp=(1, 1), next_number=17, shares=shares)))
    replica.run(SetWriteLimit(16, 1 << 30), Put(b"first", b"<fills it>", namespace=16))
    state = replica.checkpoint()
    flip_in(state, b"<fills it>")
    replica.run(Put(b"refused", b"1", namespace=16))
    assert [data_prefix(16) + b"refused"] == replica.recover(state)[1].keys


def put_hash(replica: Replica, key: bytes) -> None:
    """Stores a hash of several pages, whose values begin with `key`."""
    collection = new_collection(ValueType.HASH, key.ljust(16, b"."), StoredCollection(ValueType.HASH, 256), 256)
    for number in range(40):
        FieldMap(collection).put(b"%d" % number, b"%s holds <%d>" % (key, number))
    replica.run(commit_of(key, collection))


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(("damaged", "lost"), [(b"broken holds <7>", 0), (DEFAULT_PREFIX + b"broken", 1)])
def test_a_collection_that_lacks_a_record_is_left_out_whole(replica: Replica, damaged: bytes, lost: int) -> None:
    """A lost page is reported as its collection's key. The other pages become garbage, also if the root is lost. The log
    after the checkpoint may delete unused pages.
    """
    for key in (b"broken", b"whole", b"deleted"):
        put_hash(replica, key)
    replica.run(Delete(b"deleted"))
    state = replica.checkpoint()
    replica.run(CollectGarbage(TERM, replica.machine.first_keys(GARBAGE, 10), 100))
    # A split of a page leaves stale bytes behind, so the file may hold a record more than once.
    for found in re.finditer(re.escape(damaged), Path(state.path).read_bytes()):
        overwrite(state, found.end() + 2, b"\xff")
    saved, loss = replica.recover(state)
    assert {b"whole"} == saved.keys() - set(KEYS)
    assert (lost, [] if lost else stored(b"broken"), 1 - lost) == (loss.count, loss.keys, loss.unproven_keys)


@pytest.mark.slow
@pytest.mark.interpreted
def test_entries_before_the_first_that_needs_a_lost_record_lose_nothing(replica: Replica) -> None:
    """That includes collections, transactions, and enough new keys to fill the lost record's leaf of the Merkle tree."""
    replica.store_tree()
    state = replica.checkpoint()
    flip_in(state, value(KEYS[50])[:20])
    put_hash(replica, b"hash")
    neighbours = [KEYS[50] + b"%d" % number for number in range(300)]
    replica.run(Transaction((), (Put(KEYS[51], b"5"), Delete(KEYS[52]))), *(Put(key, b"new") for key in neighbours))
    saved, loss = replica.recover(state)
    assert ({KEYS[50], KEYS[52]}, [], 1) == ({*KEYS, *neighbours, b"hash"} - saved.keys(), loss.keys, loss.count)

    replica.run(Increment(KEYS[51]), Append(KEYS[50], b"!"), Transaction((), (Put(KEYS[0], b"uncertain"),)))
    saved, loss = replica.recover(state)
    assert (stored(KEYS[0], KEYS[50]), b"6", True) == (loss.keys, saved[KEYS[51]][0], b"hash" in saved)


def test_log_beyond_the_memory_limit_is_replayed_partially(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the first transaction fits here."""
    monkeypatch.setattr(verified_replay, "MEMORY_BYTES_MAX", 1)
    replica.store_tree()
    state = replica.checkpoint()
    flip_in(state, value(KEYS[50])[:20])
    for key in KEYS[:2]:
        replica.run(Transaction((), (Put(key, b"new"),)))
    assert stored(KEYS[1]) == replica.recover(state)[1].keys


@pytest.mark.slow
@pytest.mark.parametrize("closes_first", [True, False])
def test_damaged_parent_stays_closed_and_refuses_later_writes(replica: Replica, closes_first: bool) -> None:
    """The writes behind the entry that closed a shard were refused, and the replay of a damaged state omits them too."""
    state = None if closes_first else replica.checkpoint()
    replica.run(CloseShard(ShardId(2), 100, replica.machine.applied_index))
    state = state or replica.checkpoint()
    replica.run(Put(KEYS[0], b"refused"))
    flip_in(state, value(KEYS[50])[:20])
    saved, _ = replica.recover(state)
    assert ({KEYS[50]}, replica.machine.ownership) == (set(KEYS) - saved.keys(), replica.recovered)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("copied", "damaged", "opens", "lost"),
    [
        (100, value(KEYS[50])[:20], True, 1),
        (100, OWNERSHIP_KEY, True, 100),
        (0, OWNERSHIP_KEY, True, 0),
        (0, OWNERSHIP_KEY, False, 0),
    ],
    ids=["a key", "the phase", "the phase of the first state", "never opened"],
)
def test_damaged_child_is_filled_from_its_log(
    replica: Replica, tmp_path: Path, copied: int, damaged: bytes, opens: bool, lost: int
) -> None:
    """A checkpoint from the middle of a split's copy gives an open shard only if its log opens it, whatever the cluster
    metadata says.
    """
    replica.machine.flush()
    keys, records = map(list, zip(*replica.records.scan(b"D", b"E"), strict=True))
    revision, batches = replica.machine.revision, [slice(copied), slice(copied, None)][not copied :]
    imports = [ImportRecords(TERM, at + 1, revision, keys[part], records[part]) for at, part in enumerate(batches)]
    child = Replica(Path(tempfile.mkdtemp(dir=tmp_path)), is_filling=True)
    with closing(child.records):
        if copied:
            child.run(imports[0])
        state = child.checkpoint()
        child.run(imports[-1])
        if opens:
            totals = [NamespaceTotals(0, 0, NamespaceStats())]
            child.run(OpenShard(ShardId(7), ALL_SLOTS[0], ALL_SLOTS[0], revision, 0, FIRST_ALLOCATION, totals))
        flip_in(state, damaged)
        listed = ClusterMetadata(ClusterId(1), 5, shards={SHARD: ShardMetadata(SHARD, ALL_SLOTS, ())})
        saved, _ = child.recover(state, metadata=listed)
    assert (len(KEYS) - lost, ALL_SLOTS if opens else ()) == (len(saved), child.recovered.ranges)


def checkpoint_inside_commit(replica: Replica) -> StateFile:
    """Applies an increment and a commit of two keys as one entry, and returns the state with only the first key written."""
    slot, commit_id, machine = slot_of(KEYS[0]), bytes(range(16)), replica.machine
    replica.run(
        CommitPart(slot, commit_id, 0, encode_operation(OptimisticCommit(slot, [], [Put(KEYS[0], b"new")], [])))
    )
    commit = OptimisticCommit(slot, [], [Put(KEYS[1], b"new")], [], commit_id=commit_id, part_count=1)
    index, revision = Index(machine.applied_index + 1), machine.revision
    data = encode_batch([Command(Increment(b"{0}n", 1), slot), Command(commit, slot)], proposed_ms=index)
    machine.apply(index, TERM, data, 1)
    while machine.revision < revision + 2:
        machine.resume(1)
    state = replica.checkpoint()
    machine.resume(1 << 40)
    replica.log.append(LogEntry(TERM, index, EntryKind.COMMANDS, data))
    return state


@pytest.mark.slow
@pytest.mark.parametrize(("is_damaged", "has_tree"), [(False, False), (True, False), (True, True)])
def test_a_checkpoint_inside_an_entry_repeats_none_of_its_commands(
    replica: Replica, is_damaged: bool, has_tree: bool
) -> None:
    """The commit is completed, unless the state is damaged and has no Merkle tree. Then all its keys are left out."""
    if has_tree:
        replica.store_tree()
    state = checkpoint_inside_commit(replica)
    replica.run(Put(KEYS[2], b"the next entry is replayed from its first command"))
    if is_damaged:
        overwrite(state, page_with(state, value(KEYS[100])), bytes(page_bytes(state)))
    saved, _ = replica.recover(state)
    is_complete = has_tree or not is_damaged
    assert (b"1", is_complete, is_complete) == (saved[b"{0}n"][0], KEYS[0] in saved, KEYS[1] in saved)


@pytest.mark.slow
def test_the_progress_of_an_earlier_checkpoint_in_the_same_entry_is_not_believed(replica: Replica) -> None:
    """The disk has kept an older version of that record. Continuing from there would repeat an increment."""
    machine, index = replica.machine, Index(replica.machine.applied_index + 1)
    data = encode_batch([Command(Increment(b"n", 1), slot_of(b"n"))] * 3, proposed_ms=index)
    machine.apply(index, TERM, data, 1)
    replica.checkpoint()
    older = replica.records.get(STATE_KEY)
    machine.resume(1)
    state = replica.checkpoint()
    new, old = page_with(state, replica.records.get(STATE_KEY)), page_with(state, older)
    overwrite(state, new + 8, Path(state.path).read_bytes()[old + 8 : old + page_bytes(state)])
    machine.resume(1 << 40)
    replica.log.append(LogEntry(TERM, index, EntryKind.COMMANDS, data))
    listed = ClusterMetadata(ClusterId(1), 5, shards={SHARD: ShardMetadata(SHARD, ALL_SLOTS, ())})
    assert b"n" not in replica.recover(state, metadata=listed)[0]


@pytest.mark.slow
def test_half_a_commit_without_its_entry_is_reported(replica: Replica, tmp_path: Path) -> None:
    """The recovered state does not wait for that entry."""
    state = checkpoint_inside_commit(replica)
    with closing(LmdbRecords(tmp_path / "recovered", CONFIG)) as records:
        salvaged = salvage(state, [], records, SHARD, ClusterMetadata(ClusterId(1), 0), [])
        replay(records, salvaged, [], clock=None)
        assert (True, False) == (salvaged.ends_mid_command, StateMachine(records, LimitsSection()).mid_entry)


@pytest.mark.slow
@pytest.mark.parametrize("change", [Put(KEYS[50], value(KEYS[50], "second")), Delete(KEYS[50])], ids=["put", "delete"])
@pytest.mark.parametrize("has_copies", [True, False])
def test_outdated_page_is_noticed_beside_other_damage_of_its_slot(
    replica: Replica, change: Operation, has_copies: bool
) -> None:
    """The damaged records could explain why the slot does not add up, whether or not another replica has them."""
    replica.store_tree()
    older = replica.checkpoint()
    replica.run(change)
    state = replica.checkpoint()
    old, new = page_with(older, value(KEYS[49])), page_with(state, value(KEYS[49]))
    overwrite(state, new + 8, Path(state.path).read_bytes()[old + 8 : old + page_bytes(state)])
    for key in KEYS[70:76]:
        flip_in(state, value(key)[:20])
    saved, _ = replica.recover(state, *([older] if has_copies else []))
    lost = set(KEYS) - saved.keys() - {KEYS[50]}
    assert (False, not has_copies, True) == (KEYS[50] in saved, bool(lost), lost <= set(KEYS[70:76]))


@pytest.mark.slow
def test_key_that_an_outdated_page_lacks_is_taken_from_another_replica(replica: Replica) -> None:
    """The page holds no outdated record, and the other damage of its slot could explain why that does not add up."""
    replica.store_tree()
    older, added = replica.checkpoint(), KEYS[50] + b"+"
    replica.run(Put(added, b"new"))
    state = replica.checkpoint()
    other = replace(state, path=replica.copy())
    old, new = page_with(older, value(KEYS[50])), page_with(state, value(KEYS[50]))
    overwrite(state, new + 8, Path(state.path).read_bytes()[old + 8 : old + page_bytes(state)])
    flip_in(state, value(KEYS[75])[:20])
    flip_in(other, value(KEYS[130])[:20])
    saved, loss = replica.recover(state, other)
    assert ({*KEYS, added}, KeyLoss()) == (saved.keys(), loss)
