"""The commands that combine sorted sets and plain sets: ZUNION, ZINTER, ZDIFF, their STORE forms, and ZINTERCARD.

The result is built in memory. A union holds all its members there, an intersection those of its smallest input, and a
difference those of its first. Each further input is either read whole or asked for each of these members, whichever is
cheaper. That work is counted before it is done, so a command beyond the limit is refused early.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from heapq import heappop, heappush
from typing import Final

from raftcache.formats.feature_level import REDIS_8_WRITES
from raftcache.redis.commands.arguments import parse_at_least
from raftcache.redis.commands.collections.arguments import preloaded
from raftcache.redis.commands.collections.set_algebra import paced_length
from raftcache.redis.commands.collections.sorted_sets.ranges import reply_of_members, store_members
from raftcache.redis.commands.collections.sorted_sets.scores import parse_score
from raftcache.redis.commands.upgrades import needs_level
from raftcache.redis.protocol.replies import CommandError, keyword
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.limits import ELEMENT_WORK_BYTES
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, NAME, ArgumentReader, counted_keys, fixed, parse_keyword
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.sorted_set import ScoredChunk, decode_score
from raftcache.statemachine.model.results import ValueType

HELD_MEMBER_BYTES: Final = 200
"""The memory that a member of a result takes besides its own bytes: its objects, and its dict and list entries."""

READ_COST_BYTES: Final = 384
"""The bytes charged to `CostMeter.count_scan` for each member that a scan of an input set reads. Pages count too."""
LOOKUP_COST_BYTES: Final = 6144
"""The cost of looking up one member in a set, in the bytes that `CostMeter.count_scan` counts. A lookup may decode a
whole page.
"""

_LIMITED_BLOCK_MIN: Final = 256
"""The members in the first block of a ZINTERCARD with LIMIT. Each further block has twice as many, up to a maximum."""
_LIMITED_BLOCK_MAX: Final = 1 << 16

Scores = dict[bytes, float]
"""The members of a result with their scores, in any order."""


def _number(score: float) -> float:
    """Returns `score`, or 0 if it is NaN. Redis does the same for infinity times 0, and for `+inf` plus `-inf`."""
    return 0.0 if math.isnan(score) else score


_AGGREGATES: Final[dict[bytes, Callable[[float, float], float]]] = {
    **dict.fromkeys([b"SUM", b"COUNT"], lambda total, score: _number(total + score)),
    b"MIN": min,
    b"MAX": max,
}


class _SetOperator(Enum):
    """How a command combines its inputs."""

    UNION = "union"
    INTER = "inter"
    DIFF = "diff"


@dataclass(slots=True)
class _WeightedSet:
    """A sorted set or a plain set whose members a command combines, and the factor for its scores."""

    members: FieldMap
    weight: float = 1.0
    has_scores: bool = True
    """False for AGGREGATE COUNT, which treats every input as a plain set."""

    def weighted(self, value: bytes) -> float:
        """Returns the weighted score for a member's stored `value`. A member of a plain set has the score 1."""
        return self.weight * decode_score(value) if value and self.has_scores else self.weight


class _SortedSetCombination:
    """One run of ZUNION, ZINTER, ZDIFF or a variant: its inputs, its options, and the memory that it holds."""

    def __init__(self, view: SlotView, operator: _SetOperator) -> None:
        self._view = view
        self._operator = operator
        self._inputs: list[_WeightedSet] = []
        self._aggregate = _AGGREGATES[b"SUM"]
        self._held_bytes = 0
        self.with_scores = False
        self.limit = 0
        """The count at which ZINTERCARD stops, or 0 if it has none."""

    def parse(self, words: list[bytes], name: str, allowed: tuple[bytes, ...]) -> None:
        """Opens the inputs with which the `words` of the command `name` begin, and reads the options, which must be among
        the `allowed` ones. Raises: `CommandError`.
        """
        view, options = self._view, ArgumentReader(name, words, 0, 0)
        opened: dict[bytes, FieldMap] = {}
        for key in paced(_read_inputs(options)):
            if key not in opened:
                item = view.find(key, counted=True)
                is_plain = item is not None and item.value_type is ValueType.SET
                opened[key] = FieldMap(view.collection(key, ValueType.SET if is_plain else ValueType.ZSET))
            self._inputs.append(_WeightedSet(opened[key]))
        self._parse_options(options, allowed)
        if self._operator is not _SetOperator.DIFF:
            # Redis adds the scores in this order too, which decides how sums are rounded.
            self._inputs.sort(key=lambda each: paced_length(view.meter, each.members))

    def _parse_options(self, options: ArgumentReader, allowed: tuple[bytes, ...]) -> None:
        """Reads the options that follow the keys. Raises: `CommandError` for an option that is not `allowed`."""
        weighs, counts = self._operator is not _SetOperator.DIFF, False
        while options.peek() in allowed:
            if weighs and options.accept(b"WEIGHTS", len(self._inputs)):
                for each in self._inputs:
                    each.weight = parse_score(options.take(), "ERR weight value is not a float")
            elif weighs and options.accept(b"AGGREGATE"):
                counts = options.peek() == b"COUNT"
                self._aggregate = parse_keyword(options.take(), _AGGREGATES)
            elif options.accept(b"LIMIT"):
                self.limit = parse_at_least(options.take(), 0, "ERR LIMIT can't be negative")
            elif options.accept(b"WITHSCORES"):
                self.with_scores = True
            else:
                break
        options.finish()
        for each in self._inputs if counts else []:
            each.has_scores = False

    def result(self) -> Scores:
        """Returns the union, intersection or difference of the inputs. Its memory is counted until `release`."""
        scores: Scores = {}
        for each in self._inputs if self._operator is _SetOperator.UNION else self._inputs[:1]:
            if length := paced_length(self._view.meter, each.members):
                self._view.meter.count_scan(READ_COST_BYTES * length)
                for names, values in each.members.chunks():
                    self._add(scores, each, names, values)
        return scores if self._operator is _SetOperator.UNION else self._filter(scores)

    def count_up_to_limit(self) -> int:
        """Returns the size of the intersection, but at most `limit`. It stops reading once it has found that many."""
        first, found, block = self._inputs[0], 0, _LIMITED_BLOCK_MIN
        scores: Scores = {}
        left = first.members.length()
        for names, values in first.members.chunks():
            self._view.meter.count_scan(READ_COST_BYTES * len(names))
            self._add(scores, first, names, values)
            left -= len(names)
            if len(scores) >= block or not left:
                found += self.discard(self._filter(scores))
                self.release()
                if found >= self.limit:
                    return self.limit
                scores, block = {}, min(2 * block, _LIMITED_BLOCK_MAX)
        return found

    def in_order(self) -> Iterator[ScoredChunk]:
        """Yields the result by score and then by name. It uses heapsort, because `list.sort` cannot pause."""
        scores, meter = self.result(), self._view.meter
        heap: list[tuple[float, bytes]] = []
        while scores:
            name, score = scores.popitem()
            heappush(heap, (score, name))
            meter.pace(ELEMENT_WORK_BYTES + len(name))
        while heap:
            score, name = heappop(heap)
            meter.pace(4 * ELEMENT_WORK_BYTES)
            yield [name], [score]
        self.release()

    def discard(self, scores: Scores) -> int:
        """Empties `scores` in steps, because freeing it at once would take long. Returns how many members it had."""
        count = len(scores)
        while scores:
            scores.popitem()
            self._view.meter.pace(ELEMENT_WORK_BYTES)
        return count

    def release(self) -> None:
        """Takes the result's bytes off the view's memory meter, once the result is no longer needed."""
        self._view.meter.release_read(self._held_bytes)
        self._held_bytes = 0

    def _add(self, scores: Scores, source: _WeightedSet, names: list[bytes], values: list[bytes]) -> None:
        """Adds some members of `source` to the union `scores`, and counts their memory."""
        size = 0
        for name, value in zip(names, values, strict=True):
            score, total = _number(source.weighted(value)), scores.get(name)
            if total is None:
                size += HELD_MEMBER_BYTES + len(name)
            scores[name] = score if total is None else self._aggregate(total, score)
        self._held_bytes += size
        self._view.meter.count_read(size)

    def _filter(self, scores: Scores) -> Scores:
        """Returns the members of `scores`, from the first input, that the intersection or difference keeps."""
        subtracts = self._operator is _SetOperator.DIFF
        for other in self._inputs[1:]:
            if not paced_length(self._view.meter, other.members) or not scores:
                continue
            common: Scores = {}
            for name, value in self._common_members(scores, other.members):
                total = scores.pop(name)
                if not subtracts:
                    common[name] = self._aggregate(total, other.weighted(value))
            if not subtracts:
                self.discard(scores)
                scores = common
        return scores

    def _common_members(self, scores: Scores, other: FieldMap) -> Iterator[tuple[bytes, bytes]]:
        """Yields `(member, stored value in other)` for the members that are in both `scores` and `other`. The
        caller may remove those members from `scores` while it iterates.
        """
        if READ_COST_BYTES * other.length() <= LOOKUP_COST_BYTES * len(scores):
            self._view.meter.count_scan(READ_COST_BYTES * other.length())
            for names, values in other.chunks():
                yield from [(name, values[at]) for at, name in enumerate(names) if name in scores]
            return
        self._view.meter.count_scan(LOOKUP_COST_BYTES * len(scores) + self._held_bytes)
        names = list(scores)
        for name in preloaded(other, names):
            if (value := other.get(name)) is not None:
                yield name, value


def _combine(view: SlotView, words: list[bytes], name: str, operator: _SetOperator) -> object:
    """Runs ZUNION, ZINTER or ZDIFF. Returns the members of the result in order."""
    combination = _SortedSetCombination(view, operator)
    combination.parse(words, name, (b"WEIGHTS", b"AGGREGATE", b"WITHSCORES"))
    return reply_of_members(view, combination.in_order(), with_scores=combination.with_scores)


def _combine_and_store(
    view: SlotView, destination: bytes, words: list[bytes], name: str, operator: _SetOperator
) -> object:
    """Runs ZUNIONSTORE, ZINTERSTORE or ZDIFFSTORE, which replace their first key by the result. Returns its size."""
    combination = _SortedSetCombination(view, operator)
    combination.parse(words, name, (b"WEIGHTS", b"AGGREGATE"))
    # Adding the members in order fills the pages of the second tree completely.
    return store_members(view, destination, combination.in_order(), name.encode())


def _zintercard(view: SlotView, words: list[bytes], name: str) -> object:
    """Runs ZINTERCARD. Returns the size of the intersection, but at most its LIMIT."""
    combination = _SortedSetCombination(view, _SetOperator.INTER)
    combination.parse(words, name, (b"LIMIT",))
    if combination.limit:
        return combination.count_up_to_limit()
    count = combination.discard(combination.result())
    combination.release()
    return count


def _read_inputs(reader: ArgumentReader) -> list[bytes]:
    """Reads the number of input keys, and then those keys. Raises: `CommandError`."""
    count = reader.integer()
    if count < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{reader.name}' command")
    return reader.take_many(count)


def _count_option(words: list[bytes], name: str, operator: _SetOperator) -> str:
    """Returns "AGGREGATE COUNT" if the command has that option, and otherwise ""."""
    try:
        _read_inputs(options := ArgumentReader(name, words, 0, 0))
    except CommandError:
        return ""
    return "AGGREGATE COUNT" if b"COUNT" in map(keyword, paced(options.rest())) else ""


_INPUTS: Final = counted_keys(ArgumentReader.rest)
"""The number of inputs, their keys and the options. They are parsed when the command runs, as `needs_level` demands."""
_MAY_COUNT: Final = needs_level(REDIS_8_WRITES, _count_option)
_MAY_STORE_COUNT: Final = needs_level(REDIS_8_WRITES, lambda destination, *rest: _count_option(*rest))
_UNION: Final = fixed(operator=_SetOperator.UNION)
_INTER: Final = fixed(operator=_SetOperator.INTER)
_DIFF: Final = fixed(operator=_SetOperator.DIFF)

_READS: Final = "readonly movablekeys"
_STORES: Final = "write denyoom movablekeys"

COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("zunion", _READS, _INPUTS + NAME + _UNION, _combine, handler=_MAY_COUNT),
    RedisCommand("zinter", _READS, _INPUTS + NAME + _INTER, _combine, handler=_MAY_COUNT),
    RedisCommand("zdiff", _READS, _INPUTS + NAME + _DIFF, _combine),
    RedisCommand(
        "zunionstore",
        _STORES,
        KEY + _INPUTS + NAME + _UNION,
        _combine_and_store,
        handler=_MAY_STORE_COUNT,
        access="w r",
    ),
    RedisCommand(
        "zinterstore",
        _STORES,
        KEY + _INPUTS + NAME + _INTER,
        _combine_and_store,
        handler=_MAY_STORE_COUNT,
        access="w r",
    ),
    RedisCommand("zdiffstore", _STORES, KEY + _INPUTS + NAME + _DIFF, _combine_and_store, access="w r"),
    RedisCommand("zintercard", _READS, _INPUTS + NAME, _zintercard),
]
