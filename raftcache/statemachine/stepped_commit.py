"""Applies an `OptimisticCommit` of any size atomically, in steps of bounded work.

    CommitPart, CommitPart, ... ─► stored as garbage pages
    OptimisticCommit ────────────► first pass: check every part ─► second pass: write every part

Rules of this file:
- The first pass finds whatever can refuse the commit, and writes nothing. The second pass cannot fail, because a commit
  changes each key and page only once.
- Reads wait during the second pass, so none sees a part of the commit. A checkpoint may be taken between two of its
  steps. A replica that loads such a checkpoint continues the second pass, and its reads wait too.
- Each step that changes a key takes its own revision. The steps depend only on the log and the state.
- The parts stay garbage, whether or not their commit follows. So nothing has to abort a commit.
"""

from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from typing import Final

from raftcache.errors import BatchTooLarge, InvalidRequest, Unavailable
from raftcache.formats.struct_format import MalformedBytes
from raftcache.statemachine.codec import decode_operation
from raftcache.statemachine.model.collection_records import PAGES, page_prefix, page_record_key
from raftcache.statemachine.model.limits import CEILINGS, COMMAND_VALUE_BYTES_CEILING
from raftcache.statemachine.model.results import CommitResult, Failure
from raftcache.statemachine.operations import Delete, KeyOperation, OptimisticCommit, Put, Touch
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE
from raftcache.statemachine.tables import quotas
from raftcache.statemachine.tables.keys import RECORD_WORK_BYTES, KeyTable, record_keys_of
from raftcache.statemachine.tables.namespace_table import QuotaCharge
from raftcache.statemachine.tables.write_set import WriteSet

STEP_VALUE_BYTES: Final = 4 << 20
"""If the records of a step have more bytes than this, each gets a step of its own."""

CommitStep = tuple[int, int, int]
"""A position in a pass: the number of the part, of the step in that part, and of the record in a divided step."""
FIRST_STEP: Final = (0, 0, 0)


class _Refused(Exception):
    """The first pass has found the commit's outcome."""

    def __init__(self, result: CommitResult | Failure) -> None:
        self.result = result


class SteppedCommit:
    """The progress of one commit through its two passes. The shard must serve its slot and its namespace."""

    def __init__(self, table: KeyTable, commit: OptimisticCommit, resume_at: CommitStep | None = None) -> None:
        """`resume_at` is the `next_step` of the second pass at which the state in `table` was stored, if it was."""
        self.result: CommitResult | Failure = CommitResult(table.revision, False)
        """The outcome, once `steps` has ended."""
        self.is_writing = resume_at is not None
        """Whether the second pass is running."""
        self.next_step: CommitStep = FIRST_STEP if resume_at is None else resume_at
        """The first step that the current pass has not run yet."""
        self._table = table
        self._commit = commit
        self._charge = QuotaCharge(may_overdraw=commit.may_overdraw())

    def steps(self) -> Iterator[list[bytes]]:
        """Yields before each step, with the keys of the records that it will read if the store is cold."""
        if self.is_writing:
            yield from self._find_collections()
        else:
            yield from self._check()
        if self.is_writing:
            yield from self._run_pass()
            self.result = CommitResult(self._table.revision)

    def _check(self) -> Iterator[list[bytes]]:
        """Runs the first pass. It either sets the `result` of a rejected commit, or begins the second pass."""
        table, namespace = self._table, self._commit.namespace
        try:
            yield from self._run_pass()
        except _Refused as refused:
            self.result = refused.result
            return
        except (InvalidRequest, Unavailable) as refusal:
            self.result = Failure(refusal.reason, refusal.message)
            return
        if failure := quotas.quota_refusal(table, namespace, self._charge):
            self.result = failure
            return
        self.is_writing, self.next_step = True, FIRST_STEP

    def _find_collections(self) -> Iterator[list[bytes]]:
        """Restores `KeyTable.written_collections`, which is all that the second pass needs from the first."""
        for number in range(self._commit.part_count):
            yield record_keys_of([_part_key(self._commit, number)], PAGES)
            self._table.written_collections |= self._read_part(number).collection_ids()

    def _read_part(self, number: int) -> OptimisticCommit:
        """Returns a stored part. The commit's own records count as the last part."""
        commit = self._commit
        part = read_part(self._table, commit, number) if number < commit.part_count else commit
        self._table.work_bytes += RECORD_WORK_BYTES * part.step_records()
        return part

    def _run_pass(self) -> Iterator[list[bytes]]:
        """Runs the current pass from `next_step` on."""
        table, commit = self._table, self._commit
        for number in range(self.next_step[0], commit.part_count + 1):
            if number < commit.part_count:
                yield record_keys_of([_part_key(commit, number)], PAGES)
            part = self._read_part(number)
            if self.is_writing:
                part = replace(part, seen=[], key_set=b"")
            else:
                part.check(CEILINGS)
                table.written_collections |= part.collection_ids()
                if part.namespace not in table.namespaces.limited:
                    part = replace(part, changes=[change for change in part.changes if _may_fail(change)])
            for step in islice(part.divide(LOOKUPS_AT_ONCE), self.next_step[1], None):
                yield step.lookups(table) if table.records.is_cold() else []
                yield from self._run_or_divide(step)
                self.next_step = (number, self.next_step[1] + 1, 0)
            self.next_step = (number + 1, 0, 0)

    def _run_or_divide(self, step: OptimisticCommit) -> Iterator[list[bytes]]:
        """Runs `step` in one piece if it is small enough, and otherwise its remaining records one by one."""
        part_number, step_number, records_done = self.next_step
        if not records_done:
            try:
                self._run_step(step, STEP_VALUE_BYTES)
                return
            except BatchTooLarge:
                pass  # Its keys hold too many bytes for one step.
        for single in islice(step.divide(1), records_done, None):
            yield []
            self._run_step(single, COMMAND_VALUE_BYTES_CEILING)
            records_done += 1
            self.next_step = (part_number, step_number, records_done)

    def _run_step(self, step: OptimisticCommit, value_bytes_max: int) -> None:
        """Checks or writes the records of `step`. Raises: `InvalidRequest` before it has written any."""
        state = WriteSet(self._table, step.namespace, value_bytes_max)
        if not step.evaluate(state).succeeded:
            raise _Refused(self.result)
        if self.is_writing:
            state.commit()
        elif step.namespace in self._table.namespaces.limited:
            failure = quotas.add_charge(
                self._table, self._charge, state.writes, state.lifetimes, step.namespace, state.collections
            )
            if failure is not None:
                raise _Refused(failure)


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
