"""Splits a state machine with the commands that a shard's leader would send, without a log or a network."""

from raftcache.model.ids import Index, ShardId, Slot
from raftcache.statemachine.codec import encode_batch
from raftcache.statemachine.indexes.split_copy_tracker import SplitCopyTracker
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations import (
    CloseShard,
    Command,
    ImportRecords,
    InternalResult,
    Operation,
    Result,
)
from raftcache.statemachine.split import SplitCopyBatch, open_commands
from tests.framework.statemachine.shard import TERM


def apply_command(machine: StateMachine, operation: Operation) -> Result:
    """Applies an operation on a whole shard as the next log entry, and returns its result."""
    data = encode_batch([Command(operation, SHARD_WIDE)], proposed_ms=0)
    (result,) = machine.apply(Index(machine.applied_index + 1), TERM, data)
    return result


def copy_commands(parent: StateMachine, at: int) -> list[ImportRecords]:
    """Returns one command for each child that copies all its records. `at` is the first slot of the second child."""
    tracker = SplitCopyTracker()
    batch = SplitCopyBatch(parent.table, tracker, Slot(at))
    while not tracker.has_passed_all:
        batch.add_next(1 << 40)
    return [ImportRecords(TERM, 1, parent.revision, part.record_keys, part.records) for part in batch.parts]


def split_machine(parent: StateMachine, children: tuple[StateMachine, StateMachine], at: int) -> None:
    """Fills the two new `children`, closes `parent` and opens them. `at` is the first slot of the second child."""
    results = [apply_command(child, copy) for child, copy in zip(children, copy_commands(parent, at), strict=True)]
    results.append(apply_command(parent, CloseShard(ShardId(children[0].shard), Slot(at), parent.applied_index)))
    opening = open_commands(parent, 0)
    results += [apply_command(child, opening[child.shard]) for child in children]
    assert all(isinstance(result, InternalResult) and result.succeeded for result in results), results
