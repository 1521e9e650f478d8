"""The commands that combine sorted sets and plain sets: ZUNION, ZINTER, ZDIFF, their STORE forms, and ZINTERCARD.

The result is built in memory. A union holds all its members there, an intersection those of its smallest input, and a
difference those of its first. Each further input is either read whole or asked for each of these members, whichever is
cheaper. That work is counted before it is done, so a command that would miss its deadline is refused early.
"""

import heapq
import math
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from raftcache.errors import BatchTooLarge
from raftcache.gateway.redis.commands.collections.arguments import ELEMENTS_PER_STEP, counted_keys, parse_at_least
from raftcache.gateway.redis.commands.collections.sorted_sets.ranges import reply_of_members, store_members
from raftcache.gateway.redis.commands.collections.sorted_sets.scores import parse_score
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import (
    NO_KEYS,
    ONE_KEY,
    Needs,
    RedisCommand,
    Steps,
    in_steps,
    parse_integer,
)
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.sorted_set import ScoredChunk, decode_score
from raftcache.statemachine.model.results import ValueType

HELD_MEMBER_BYTES: Final = 200
"""The memory that a member of a result takes besides its own bytes: its objects, and its entries in a dict and
a list.
"""

READ_COST_BYTES: Final = 384
"""The work, in bytes for `CostMeter.count_scan`, of reading one member of an input set in order. Together with the cost
of the pages, it lets a command read about 1.5 million members.
"""
LOOKUP_COST_BYTES: Final = 6144
"""The work, in bytes for `CostMeter.count_scan`, of looking up one member in an input set. A lookup may decode a whole
page.
"""

_LIMITED_BLOCK_MIN: Final = 256
"""The number of members in the first block that ZINTERCARD with a LIMIT tests against the other inputs. Each further
block is twice as large, up to a maximum.
"""
_LIMITED_BLOCK_MAX: Final = 1 << 16
_SORTED_AT_ONCE_MAX: Final = 1024
"""How many members are sorted in one step, which takes about half a millisecond."""
_CHUNK_MEMBERS: Final = 64

Scores = dict[bytes, float]
"""The members of a result with their scores, in any order."""


def _number(score: float) -> float:
    """Returns `score`, or 0 if it is NaN. Redis does the same for infinity times 0, and for `+inf` plus `-inf`."""
    return 0.0 if math.isnan(score) else score


_AGGREGATES: Final[dict[bytes, Callable[[float, float], float]]] = {
    b"SUM": lambda total, score: _number(total + score),
    b"MIN": min,
    b"MAX": max,
}


@dataclass(slots=True)
class _WeightedSet:
    """A sorted set or a plain set whose members a command combines, and the factor for its scores."""

    members: FieldMap
    weight: float = 1.0

    def weighted(self, value: bytes) -> float:
        """Returns the weighted score of a member that has the stored `value`.
        A member of a plain set has the score 1.
        """
        return self.weight * decode_score(value) if value else self.weight


class _SortedSetCombination:
    """One run of ZUNION, ZINTER, ZDIFF or a variant: its inputs, its options, and the memory that it holds."""

    def __init__(self, view: SlotView, name: bytes) -> None:
        """Creates an empty run of the Redis command `name`, such as `b"ZUNION"`. `parse` then adds its inputs."""
        self._view = view
        self._name = name
        self._inputs: list[_WeightedSet] = []
        self._aggregate = _AGGREGATES[b"SUM"]
        self._held_bytes = 0
        self.with_scores = False
        self.limit = 0
        """The count at which ZINTERCARD stops, or 0 if it has none."""

    def parse(self, words: list[bytes]) -> Iterator[None]:
        """Opens the inputs and reads the options. `words` begin with the number of keys. Raises: `CommandError`."""
        view, count = self._view, parse_integer(words[0])
        if count < 1:
            raise CommandError(f"ERR at least 1 input key is needed for '{self._name.decode().lower()}' command")
        if count >= len(words):
            raise CommandError(SYNTAX_ERROR)
        opened: dict[bytes, FieldMap] = {}
        for at, key in enumerate(words[1 : count + 1], 1):
            if key not in opened:
                item = view.look_up(key)
                is_plain = item is not None and item.value_type is ValueType.SET
                opened[key] = FieldMap(view.collection(key, ValueType.SET if is_plain else ValueType.ZSET))
            self._inputs.append(_WeightedSet(opened[key]))
            if not at % ELEMENTS_PER_STEP:
                yield
        yield from self._parse_options(words[count + 1 :])
        if not self._name.startswith(b"ZDIFF"):
            # Redis adds the scores in this order too, which decides how sums are rounded.
            self._inputs.sort(key=lambda each: each.members.length())

    def _parse_options(self, words: list[bytes]) -> Iterator[None]:
        """Reads the options behind the keys. Raises: `CommandError` for one that this command does not have."""
        counts = self._name == b"ZINTERCARD"
        weighs = not counts and not self._name.startswith(b"ZDIFF")
        at = 0
        while at < len(words):
            word, left = keyword(words[at]), len(words) - at - 1
            if word == b"WEIGHTS" and weighs and left >= len(self._inputs):
                for each in self._inputs:
                    at += 1
                    each.weight = parse_score(words[at], "ERR weight value is not a float")
                    if not at % ELEMENTS_PER_STEP:
                        yield
            elif word == b"AGGREGATE" and weighs and left and keyword(words[at + 1]) in _AGGREGATES:
                at += 1
                self._aggregate = _AGGREGATES[keyword(words[at])]
            elif word == b"LIMIT" and counts and left:
                at += 1
                self.limit = parse_at_least(words[at], 0, "ERR LIMIT can't be negative")
            elif word == b"WITHSCORES" and not counts and not self._name.endswith(b"STORE"):
                self.with_scores = True
            else:
                raise CommandError(SYNTAX_ERROR)
            at += 1

    def result(self) -> Generator[None, None, Scores]:
        """Returns the union, intersection or difference of the inputs. Its memory is counted until `release`."""
        scores: Scores = {}
        for each in self._inputs if self._name.startswith(b"ZUNION") else self._inputs[:1]:
            if length := each.members.length():
                self._count_work(READ_COST_BYTES * length)
                for names, values in each.members.chunks():
                    self._add(scores, each, names, values)
                    yield
        return scores if self._name.startswith(b"ZUNION") else (yield from self._filter(scores))

    def count_up_to_limit(self) -> Generator[None, None, int]:
        """Returns the size of the intersection, but at most `limit`. It stops reading once it has found that many."""
        first, found, block = self._inputs[0], 0, _LIMITED_BLOCK_MIN
        scores: Scores = {}
        left = first.members.length()
        for names, values in first.members.chunks():
            self._count_work(READ_COST_BYTES * len(names))
            self._add(scores, first, names, values)
            left -= len(names)
            yield
            if len(scores) >= block or not left:
                found += len((yield from self._filter(scores)))
                self.release()
                if found >= self.limit:
                    return self.limit
                scores, block = {}, min(2 * block, _LIMITED_BLOCK_MAX)
        return found

    def release(self) -> None:
        """Stops counting the memory of the result."""
        self._view.meter.release_read(self._held_bytes)
        self._held_bytes = 0

    def _add(self, scores: Scores, source: _WeightedSet, names: list[bytes], values: list[bytes]) -> None:
        """Adds some members of `source`, which have the stored `values`, to the union `scores`, and counts their
        memory.
        """
        size = 0
        for name, value in zip(names, values, strict=True):
            score, total = _number(source.weighted(value)), scores.get(name)
            if total is None:
                size += HELD_MEMBER_BYTES + len(name)
            scores[name] = score if total is None else self._aggregate(total, score)
        self._held_bytes += size
        self._view.meter.count_read(size)

    def _filter(self, scores: Scores) -> Generator[None, None, Scores]:
        """Returns the intersection or difference of `scores`, which are members of the first input, and the other
        inputs.
        """
        subtracts = self._name.startswith(b"ZDIFF")
        for other in self._inputs[1:]:
            if not scores or not other.members.length():
                continue
            common: Scores = {}
            for found in self._common_members(scores, other.members):
                for name, value in found:
                    total = scores.pop(name)
                    if not subtracts:
                        common[name] = self._aggregate(total, other.weighted(value))
                yield
            if not subtracts:
                scores = common
        return scores

    def _common_members(self, scores: Scores, other: FieldMap) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yields the members of `scores` that `other` has too, with their stored values there, a few at a time. The
        caller may remove them from `scores` meanwhile.
        """
        if READ_COST_BYTES * other.length() <= LOOKUP_COST_BYTES * len(scores):
            self._count_work(READ_COST_BYTES * other.length())
            for names, values in other.chunks():
                yield [(name, values[at]) for at, name in enumerate(names) if name in scores]
            return
        self._count_work(LOOKUP_COST_BYTES * len(scores) + self._held_bytes)
        names = list(scores)
        for at in range(0, len(names), ELEMENTS_PER_STEP):
            asked = names[at : at + ELEMENTS_PER_STEP]
            yield [(name, value) for name in asked if (value := other.get(name)) is not None]

    def _count_work(self, size: int) -> None:
        """Counts work that takes as long as processing `size` bytes. Raises: `BatchTooLarge` if that is too much."""
        try:
            self._view.meter.count_scan(size)
        except BatchTooLarge:
            raise BatchTooLarge(
                f"{self._name.decode()} would read too many members for one command, script or transaction: combine fewer "
                "or smaller sets. Nothing was changed"
            ) from None


def _combine(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs ZUNION, ZINTER or ZDIFF. Returns the members of the result in order."""
    combination = _SortedSetCombination(view, keyword(arguments[0]))
    yield from combination.parse(arguments[1:])
    chunks = yield from _in_order((yield from combination.result()))
    reply = yield from reply_of_members(view, chunks, with_scores=combination.with_scores)
    combination.release()
    return reply


def _combine_and_store(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs ZUNIONSTORE, ZINTERSTORE or ZDIFFSTORE, which replace their first key by the result. Returns its size."""
    combination = _SortedSetCombination(view, keyword(arguments[0]))
    yield from combination.parse(arguments[2:])
    # Adding the members in order fills the pages of the second tree completely.
    chunks = yield from _in_order((yield from combination.result()))
    count = yield from store_members(view, arguments[1], chunks, arguments[0].lower())
    combination.release()
    return count


def _zintercard(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs ZINTERCARD. Returns the size of the intersection, but at most its LIMIT."""
    combination = _SortedSetCombination(view, b"ZINTERCARD")
    yield from combination.parse(arguments[1:])
    if combination.limit:
        return (yield from combination.count_up_to_limit())
    count = len((yield from combination.result()))
    combination.release()
    return count


def _in_order(scores: Scores) -> Generator[None, None, Iterator[ScoredChunk]]:
    """Returns the members of `scores` with their scores, ordered by score and then by member, and empties `scores`. It
    sorts a few members in each step, and the returned iterator merges these sorted runs.
    """
    runs: list[Iterator[tuple[float, bytes]]] = []
    while scores:
        items = [scores.popitem() for _ in range(min(len(scores), _SORTED_AT_ONCE_MAX))]
        runs.append(iter(sorted([(score, name) for name, score in items])))
        yield
    return _chunks_of(heapq.merge(*runs))


def _chunks_of(pairs: Iterator[tuple[float, bytes]]) -> Iterator[ScoredChunk]:
    """Yields `pairs` of a score and a member a few at a time, as a list of members and one of scores."""
    while chunk := list(islice(pairs, _CHUNK_MEMBERS)):
        yield [name for _, name in chunk], [score for score, _ in chunk]


def _keys(arguments: list[bytes]) -> list[bytes]:
    """Returns the keys of a command such as ZUNION or ZUNIONSTORE: its destination if it has one, and then its inputs.
    If the argument `numkeys` is invalid, the inputs are left out, and the command fails when it runs.
    """
    at = 2 if keyword(arguments[0]).endswith(b"STORE") else 1
    return arguments[1:at] + counted_keys(arguments, at)


def _reading(name: str, run: Callable[[SlotView, list[bytes]], Steps]) -> RedisCommand[RedisClient]:
    """Returns the definition of a command that combines sets and only reads."""
    return RedisCommand(name, -3, "readonly movablekeys", NO_KEYS, in_steps(run), find_keys=_keys, needs=Needs.KEYS)


def _storing(name: str) -> RedisCommand[RedisClient]:
    """Returns the definition of a command that combines sets and stores the result."""
    flags = "write denyoom movablekeys"
    return RedisCommand(name, -4, flags, ONE_KEY, in_steps(_combine_and_store), find_keys=_keys, access="w r")


COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    *(_reading(name, _combine) for name in ("zunion", "zinter", "zdiff")),
    *(_storing(name) for name in ("zunionstore", "zinterstore", "zdiffstore")),
    _reading("zintercard", _zintercard),
]
