"""The results of one log entry, dealt out to the requests that it was made of.

Puts are put together on their way, where that saves work: by the gateway (a `PutMany` is one request), by the replica that
proposes them (`Replica._next_batch`), and by the state machine (`Machine.apply`). So a result may be that of several requests, and a
request may have several results.
"""

from collections.abc import Iterator, Sequence

from raftcache.errors import Unavailable, WrongShard
from raftcache.ids import Revision, ShardId
from raftcache.shard.request import Request
from raftcache.statemachine.operations import Failure, PutMany, PutManyResult, Result, WriteResult

ONE_BY_ONE = {"puts": "one by one"}
"""What a refusal carries where the puts of a session have results of their own: each is to be asked for under its own number."""


def deal_out(results: Sequence[Result], requests: Sequence[Request], shard: ShardId) -> list[Result | Unavailable]:
    """Matches the results of a log entry to its requests, and returns one result per request, in order.

    If only a part of the entry is applied, the list covers only the requests that have their results.
    """
    dealer = _Dealer(results, shard)
    found: list[Result | Unavailable] = []
    for request in requests:
        if dealer.is_done():
            break
        operation = request.operation
        if type(operation) is not PutMany:
            found.append(dealer.next())
        elif request.stamp is None:
            found.append(dealer.whole())
        else:
            found.append(dealer.next_many(len(operation.keys)))
    assert dealer.is_done(), f"{len(results)} results are more than {len(requests)} requests have"
    return found


class _Dealer:
    """Takes results apart as far as that is needed."""

    def __init__(self, results: Sequence[Result], shard: ShardId) -> None:
        self._results = results
        self._shard = shard
        self._place = 0
        self._opened: Iterator[Result] = iter(())
        """What is left of a result that is being taken apart, in `_left` pieces."""
        self._left = 0

    def is_done(self) -> bool:
        return self._place == len(self._results) and not self._left

    def whole(self) -> Result:
        """The next result as it is."""
        assert not self._left, f"{self._left} puts of result {self._place} belong to nobody"
        self._place += 1
        return self._results[self._place - 1]

    def next(self) -> Result:
        """The result of the next command."""
        if not self._left:
            result = self.whole()
            if not isinstance(result, PutManyResult):
                return result
            self._opened, self._left = _apart(result, self._shard), result.count
        self._left -= 1
        return next(self._opened)

    def next_many(self, count: int) -> Result | Unavailable:
        """The results of the next puts as one, if they are like that of one command."""
        if not self._left:
            result = self._results[self._place]
            if isinstance(result, PutManyResult) and result.count == count:
                return self.whole()
        singles = [self.next() for _ in range(count)]
        last = singles[-1]
        if isinstance(last, WriteResult):
            revisions = range(last.revision - count + 1, last.revision + 1)
            if singles == [WriteResult(Revision(revision)) for revision in revisions]:
                return PutManyResult(last.revision, count)
        if isinstance(last, Failure) and 1 == len({type(single) is Failure and single.reason for single in singles}):
            # Nothing was applied: the session is gone, say.
            return last
        return Unavailable(f"shard {self._shard}: the puts have results of their own", metadata=ONE_BY_ONE)


def _apart(result: PutManyResult, shard: ShardId) -> Iterator[Result]:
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
