"""A program that uses the client, for type checkers: `make types` holds them to what they are to find out. It is never run."""

from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future
from typing import Any, assert_type

import raftcache
from raftcache import CasResult, Entry, Operation, PutResult, RaftCacheError, TxnResult, ops, when
from raftcache.client.model.results import Outcome

MIXED = [ops.get("a"), ops.put("b", b"2")]


def with_threads(rc: raftcache.Client, any_operations: list[Operation[Any]]) -> None:
    """Single operations, lists of one kind, mixed lists."""
    assert_type(rc.get("a", consistency="stale"), Entry | None)
    assert_type(rc.incr("a"), int)
    assert_type(rc.scan(prefix="a"), Iterator[Entry])
    assert_type(rc.batch([ops.get("a"), ops.get("b")]), list[Entry | RaftCacheError | None])
    assert_type(rc.batch([ops.incr("a")]), list[int | RaftCacheError])
    assert_type(rc.batch([ops.cas("a", None, b"1")]), list[CasResult | RaftCacheError])
    assert_type(rc.batch([ops.get("a"), ops.put("b", b"2"), ops.incr("c")]), list[Outcome])
    assert_type(rc.batch(MIXED), list[Outcome])
    conditions = [when.version("a") == 3, when.absent("b")]
    assert_type(rc.txn(conditions, [ops.get("a")]), TxnResult[Entry | None])
    assert_type(rc.txn(conditions, [ops.get("a")], [ops.get("b")]).results, tuple[Entry | None, ...])
    assert_type(rc.txn(conditions, [ops.put("a", b"1"), ops.incr("b")], [ops.get("a")]), TxnResult)
    assert_type(rc.txn(then=[ops.put("a", b"1")], otherwise=[ops.get("a")]), TxnResult)
    with rc.pipeline() as pipeline:
        assert_type(pipeline.put("a", b"1", if_absent=True), Future[PutResult])


async def with_asyncio(rc: raftcache.AsyncClient) -> None:
    """The same, awaited."""
    assert_type(await rc.get("a"), Entry | None)
    assert_type(rc.scan(), AsyncIterator[Entry])
    assert_type(await rc.batch([ops.put("a", b"1")]), list[PutResult | RaftCacheError])
    assert_type(await rc.batch(MIXED), list[Outcome])
    assert_type((await rc.txn(then=[ops.incr("a")])).results, tuple[int, ...])
    async with rc.pipeline() as pipeline:
        assert_type(await (await pipeline.get("a")), Entry | None)


def annotated() -> TxnResult:
    """A result without parameters is one of any operations."""
    raise NotImplementedError
