"""Drives one replica's `StateStore` and state machine as a node would."""

import queue
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import TypeVar

from raftcache.config.settings import LimitsSection
from raftcache.errors import RaftCacheError
from raftcache.model.ids import Index, ReplicaId, ShardId, Slot, Term
from raftcache.raft.configuration import encode_configuration
from raftcache.raft.messages import Configuration, SnapshotMeta
from raftcache.statemachine.codec import encode_batch
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Command, Delete, Get, GetResult, Put
from raftcache.storage.fs.disk import Disk, OsDisk, make_directory
from raftcache.storage.lmdb.records import LmdbConfig
from raftcache.storage.lmdb.state import lmdb_state_store
from raftcache.storage.state.engine import verify_records
from raftcache.storage.state.snapshot_file import SnapshotFile
from raftcache.storage.state.state_copies import StateConfig
from raftcache.storage.state.store import StateStore
from tests.framework.fakes.disk import SimulatedDisk
from tests.framework.fakes.state import simulated_state_store

CONFIGURATION = Configuration(voters=(ReplicaId(1), ReplicaId(2), ReplicaId(3)))
FIRST = SnapshotMeta(Index(1), Term(1), CONFIGURATION)
LMDB = LmdbConfig(map_bytes_min=1 << 30)
UNPACED = StateConfig(copy_bytes_per_second=0, free_bytes_min=0)
TIMEOUT_SECONDS = 60
CHUNK_BYTES = 512 << 10

_Result = TypeVar("_Result")


@dataclass
class SentSnapshot:
    """All bytes of a snapshot, as its sender has read them."""

    meta: SnapshotMeta
    data: bytes


class Loop:
    """A fake event loop that runs posted callbacks only when the test asks for it."""

    def __init__(self) -> None:
        self._posted: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()

    def post(self, call: Callable[[], None]) -> None:
        self._posted.put(call)

    def run_until(self, done: Callable[[], bool]) -> None:
        while not done():
            self._posted.get(timeout=TIMEOUT_SECONDS)()

    def result_of(self, begin: Callable[[Callable[[_Result], None]], None]) -> _Result:
        """Calls `begin` with a callback, runs until that is called, and returns its argument."""
        results: list[_Result] = []
        begin(results.append)
        self.run_until(lambda: bool(results))
        return results[0]

    def drain(self) -> None:
        """Runs the callbacks that are queued now. Background threads may post more later."""
        while not self._posted.empty():
            self._posted.get()()


class Home:
    """A data directory that creates the replicas' stores: on real files and LMDB, or on a simulated disk and engine."""

    def __init__(self, root: str, disk: Disk) -> None:
        self.root = root
        self.disk = disk
        self.loop = Loop()
        self._stores: list[StateStore] = []

    @staticmethod
    def lmdb(path: Path, disk: OsDisk | None = None) -> "Home":
        return Home(str(path), disk or OsDisk())

    @staticmethod
    def memory(disk: SimulatedDisk | None = None) -> "Home":
        disk = disk or SimulatedDisk(Random(0))
        make_directory(disk, "data")
        return Home("data", disk)

    def directory(self, replica: int) -> str:
        return f"{self.root}/replicas/{replica}"

    def names(self, replica: int) -> list[str]:
        """Returns the sorted names in the replica's directory."""
        return sorted(self.disk.listdir(self.directory(replica)))

    def store(self, replica: int, *, lmdb: LmdbConfig = LMDB, config: StateConfig = UNPACED) -> StateStore:
        directory, post = self.directory(replica), self.loop.post
        self._stores.append(
            simulated_state_store(directory, disk=self.disk, post=post)
            if isinstance(self.disk, SimulatedDisk)
            else lmdb_state_store(directory, post=post, lmdb_config=lmdb, config=config, disk=self.disk)
        )
        return self._stores[-1]

    def close(self) -> None:
        """Closes all stores that were created here."""
        for store in self._stores:
            store.close()


class Replica:
    """One replica's `StateStore` and state machine. `log` keeps all applied entries, so that `reopen` can replay them
    as a node does.
    """

    def __init__(self, home: Home, number: int = 1, *, lmdb: LmdbConfig = LMDB) -> None:
        self.home = home
        self.number = number
        self.log: dict[Index, bytes] = {}
        self.store = home.store(number, lmdb=lmdb)
        self._lmdb = lmdb
        self._machine: StateMachine | None = None

    @property
    def machine(self) -> StateMachine:
        assert self._machine is not None, "the replica has no state"
        return self._machine

    @property
    def meta(self) -> SnapshotMeta:
        """The index, term and configuration of the present state."""
        return SnapshotMeta(self.machine.applied_index, self.machine.applied_term, CONFIGURATION)

    def bootstrap(self) -> "Replica":
        assert self.store.open() is None, "there is a state already"
        self.adopt(self.store.bootstrap(write_first_state))
        return self

    def reopen(self) -> Index:
        """Opens the state as a restarted process would, applies the log from there, and returns the opened index."""
        self.store.close()
        self.store = self.home.store(self.number, lmdb=self._lmdb)
        records = open_verified(self.store, self.home.loop)
        assert records is not None, "the replica never had a state"
        self.adopt(records)
        opened_at = self.machine.applied_index
        for index in sorted(self.log):
            if index > opened_at:
                self.machine.apply(index, Term(1), self.log[index])
        return opened_at

    def adopt(self, records: Records) -> None:
        self.records = records
        self._machine = StateMachine(records, LimitsSection())

    def put(self, key: bytes, value: bytes) -> None:
        self.put_many({key: value})

    def put_many(self, values: dict[bytes, bytes]) -> None:
        commands = [Command(Put(key, value), slot_of(key)) for key, value in values.items()]
        self._apply(commands)

    def delete_many(self, keys: list[bytes]) -> None:
        self._apply([Command(Delete(key), slot_of(key)) for key in keys])

    def _apply(self, commands: list[Command]) -> None:
        index = Index(self.machine.applied_index + 1)
        self.log[index] = encode_batch(commands, proposed_ms=1)
        self.machine.apply(index, Term(1), self.log[index])

    def get(self, key: bytes) -> bytes | None:
        result = self.machine.read(Get(key), slot_of(key))
        assert isinstance(result, GetResult), f"reading {key!r} answered {result}"
        return None if result.entry is None else result.entry.value

    def commit(self) -> None:
        """Writes all applied entries to the database's file, without a sync."""
        self.machine.flush()
        self.store.database.flush()

    def begin_checkpoint(self) -> list[RaftCacheError | None]:
        """Starts a checkpoint, and returns a list to which its outcome will be appended."""
        self.machine.flush()
        results: list[RaftCacheError | None] = []
        self.store.checkpoints.begin(results.append)
        return results

    def try_checkpoint(self) -> RaftCacheError | None:
        """Takes a checkpoint, and returns its error, or None if it has succeeded."""
        self.machine.flush()
        return self.home.loop.result_of(self.store.checkpoints.begin)

    def checkpoint(self) -> None:
        """Takes a checkpoint, and asserts that it has succeeded."""
        error = self.try_checkpoint()
        assert error is None, error

    def snapshot(self) -> SentSnapshot:
        """Reads the checkpoint as a snapshot. Raises: `Corruption`."""
        with closing(self.store.state_copies.open_snapshot()) as reader:
            data = b"".join(iter(reader.chunk, b""))
        assert reader.size == len(data)
        return SentSnapshot(reader.meta, data)

    def compact_copy(self) -> SnapshotFile:
        """Copies the checkpoint to a file, and asserts that this has succeeded."""
        return finished(self.home.loop.result_of(self.store.state_copies.begin_compact_copy))

    def receive(self, snapshot: SentSnapshot) -> SnapshotFile | RaftCacheError:
        """Receives another replica's `snapshot` chunk by chunk, and returns the received file or the error."""
        incoming = self.store.state_copies.begin_incoming(snapshot.meta, size=len(snapshot.data))
        for chunk in chunks_of(snapshot):
            incoming.add(chunk)
        return self.home.loop.result_of(incoming.finish)

    def install(self, snapshot: SentSnapshot) -> None:
        """Receives another replica's `snapshot`, and makes it this replica's state."""
        self.adopt(self.store.install(finished(self.receive(snapshot)).meta))

    def verify_checkpoint(self) -> RaftCacheError | None:
        """Finishes a verification of the open database's checkpoint, and returns its outcome."""
        self.store.verification.request()
        return self.home.loop.result_of(self.store.verification.resume)

    def convert(self) -> None:
        """Stores the Merkle tree, as a node does in the background."""
        while not self.machine.table.records.tree.is_stored:
            self.machine.table.records.tree.convert_some()

    def verify(self) -> None:
        """Checks the live records against their checksums and totals. Raises: `Corruption`."""
        self.machine.flush()
        verify_records(self.records, format="", root=b"")


def write_first_state(records: Records) -> None:
    StateMachine.create(
        records,
        shard=ShardId(1),
        ranges=((Slot(0), Slot(16384)),),
        index=FIRST.index,
        term=FIRST.term,
        configuration=encode_configuration(CONFIGURATION),
    )


def open_verified(store: StateStore, loop: Loop) -> Records | None:
    """Opens the store as a node does, with a verification in the background if it asks for one."""
    records = store.open()
    if store.verification.is_needed:
        loop.result_of(store.verification.begin)
        records = store.open()
    return records


def blank(home: Home, number: int = 2) -> Replica:
    """Returns a replica that has no state yet, and is ready to receive a snapshot."""
    replica = Replica(home, number)
    assert replica.store.open() is None, "there is a state already"
    return replica


def finished(result: SnapshotFile | RaftCacheError) -> SnapshotFile:
    """Asserts that a snapshot was made or received, and returns it."""
    assert isinstance(result, SnapshotFile), result
    return result


def chunks_of(snapshot: SentSnapshot) -> list[bytes]:
    """Returns the chunks in which `snapshot` is sent."""
    return [snapshot.data[lo : lo + CHUNK_BYTES] for lo in range(0, len(snapshot.data), CHUNK_BYTES)]
