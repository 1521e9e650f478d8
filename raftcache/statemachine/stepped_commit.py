"""Applies an `OptimisticCommit` of any size atomically, in steps of bounded work.

    CommitPart, CommitPart, ... ─► stored as garbage pages
    OptimisticCommit ────────────► first pass: check every part ─► second pass: write every part

Rules of this file:
- The first pass finds whatever can refuse the commit, and writes nothing. The second pass cannot fail, because a commit
  changes each key and page only once.
- Reads wait during the second pass, so none sees a part of the commit. After a crash, the log repeats both passes.
- Each step that changes a key takes its own revision. The steps depend only on the log and the state.
- The parts stay garbage, whether or not their commit follows. So nothing has to abort a commit.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from raftcache.errors import BatchTooLarge, InvalidRequest, Unavailable
from raftcache.statemachine.codec import MalformedBytes, decode_operation
from raftcache.statemachine.model.collection_records import PAGES, page_prefix, page_record_key
from raftcache.statemachine.model.limits import CEILINGS, COMMAND_VALUE_BYTES_CEILING
from raftcache.statemachine.model.results import CommitResult, Failure
from raftcache.statemachine.operations import Delete, KeyOperation, OptimisticCommit, Put, Touch
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE
from raftcache.statemachine.tables.keys import RECORD_WORK_BYTES, KeyTable, record_keys_of
from raftcache.statemachine.tables.write_set import WriteSet

STEP_VALUE_BYTES: Final = 4 << 20
"""If the records of a step have more bytes than this, each gets a step of its own."""


class _Refused(Exception):
    """The first pass has found the commit's outcome."""

    def __init__(self, result: CommitResult | Failure) -> None:
        self.result = result


class SteppedCommit:
    """The progress of one commit through its two passes. The shard must serve its slot and its namespace."""

    def __init__(self, table: KeyTable, commit: OptimisticCommit) -> None:
        self.result: CommitResult | Failure = CommitResult(table.revision, False)
        """The outcome, once `steps` has ended."""
        self.is_writing = False
        """Whether the second pass is running."""
        self._table = table
        self._commit = commit
        self._added_bytes = 0
        self._added_keys = 0

    def steps(self) -> Iterator[list[bytes]]:
        """Yields before each step, with the keys of the records that it will read if the store is cold."""
        table, namespace = self._table, self._commit.namespace
        try:
            yield from self._run_pass()
        except _Refused as refused:
            self.result = refused.result
            return
        except (InvalidRequest, Unavailable) as refusal:
            self.result = Failure(refusal.reason, refusal.message)
            return
        if failure := table.quota_refusal(namespace, added_bytes=self._added_bytes, added_keys=self._added_keys):
            self.result = failure
            return
        self.is_writing = True
        yield from self._run_pass()
        self.result = CommitResult(table.revision)

    def _run_pass(self) -> Iterator[list[bytes]]:
        table, commit = self._table, self._commit
        for number in range(commit.part_count + 1):
            part = commit
            if number < commit.part_count:
                yield record_keys_of([_part_key(commit, number)], PAGES)
                part = read_part(table, commit, number)
            table.work_bytes += RECORD_WORK_BYTES * part.step_records()
            if self.is_writing:
                part = replace(part, seen=[], key_set=b"")
            else:
                part.check(CEILINGS)
                table.written_collections |= part.collection_ids()
                if part.namespace not in table.namespaces.limited:
                    part = replace(part, changes=[change for change in part.changes if _may_fail(change)])
            for step in part.divide(LOOKUPS_AT_ONCE):
                yield step.lookups(table) if table.records.is_cold() else []
                try:
                    self._run_step(step, STEP_VALUE_BYTES)
                    continue
                except BatchTooLarge:
                    pass  # Its keys hold too many bytes for one step.
                for single in step.divide(1):
                    yield []
                    self._run_step(single, COMMAND_VALUE_BYTES_CEILING)

    def _run_step(self, step: OptimisticCommit, value_bytes_max: int) -> None:
        """Checks or writes the records of `step`. Raises: `InvalidRequest` before it has written any."""
        state = WriteSet(self._table, step.namespace, value_bytes_max)
        if not step.evaluate(state).succeeded:
            raise _Refused(self.result)
        if self.is_writing:
            state.commit()
        elif step.namespace in self._table.namespaces.limited:
            added = self._table.added_to_quota(state.writes, step.namespace, state.collections)
            if isinstance(added, Failure):
                raise _Refused(added)
            self._added_bytes += added[0]
            self._added_keys += added[1]


def read_part(table: KeyTable, commit: OptimisticCommit, number: int) -> OptimisticCommit:
    """Returns the part of `commit` that was logged with this `number`.

    Raises: `Unavailable` if it was collected as garbage; `InvalidRequest` if it is malformed.
    """
    stored = table.stored(_part_key(commit, number), PAGES)
    if stored is None:
        raise Unavailable("the leader has changed while a large commit was logged; nothing was changed")
    try:
        part = decode_operation(stored.value)
    except MalformedBytes as error:
        raise InvalidRequest(f"a part of the commit is malformed: {error}") from None
    if not isinstance(part, OptimisticCommit) or (part.slot, part.namespace) != (commit.slot, commit.namespace):
        raise InvalidRequest("a part of the commit belongs to another slot or namespace")
    return part


def _may_fail(change: KeyOperation) -> bool:
    """Returns whether anything but a quota can refuse a valid change."""
    return not isinstance(change, (Put, Delete, Touch)) or change.reads() or change.needs_requester()


def _part_key(commit: OptimisticCommit, number: int) -> bytes:
    return page_record_key(page_prefix(commit.slot, commit.commit_id), number)
