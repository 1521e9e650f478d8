"""Writes a log on a simulated disk, and damages its files."""

from pathlib import Path

from raftcache.model.ids import Index, ReplicaId, ShardId, Term
from raftcache.raft.messages import LogEntry
from raftcache.raft.ready import HardState
from raftcache.storage.wal.format import SEGMENT_HEADER_BYTES, read_batch, segment_seed
from raftcache.storage.wal.inspection import inspect_wal
from raftcache.storage.wal.wal import ReplicaLog, Wal
from tests.framework.storage.log_model import CLUSTER, NODE, Machine, entries, simulated_machine, write


def used_bytes(machine: Machine, path: str) -> int:
    """Returns the offset at which the valid batches of a segment end."""
    content = machine.read(path)
    number = int(Path(path).stem, 16)
    offset = SEGMENT_HEADER_BYTES
    while (batch := read_batch(content, offset, segment_seed(NODE, number))) is not None:
        offset = batch.end
    return offset


BUSY, IDLE = ReplicaId(1), ReplicaId(2)


def logged(last: int = 9) -> tuple[Machine, Wal]:
    """Returns a machine and its log, in which the replica `BUSY` has the entries 1 to `last`, each in its own batch,
    and `IDLE` has none.
    """
    machine = simulated_machine()
    wal = machine.open()
    for replica in (BUSY, IDLE):
        wal.create(replica, ShardId(replica), None)
        wal.write([write(replica, [], hard_state=HardState(Term(3)))])
    append(wal, 1, last + 1)
    return machine, wal


def append(wal: Wal, lo: int, hi: int, term: int = 1) -> None:
    for entry in entries(lo, hi, term, 500):
        wal.write([write(BUSY, [entry])])
        wal.sync()


def place(machine: Machine, index: int, term: int = 1) -> tuple[str, int]:
    data = entries(index, index + 1, term, 500)[0].data
    return next((path, at) for path in machine.segment_paths() if (at := machine.read(path).find(data)) >= 0)


def held(log: ReplicaLog) -> list[LogEntry]:
    return log.entries(log.first_index(), Index(log.last_index() + 1), 1 << 30)


def shape(wal: Wal) -> object:
    """Returns the indexes in the log of `BUSY` and in each of its remnants (intact entries behind a gap), and its vote
    floor.
    """
    return [[entry.index for entry in held(log)] for log in (wal.log(BUSY), *wal.remnants(BUSY))], wal.floor(BUSY)


def evacuate(wal: Wal) -> None:
    for _ in range(100):
        if wal.evacuating:
            wal.preallocate()
            wal.evacuate()
            wal.delete_unneeded_segments()
    assert not wal.evacuating


def damaged_files(machine: Machine) -> set[str]:
    found = inspect_wal(machine.disk, machine.log_directory, cluster=CLUSTER, node=NODE)
    found.close()
    return {damage.path for damage in found.damage}
