"""Matches the results of one log entry to the requests that the entry was made of.

Puts are merged on their way wherever that saves work: by the gateway (a `PutMany` is one request), and by the leader
(`PendingWrites._next_batch`). So one result may belong to several requests, and one request may have several results.
"""

from collections.abc import Iterator, Sequence

from raftcache.errors import PutResultsDiffer, QuotaExceeded, Unavailable, WrongShard
from raftcache.model.ids import Revision, ShardId
from raftcache.shard.request import Request
from raftcache.statemachine.operations import Failure, PutMany, PutManyResult, Result, WriteResult


def match_results(results: Sequence[Result], requests: Sequence[Request], shard: ShardId) -> list[Result | Unavailable]:
    """Matches the `results` of a log entry to its `requests`, and returns one result per request, in order. If the
    entry is only partly applied, the list covers only the first requests.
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
            found.append(reader.next_whole())
        else:
            found.append(reader.next_many(len(operation.keys)))
    assert reader.is_done(), f"{len(results)} results are more than {len(requests)} requests have"
    return found


class _ResultReader:
    """Reads the results of a log entry in order, and splits or joins the results of merged puts to fit the requests."""

    def __init__(self, results: Sequence[Result], shard: ShardId) -> None:
        self._results = results
        self._shard = shard
        self._position = 0
        self._single_results: Iterator[Result] = iter(())
        """The remaining results, one per put, of the `PutManyResult` being split. `_singles_left` counts them."""
        self._singles_left = 0

    def is_done(self) -> bool:
        """Returns whether all results have been read, including every part of a split `PutManyResult`."""
        return self._position == len(self._results) and not self._singles_left

    def next_whole(self) -> Result:
        """Returns the next result as the state machine gave it, even if it covers several puts."""
        assert not self._singles_left, f"{self._singles_left} puts of result {self._position} belong to nobody"
        self._position += 1
        return self._results[self._position - 1]

    def next_single(self) -> Result:
        """Returns the result of the next single command, splitting a `PutManyResult` if necessary."""
        if not self._singles_left:
            result = self.next_whole()
            if not isinstance(result, PutManyResult):
                return result
            self._single_results, self._singles_left = _unmerge(result, self._shard), result.count
        self._singles_left -= 1
        return next(self._single_results)

    def next_many(self, count: int) -> Result | Unavailable:
        """Returns the common result of the next `count` puts, or else an error that asks for single retries."""
        if not self._singles_left:
            result = self._results[self._position]
            if isinstance(result, PutManyResult) and result.count == count:
                return self.next_whole()
        singles = [self.next_single() for _ in range(count)]
        last = singles[-1]
        over_quota = {
            at: each for at, each in enumerate(singles) if type(each) is Failure and each.reason == QuotaExceeded.reason
        }
        others = [each for at, each in enumerate(singles) if at not in over_quota]
        if others and isinstance(newest := others[-1], WriteResult):
            revisions = range(newest.revision - len(others) + 1, newest.revision + 1)
            if others == [WriteResult(Revision(revision)) for revision in revisions]:
                return PutManyResult(newest.revision, count, tuple(over_quota), next(iter(over_quota.values()), None))
        if isinstance(last, Failure) and 1 == len({type(single) is Failure and single.reason for single in singles}):
            # All failed for one reason, such as an expired session, so nothing was applied.
            return last
        return PutResultsDiffer(f"shard {self._shard}: the puts have different results; retry each put separately")


def _unmerge(result: PutManyResult, shard: ShardId) -> Iterator[Result]:
    """Yields one result for each put that `result` covers: its revision, or the failure if it was refused."""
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
