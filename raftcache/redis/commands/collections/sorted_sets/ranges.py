"""The commands on ranges of a sorted set: ZRANGE and its older forms, ZRANGESTORE, ZCOUNT, ZLEXCOUNT and ZREMRANGEBY*.

Every range, whether it is given by rank, by score or by member, is first turned into ranks. So counting it, or skipping
to the offset of a LIMIT, takes O(log n).
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from raftcache.redis.commands.collections.arguments import rank_range
from raftcache.redis.commands.collections.replies import ReplyBuilder
from raftcache.redis.commands.collections.sorted_sets.members import sorted_set_to_read, sorted_set_to_write
from raftcache.redis.commands.collections.sorted_sets.scores import parse_score_bound
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import (
    KEY,
    NAME,
    OPTIONS,
    STRING,
    ArgumentReader,
    Syntax,
    fixed,
    parse_integer,
    several,
)
from raftcache.statemachine.collections.sorted_set import ScoredChunk, SortedSet
from raftcache.statemachine.model.results import ValueType

REBUILT_PAGES_MIN: Final = 64
"""A sorted set smaller than this many pages is never rebuilt to remove a range, because removing in place is cheap."""

MEMBER_OVERHEAD_BYTES: Final = 32
"""The overhead per member of a sorted set. In addition, each of the set's two trees stores the member itself."""

RankFinder = Callable[[SortedSet], tuple[int, int]]
"""A parsed range. It returns the ranks `[lo, hi)` that the range covers in a sorted set, with `lo <= hi`."""


def _by_rank(start: bytes, stop: bytes) -> RankFinder:
    """Parses a range between two inclusive indexes. Negative ones count from the end. Raises: `CommandError`."""
    first, last = parse_integer(start), parse_integer(stop)
    return lambda members: rank_range(first, last, members.length())


def ranks_by_score(low: bytes, high: bytes) -> RankFinder:
    """Parses a range between two scores, such as `(1` and `+inf`. Raises: `CommandError`."""
    (lowest, skips_lowest), (highest, skips_highest) = parse_score_bound(low), parse_score_bound(high)

    def find(members: SortedSet) -> tuple[int, int]:
        lo = members.count_below_score(lowest, or_equal=skips_lowest)
        return lo, max(lo, members.count_below_score(highest, or_equal=not skips_highest))

    return find


def _by_member(low: bytes, high: bytes) -> RankFinder:
    """Parses a lexicographical range, whose ends are `[included`, `(excluded`, `-` or `+`. Raises: `CommandError`."""
    if not all(bound in (b"-", b"+") or bound.startswith((b"[", b"(")) for bound in (low, high)):
        raise CommandError("ERR min or max not valid string range item")

    def rank_of(members: SortedSet, bound: bytes, *, behind: bytes) -> int:
        if bound in (b"-", b"+"):
            return 0 if bound == b"-" else members.length()
        # A zero byte makes the least string that is greater.
        return members.count_below_member(bound[1:] + b"\0" if bound.startswith(behind) else bound[1:])

    def find(members: SortedSet) -> tuple[int, int]:
        lo = rank_of(members, low, behind=b"(")
        return lo, max(lo, rank_of(members, high, behind=b"["))

    return find


_RANGE_PARSERS: Final = {b"BYRANK": _by_rank, b"BYSCORE": ranks_by_score, b"BYLEX": _by_member}


@dataclass(slots=True)
class _RangeQuery:
    """The options of ZRANGE or ZRANGESTORE. Older commands, such as ZREVRANGE, preset `by` and `reverse`."""

    by: bytes | None = None
    """The kind of the range, as a key of `_RANGE_PARSERS`, or None until an option says it."""
    reverse: bool | None = None
    with_scores: bool = False
    offset: int = 0
    count: int = -1
    """The most members to return. A negative number means all."""

    def parse(self, start: bytes, stop: bytes, options: ArgumentReader, *, stores: bool) -> RankFinder:
        """Parses `options` into this object. Returns a function that finds the ranks from `start` to `stop`, ignoring
        LIMIT. `stores` is true for ZRANGESTORE. Raises: `CommandError`.
        """
        while options.left():
            if not stores and options.accept(b"WITHSCORES"):
                self.with_scores = True
            elif options.accept(b"LIMIT", 2):
                self.offset, self.count = options.integer(), options.integer()
            elif self.reverse is None and options.accept(b"REV"):
                self.reverse = True
            elif self.by is None and (by := options.accept_any((b"BYSCORE", b"BYLEX"))):
                self.by = by
            else:
                raise CommandError(SYNTAX_ERROR)
        self.by = self.by or b"BYRANK"
        if self.by == b"BYRANK" and self.count != -1:
            raise CommandError("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
        if self.by == b"BYLEX" and self.with_scores:
            raise CommandError("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
        parse_range = _RANGE_PARSERS[self.by]
        return parse_range(stop, start) if self.reverse and self.by != b"BYRANK" else parse_range(start, stop)

    def chunks(self, members: SortedSet, find: RankFinder) -> Iterator[ScoredChunk]:
        """Returns the members that these options select from the range `find`, in the order of the reply."""
        lo, hi = find(members)
        if self.by == b"BYRANK":
            if self.reverse:
                lo, hi = members.length() - hi, members.length() - lo
        elif self.offset < 0:
            hi = lo
        else:
            left = max(0, hi - lo - self.offset)
            taken = left if self.count < 0 else min(left, self.count)
            lo = lo + left - taken if self.reverse else hi - left
            hi = lo + taken
        return members.chunks(lo, hi, reverse=bool(self.reverse))


def _zrange(
    view: SlotView,
    key: bytes,
    start: bytes,
    stop: bytes,
    options: ArgumentReader,
    by: bytes | None = None,
    reverse: bool | None = None,
) -> object:
    """Runs ZRANGE, or an older command such as ZREVRANGE, which presets `by` and `reverse`."""
    query = _RangeQuery(by, reverse)
    find = query.parse(start, stop, options, stores=False)
    chunks = query.chunks(sorted_set_to_read(view, key), find)
    return reply_of_members(view, chunks, with_scores=query.with_scores)


def _zrangestore(
    view: SlotView, destination: bytes, key: bytes, start: bytes, stop: bytes, options: ArgumentReader
) -> object:
    query = _RangeQuery()
    find = query.parse(start, stop, options, stores=True)
    chunks = query.chunks(sorted_set_to_read(view, key), find)
    return store_members(view, destination, chunks, b"zrangestore")


def _count(view: SlotView, key: bytes, find: RankFinder) -> object:
    """Runs ZCOUNT or ZLEXCOUNT. Returns the number of members in a range."""
    lo, hi = find(sorted_set_to_read(view, key))
    return hi - lo


def _zremrange(view: SlotView, key: bytes, find: RankFinder, name: str) -> object:
    members = sorted_set_to_write(view, key)
    lo, hi = find(members)
    remove_ranks(view, key, members, (lo, hi), name.encode())
    return hi - lo


def reply_of_members(view: SlotView, chunks: Iterable[ScoredChunk], *, with_scores: bool) -> object:
    reply = ReplyBuilder(view)
    for members, scores in chunks:
        if with_scores:
            reply.add_pairs(members, scores)
        else:
            reply.add(members)
    return reply.finish()


def store_members(view: SlotView, key: bytes, chunks: Iterable[ScoredChunk], event: bytes) -> object:
    """Replaces whatever `key` holds by a sorted set of the members of `chunks`, or deletes the key if there are none.
    Returns their number. `event` is the name of the keyspace event.
    """
    stored = SortedSet(view.new_collection(ValueType.ZSET))
    _fill(stored, chunks)
    view.save(key, stored.collection, event)
    return stored.length()


def remove_ranks(view: SlotView, key: bytes, members: SortedSet, ranks: tuple[int, int], event: bytes) -> None:
    """Removes the `ranks` `[lo, hi)` from the sorted set under `key`, and saves it with the keyspace event `event`.

    Each removed member may change a page, which stays in memory until the commit. So if few members of a large set
    remain, they are copied to a new collection instead, and the old collection is deleted in constant time.
    """
    (lo, hi), length = ranks, members.length()
    if lo == hi:
        return
    if hi - lo == length:
        view.notify(key, event)
        view.delete(key)
    elif 2 * (hi - lo) > length and _is_rest_small(view, members, ranks):
        item, rest = view.find(key), SortedSet(view.new_collection(ValueType.ZSET))
        assert item is not None, "a sorted set with members has no key"
        # With the old footprint the write counts as a removal, which a full disk accepts.
        rest.collection.stored_footprint = members.collection.stored_footprint
        _fill(rest, _chunks_outside(members, ranks))
        view.save(key, rest.collection, event, item.expiry)
    else:
        members.remove_range(lo, hi)
        view.save(key, members.collection, event)


def _is_rest_small(view: SlotView, members: SortedSet, ranks: tuple[int, int]) -> bool:
    """Returns whether so little of a large set remains outside `ranks` that the rest is best copied to a new one."""
    footprint = members.collection.stored_footprint
    if footprint < REBUILT_PAGES_MIN * view.limits.collection_page_bytes:
        return False
    # Pages count for about twice their bytes, so a copy of a quarter needs less quota than the set had.
    bytes_left = min(footprint, view.limits.redis_call_bytes_max) // 4
    for names, _ in _chunks_outside(members, ranks):
        bytes_left -= MEMBER_OVERHEAD_BYTES * len(names) + 2 * sum(map(len, names))
        if bytes_left < 0:
            return False
    return True


def _chunks_outside(members: SortedSet, ranks: tuple[int, int]) -> Iterator[ScoredChunk]:
    """Yields the members outside the range of ranks `[lo, hi)`, with their scores."""
    yield from members.chunks(0, ranks[0])
    yield from members.chunks(ranks[1], members.length())


def _fill(target: SortedSet, chunks: Iterable[ScoredChunk]) -> None:
    for members, scores in chunks:
        for at, member in enumerate(members):
            target.put(member, scores[at])


def _older_range(name: str, by: bytes, *, reverse: bool) -> RedisCommand:
    return RedisCommand(
        name, "readonly", KEY + STRING + STRING + OPTIONS + fixed(by=by) + fixed(reverse=reverse), _zrange
    )


def _range(parse: Callable[[bytes, bytes], RankFinder]) -> Syntax[RankFinder]:
    """Returns the syntax of the two arguments that bound a range, which `parse` converts."""
    return several(2, lambda reader: parse(reader.take(), reader.take()))


COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("zrange", "readonly", KEY + STRING + STRING + OPTIONS, _zrange),
    _older_range("zrevrange", b"BYRANK", reverse=True),
    _older_range("zrangebyscore", b"BYSCORE", reverse=False),
    _older_range("zrevrangebyscore", b"BYSCORE", reverse=True),
    _older_range("zrangebylex", b"BYLEX", reverse=False),
    _older_range("zrevrangebylex", b"BYLEX", reverse=True),
    RedisCommand("zrangestore", "write denyoom", KEY + KEY + STRING + STRING + OPTIONS, _zrangestore, access="w r"),
    RedisCommand("zcount", "readonly fast", KEY + _range(ranks_by_score), _count),
    RedisCommand("zlexcount", "readonly fast", KEY + _range(_by_member), _count),
    RedisCommand("zremrangebyrank", "write", KEY + _range(_by_rank) + NAME, _zremrange),
    RedisCommand("zremrangebyscore", "write", KEY + _range(ranks_by_score) + NAME, _zremrange),
    RedisCommand("zremrangebylex", "write", KEY + _range(_by_member) + NAME, _zremrange),
]
