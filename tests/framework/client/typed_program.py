"""A program that asserts the types that type checkers must infer for the client's API. `make types` checks it; it is
never run.
"""

from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future
from typing import Any, assert_type

import raftcache
from raftcache import CasResult, Entry, Operation, PutResult, RaftCacheError, TxnResult, ops, when
from raftcache.client.model.results import OperationValue, Outcome

MIXED = [ops.get("a"), ops.put("b", b"2")]


def with_threads(rc: raftcache.Client, any_operations: list[Operation[Any]]) -> None:
    """Asserts the result types of the blocking client, for single operations, uniform lists and mixed lists."""
    assert_type(rc.get("a", consistency="stale"), Entry | None)
    assert_type(rc.incr("a"), int)
    assert_type(rc.scan(prefix="a"), Iterator[Entry])
    assert_type(rc.batch([ops.get("a"), ops.get("b")]), list[Entry | None])
    assert_type(rc.batch([ops.incr("a")]), list[int])
    assert_type(rc.batch([ops.incr("a")], return_exceptions=True), list[int | RaftCacheError])
    assert_type(rc.batch(MIXED, return_exceptions=True), list[Outcome])
    assert_type(rc.batch([ops.cas("a", None, b"1")]), list[CasResult])
    assert_type(rc.batch([ops.get("a"), ops.put("b", b"2"), ops.incr("c")]), list[OperationValue])
    assert_type(rc.batch(MIXED), list[OperationValue])
    conditions = [when.version("a") == 3, when.absent("b")]
    assert_type(rc.txn(conditions, [ops.get("a")]), TxnResult[Entry | None])
    assert_type(rc.txn(conditions, [ops.get("a")], [ops.get("b")]).results, tuple[Entry | None, ...])
    assert_type(rc.txn(conditions, [ops.put("a", b"1"), ops.incr("b")], [ops.get("a")]), TxnResult)
    assert_type(rc.txn(then=[ops.put("a", b"1")], otherwise=[ops.get("a")]), TxnResult)
    with rc.pipeline() as pipeline:
        assert_type(pipeline.put("a", b"1", if_absent=True), Future[PutResult])


async def with_asyncio(rc: raftcache.AsyncClient) -> None:
    """Asserts the result types of the asyncio client."""
    assert_type(await rc.get("a"), Entry | None)
    assert_type(rc.scan(), AsyncIterator[Entry])
    assert_type(await rc.batch([ops.put("a", b"1")]), list[PutResult])
    assert_type(await rc.batch(MIXED), list[OperationValue])
    assert_type((await rc.txn(then=[ops.incr("a")])).results, tuple[int, ...])
    async with rc.pipeline() as pipeline:
        assert_type(await (await pipeline.get("a")), Entry | None)


def annotated() -> TxnResult:
    """Shows that `TxnResult` is a valid annotation without type parameters."""
    raise NotImplementedError
