"""The results of one log entry, dealt out to the requests that it was made of.

Puts are put together on their way, where that saves work: by the gateway (a `PutMany` is one request), by the replica that
proposes them (`Replica._next_batch`), and by the state machine (`StateMachine.apply`). So a result may be that of several requests, and a
request may have several results.
"""

from collections.abc import Iterator, Sequence

from raftcache.errors import Unavailable, WrongShard
from raftcache.ids import Revision, ShardId
from raftcache.shard.request import Request
from raftcache.statemachine.operations import Failure, PutMany, PutManyResult, Result, WriteResult

RETRY_PUTS_SINGLY = {"puts": "one by one"}
"""What a refusal carries where the puts of a session have results of their own: each is to be asked for under its own number."""


def match_results(results: Sequence[Result], requests: Sequence[Request], shard: ShardId) -> list[Result | Unavailable]:
    """Matches the results of a log entry to its requests, and returns one result per request, in order.

    If only a part of the entry is applied, the list covers only the requests that have their results.
    """
    reader = _ResultReader(results, shard)
    found: list[Result | Unavailable] = []
    for request in requests:
        if reader.is_done():
            break
        operation = request.operation
        if type(operation) is not PutMany:
            found.append(reader.next_single())
        elif request.stamp is None:
            found.append(reader.next_unsplit())
        else:
            found.append(reader.next_many(len(operation.keys)))
    assert reader.is_done(), f"{len(results)} results are more than {len(requests)} requests have"
    return found


class _ResultReader:
    """Takes results apart as far as that is needed."""

    def __init__(self, results: Sequence[Result], shard: ShardId) -> None:
        self._results = results
        self._shard = shard
        self._position = 0
        self._split_results: Iterator[Result] = iter(())
        """What is left of a result that is being taken apart, in `_split_left` pieces."""
        self._split_left = 0

    def is_done(self) -> bool:
        return self._position == len(self._results) and not self._split_left

    def next_unsplit(self) -> Result:
        """The next result as it is."""
        assert not self._split_left, f"{self._split_left} puts of result {self._position} belong to nobody"
        self._position += 1
        return self._results[self._position - 1]

    def next_single(self) -> Result:
        """The result of the next command."""
        if not self._split_left:
            result = self.next_unsplit()
            if not isinstance(result, PutManyResult):
                return result
            self._split_results, self._split_left = _split_result(result, self._shard), result.count
        self._split_left -= 1
        return next(self._split_results)

    def next_many(self, count: int) -> Result | Unavailable:
        """The results of the next puts as one, if they are like that of one command."""
        if not self._split_left:
            result = self._results[self._position]
            if isinstance(result, PutManyResult) and result.count == count:
                return self.next_unsplit()
        singles = [self.next_single() for _ in range(count)]
        last = singles[-1]
        if isinstance(last, WriteResult):
            revisions = range(last.revision - count + 1, last.revision + 1)
            if singles == [WriteResult(Revision(revision)) for revision in revisions]:
                return PutManyResult(last.revision, count)
        if isinstance(last, Failure) and 1 == len({type(single) is Failure and single.reason for single in singles}):
            # Nothing was applied: the session is gone, say.
            return last
        return Unavailable(f"shard {self._shard}: the puts have results of their own", metadata=RETRY_PUTS_SINGLY)


def _split_result(result: PutManyResult, shard: ShardId) -> Iterator[Result]:
    refused = set(result.refused)
    revision = result.revision - (result.count - len(refused))
    for position in range(result.count):
        if position in refused:
            yield result.failure or Failure(
                WrongShard.reason, f"shard {shard} does not own the slot; nothing was changed"
            )
        else:
            revision += 1
            yield WriteResult(Revision(revision))
