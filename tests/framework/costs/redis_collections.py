"""The Redis commands on collections, run against large collections.

A `Stored` describes one such collection. Its shape is `small` (very many short elements), `prefixed` (many long elements
that differ only at their ends) or `large` (a few elements of the largest size, which also differ only at their ends).
`collection_loads` turns a line of `LINES` into loads on each shape. The tests store the collections directly
(`encoded_collection`), and the benchmark sends commands (`filling_of`).
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache

from raftcache.config.settings import LimitsSection
from raftcache.statemachine.collections.consumer_groups import UNKNOWN, PendingEntry, add_group
from raftcache.statemachine.collections.element_list import ElementList
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.hash import Hash, update_field_times
from raftcache.statemachine.collections.sorted_set import SortedSet
from raftcache.statemachine.collections.stream import EntryStream
from raftcache.statemachine.model.results import ValueType
from tests.framework.costs.redis_commands import (
    TEMPLATES,
    Command,
    Load,
    Sizes,
    argument_of,
    in_multi,
    in_script,
)
from tests.framework.statemachine.collections import StoredCollection

SHAPES = ("small", "prefixed", "large")
TYPES = {
    "{t}hash": ValueType.HASH,
    "{t}timed": ValueType.HASH,
    "{t}set": ValueType.SET,
    "{t}set2": ValueType.SET,
    "{t}list": ValueType.LIST,
    "{t}zset": ValueType.ZSET,
    "{t}stream": ValueType.STREAM,
}
"""The keys that hold a large collection when a line names them. The two sets have half of their members in common. The
first half of the stream is pending in `group`, for the consumers `even` and `odd` in turn. All fields of `{t}timed` have
TTLs, and every other one has expired.
"""

LINES = {
    name: f"{name.upper().replace('|', ' ')} {template}"
    for name, template in TEMPLATES.items()
    if any(key in template for key in TYPES)
} | {
    "hgetall with expired fields": "HGETALL {t}timed",
    "hrandfield with expired fields": "HRANDFIELD {t}timed some",
    "hpersist with expired fields": "HPERSIST {t}timed FIELDS count [word]...",
    "hscan of everything": "HSCAN {t}hash 0 COUNT 1000000",
    "hrandfield of distinct fields": "HRANDFIELD {t}hash most",
    "spop of a part": "SPOP {t}set some",
    "spop of most": "SPOP {t}set most",
    "sinter of two": "SINTER {t}set {t}set2",
    "sunion of two": "SUNION {t}set {t}set2",
    "sdiff of two": "SDIFF {t}set {t}set2",
    "sdiffstore of two": "SDIFFSTORE {t}other {t}set {t}set2",
    "smove of a member": "SMOVE {t}set {t}set2 word",
    "lpop of a part": "LPOP {t}list some",
    "lrem of every other": "LREM {t}list 0 word",
    "lpos of every other": "LPOS {t}list word COUNT 0",
    "ltrim to half": "LTRIM {t}list 0 half",
    "ltrim to one": "LTRIM {t}list 1 1",
    "blpop of a list": "BLPOP {t}list 0.001",
    "bzpopmin of a sorted set": "BZPOPMIN {t}zset 0.001",
    "zpopmin of a part": "ZPOPMIN {t}zset some",
    "zremrangebyrank of a part": "ZREMRANGEBYRANK {t}zset 1 some",
    "zrank of a member": "ZRANK {t}zset word",
    "zunion with a set": "ZUNION 2 {t}zset {t}set2 WITHSCORES",
    "zinterstore with a set": "ZINTERSTORE {t}other 2 {t}zset {t}set2",
    "zdiff with a set": "ZDIFF 2 {t}zset {t}set2",
    "xtrim to one": "XTRIM {t}stream MAXLEN 1",
    "xtrim that passes pending entries": "XTRIM {t}stream MAXLEN 1 ACKED",
    "xtrim that removes references": "XTRIM {t}stream MAXLEN half DELREF",
    "xadd that trims": "XADD {t}stream MAXLEN half * word word",
    "xread of everything": "XREAD STREAMS {t}stream 0",
    "xreadgroup of new entries": "XREADGROUP GROUP group new STREAMS {t}stream >",
    "xreadgroup of pending entries": "XREADGROUP GROUP group odd STREAMS {t}stream 0",
    "xpending that finds nothing": "XPENDING {t}stream group IDLE 9000000000000 - + 1 odd",
    "sort of a set": "SORT {t}set ALPHA DESC LIMIT 0 1",
    "sort of a sorted set": "SORT {t}zset BY NOSORT GET # STORE {t}other",
    "sort by other keys": "SORT {t}list BY {t}*->f GET {t}* ALPHA",
    "copy of a sorted set": "COPY {t}zset {t}other REPLACE",
    "copy of a list": "COPY {t}list {t}other REPLACE",
    "dump of a hash": "DUMP {t}hash",
    "dump of a sorted set": "DUMP {t}zset",
    "dump of a stream": "DUMP {t}stream",
    "migration read of a hash": "MIGRATION READ {t}hash",
    "migration read of a stream": "MIGRATION READ {t}stream",
    "rename over a collection": "RENAME {t}hash {t}set",
    "del of collections": "DEL {t}hash {t}list {t}zset",
    "set over a collection": "SET {t}hash 1",
    "expiry of a collection": "PEXPIRE {t}hash 1",
}
"""The commands to run on large collections, by name, written as in `TEMPLATES`. Here `word` is an element, and `some`,
`half` and `most` are numbers of elements: enough to change `Sizes.call_pages` pages, half of all, and all but one.
"""

REPRESENTATIVE = (
    *(
        "hset",
        "hgetall",
        "hscan",
        "hrandfield of distinct fields",
        "sinter of two",
        "spop of a part",
        "lrem of every other",
    ),
    *("ltrim to half", "zadd", "zunion with a set", "xrange", "xtrim to one", "sort of a set", "del of collections"),
    *("xreadgroup of new entries", "xautoclaim", "xgroup|delconsumer"),
)
"""Lines that together use every mechanism that bounds the cost of a command on a collection."""

_PREFIXED_BYTES = 1000
_LATE_MS = 10**13
_STRIDE = 7919
"""A prime, whose multiples spread a command's elements over the whole collection."""


@dataclass(frozen=True)
class Stored:
    """A large collection that a load needs."""

    key: str
    shape: str
    sizes: Sizes

    @property
    def length(self) -> int:
        """The number of elements. Unless they are `small`, they have twice the bytes of the largest reply."""
        return self.sizes.elements if self.shape == "small" else 2 * self.sizes.reply_bytes // len(self.element(0))

    def element(self, number: int) -> bytes:
        """Returns the element with this number. A list has only two different ones, in turn."""
        # A stream's entry also has a field name of one byte, which counts against the limit on values.
        width_max = self.sizes.value_bytes - (self.key == "{t}stream")
        width = {"small": 0, "prefixed": _PREFIXED_BYTES, "large": width_max}[self.shape]
        return (b"%d" % (number % 2 if self.key == "{t}list" else number)).rjust(width, b"a")

    def numbers(self) -> range:
        """Returns the numbers of the collection's elements."""
        first = 1 + self.length // 2 if self.key == "{t}set2" else 1
        return range(first, first + self.length)

    def score(self, number: int) -> int:
        """Returns the score of an element of a sorted set. Long elements all have the same, so their bytes are compared."""
        return number if self.shape == "small" else 1


def collection_loads(name: str, sizes: Sizes) -> Iterator[tuple[Load, list[Stored]]]:
    """Yields the loads of one of the `LINES`, each with the collections that must be stored before it."""
    line = LINES[name]
    keys = [word for word in line.replace("[", " ").replace("]...", " ").split() if word in TYPES]
    for shape in SHAPES:
        stored = [Stored(key, shape, sizes) for key in dict.fromkeys(keys)]
        first, title = stored[0], f"{name} on {shape} elements"
        one = _command_of(line, first, 1)
        yield Load(f"{title}: alone", [one]), stored
        yield Load(f"{title}: in MULTI", in_multi([one] * 2)), stored
        yield Load(f"{title}: in a script", [in_script(one, 1)]), stored
        if len(_command_of(line, first, 2)) == len(one):
            continue
        counts = [sizes.arguments, sizes.call_pages // 2]
        for count in counts if shape != "large" else counts[:1]:
            for kind, offset in [("present", 0), ("absent", first.length)]:
                yield Load(f"{title}: up to {count} {kind}", [_command_of(line, first, count, offset)]), stored
        many = _command_of(line, first, sizes.script_arguments // 3)
        yield Load(f"{title}: many in a script", [in_script(many, 2)]), stored


def representative_loads(shape: str, sizes: Sizes) -> Iterator[tuple[Load, list[Stored]]]:
    """Yields the loads of the `REPRESENTATIVE` lines on one shape that are a single command, with their collections."""
    for name in REPRESENTATIVE:
        for load, stored in collection_loads(name, sizes):
            if stored[0].shape == shape and load.name.endswith(("alone", "absent")):
                yield load, stored


def _command_of(line: str, stored: Stored, repeats: int, offset: int = 0) -> Command:
    """Returns the command of a line. Words in brackets that name elements are repeated as often as `repeats` and the limits
    allow. `offset` is added to the numbers of the elements.
    """
    sizes, length = stored.sizes, stored.length
    amounts = {"some": min(length // 2, sizes.call_pages * 3 // 4), "half": length // 2, "most": length - 1}

    def argument(word: str, repeat: int) -> bytes:
        number = 1 + offset + repeat * _STRIDE % length
        if word == "word" or (word == "value" and repeat):
            return stored.element(number)
        if word == "number" or word in amounts:
            return b"%d" % amounts.get(word, number)
        return argument_of(word, sizes, "largest", 0)

    fixed, _, rest = line.partition("[")
    command, words = [argument(word, 0) for word in fixed.split()], rest.removesuffix("]...").split()
    size = 0
    for repeat in range(1, 1 + (repeats if {"word", "value", "number"} & set(words) else 1)):
        group = [argument(word, repeat) for word in words]
        size += sum(8 + len(each) for each in group)
        if repeat > 1 and (len(command) + len(group) > sizes.arguments or size > sizes.call_bytes * 0.9):
            break
        command += group
    if b"count" in command:
        at = command.index(b"count")
        command[at] = b"%d" % ((len(command) - at - 1) // len(words))
    return command


@cache
def encoded_collection(stored: Stored) -> tuple[bytes, list[tuple[bytes, int, bytes]]]:
    """Returns the root of a collection, and its `OptimisticCommit.pages`."""
    value_type = TYPES[stored.key]
    collection = StoredCollection(value_type, LimitsSection().collection_page_bytes).open()
    for number in stored.numbers():
        element = stored.element(number)
        if value_type is ValueType.LIST:
            ElementList(collection).push(element, left=False)
        elif value_type is ValueType.ZSET:
            SortedSet(collection).put(element, stored.score(number))
        elif value_type is ValueType.STREAM:
            EntryStream(collection).append(number.to_bytes(8, "big") + bytes(8), [b"f", element])
        else:
            FieldMap(collection).put(element, b"1" if value_type is ValueType.HASH else b"")
        if stored.key == "{t}timed":
            expiry_ms = number + number % 2 * _LATE_MS
            Hash(collection, 0).expire(element, left_ms=expiry_ms, unix_ms=expiry_ms)
    if stored.key == "{t}timed":
        update_field_times(collection)
    if value_type is ValueType.STREAM:
        group = add_group(collection, b"group", (stored.length // 2).to_bytes(8, "big") + bytes(8), UNKNOWN)
        consumers = [group.add_consumer(name, 0).number for name in (b"even", b"odd")]
        for number in stored.numbers()[: stored.length // 2]:
            group.set_pending(PendingEntry(number.to_bytes(8, "big") + bytes(8), consumers[number % 2], 0, 1))
    pages = list(collection.encode_pages())
    return collection.encode_root().root, pages


def filling_of(stored: Stored) -> Iterator[Command]:
    """Yields the commands that create a collection."""
    key, numbers, sizes = stored.key.encode(), stored.numbers(), stored.sizes
    yield [b"DEL", key]
    if stored.key == "{t}stream":
        yield from ([b"XADD", key, b"%d" % number, b"f", stored.element(number)] for number in numbers)
        yield [b"XGROUP", b"CREATE", key, b"group", b"0"]
        for number in numbers[: stored.length // 2]:
            yield [
                b"XREADGROUP",
                b"GROUP",
                b"group",
                (b"even", b"odd")[number % 2],
                b"COUNT",
                b"1",
                b"STREAMS",
                key,
                b">",
            ]
        return
    name = {"{t}hash": b"HSET", "{t}timed": b"HSET", "{t}list": b"RPUSH", "{t}zset": b"ZADD"}.get(stored.key, b"SADD")
    step = max(1, min(sizes.call_pages // 6, sizes.call_bytes // (6 * len(stored.element(0)))))
    for at in range(0, len(numbers), step):
        command = [name, key]
        for number in numbers[at : at + step]:
            command += [b"%d" % stored.score(number)] * (name == b"ZADD")
            command += [stored.element(number), *[b"1"] * (name == b"HSET")]
        yield command
        for odd in range(2 if stored.key == "{t}timed" else 0):
            fields = [stored.element(number) for number in numbers[at : at + step] if number % 2 == odd]
            if fields:
                yield [b"HPEXPIRE", key, b"%d" % (1 + odd * _LATE_MS), b"FIELDS", b"%d" % len(fields), *fields]
