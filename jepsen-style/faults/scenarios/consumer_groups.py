"""Streams with two consumer groups, in a pinned database.

Most operations go to a series of short-lived streams. One further stream has *workers*: consumers that block without a
timeout, through all faults. When the faults have ended, a *waker* adds entries until each worker has returned a few
more times. A worker that the cluster has forgotten stays blocked then.

The leader's periodic sweep would wake that worker within a tick, and so hide the bug. It looks at only 320 keys a
second, so an *idle client* meanwhile waits for enough other keys to keep it away.
"""

from collections import Counter
from collections.abc import Generator, Sequence
from random import Random
from typing import Any

from faults.checkers import Verdict
from faults.checkers.collections.consumer_groups import POLLS_MAX, check_consumer_groups
from faults.checkers.collections.queues import DONE, WAITING, WORKING
from faults.checkers.collections.replies import check_replies
from faults.history import Json, Op
from faults.scenarios.exchange import Command, Exchange, Steps, UnexpectedReply, multi
from faults.scenarios.queues import BLOCK_SECONDS, OPS_PER_QUEUE
from faults.scenarios.scenario import ClientScript, Scenario, decode_value, encode_value

GROUPS = ("a", "b")
CONSUMERS = ("c0", "c1", "c2")
WORKERS_STREAM = "jobs"
WORKERS_PER_GROUP = 2
IDLE_KEYS = 3_200
"""The sweep needs 10 s for these, which is twice the time of `POLLS_MAX`."""
WAKE_UPS = "workers woken after the faults"


class ConsumerGroups(Scenario):
    """Producers add entries. Consumers read new ones, read their pending ones again, claim others', and acknowledge them.

    A stream first grows, so that its pages split. Then it drains, so that consumers block.
    """

    last_reads = 3
    """How often each worker must return after the faults have ended."""

    def __init__(self, random: Random) -> None:
        super().__init__(random)
        self._drawn = 0
        self._created: set[str] = set()
        self._delivered: dict[str, dict[int, bytes]] = {}
        """The elements that clients have got and may still acknowledge, with their ids, by stream and group."""
        self._workers = Counter(dict.fromkeys(GROUPS, WORKERS_PER_GROUP))
        """How many workers of each group have not ended."""
        self._wake_ups = 0

    def draw(self, client: int) -> Exchange:
        number, age = divmod(self._drawn, OPS_PER_QUEUE)
        self._drawn += 1
        random, stream, luck = self.random, f"s{number}", self.random.random()
        key, consumer = f"{stream}/{random.choice(GROUPS)}", random.choice(CONSUMERS)
        if luck < 0.04:
            return self._add(WORKERS_STREAM, 1)
        if luck < (0.5 if age < OPS_PER_QUEUE // 5 else 0.16):
            return self._add(stream, random.choice([1, 1, 1, 2, 5]))
        if luck > 0.95:
            return self.read(key)
        if luck > 0.83:
            return self._reread(key, consumer)
        if luck > 0.6 and self._delivered.get(key):
            return self._acknowledge(key)
        block_ms = random.choice([None, *(round(1000 * each) for each in BLOCK_SECONDS)])
        return self._read_new(key, consumer, random.choice([1, 1, 3]), block_ms)

    def read(self, key: str) -> Exchange:
        return self._exchange("snapshot", key, None, "MULTI", _snapshot(key))

    def check(self, history: Sequence[Op]) -> list[Verdict]:
        return [check_replies(history), check_consumer_groups(history)]

    def count(self, history: Sequence[Op]) -> dict[str, int]:
        return {WAKE_UPS: self._wake_ups}

    # --- The clients that look for missed wake-ups --------------------------------------------------------------------

    def scripts(self) -> list[ClientScript]:
        workers = [self._work(group, f"w{number}") for group in GROUPS for number in range(WORKERS_PER_GROUP)]
        return [self._wake(), self._stay_idle(), *workers]

    def _work(self, group: str, consumer: str) -> ClientScript:
        left = self.last_reads
        while left:
            yield (read := self._read_new(f"{WORKERS_STREAM}/{group}", consumer, 1, 0))
            if self.have_faults_ended and read.status == "ok":
                left -= 1
                self._wake_ups += 1
        self._workers[group] -= 1

    def _stay_idle(self) -> ClientScript:
        def steps() -> Steps:
            # Unlike BLPOP, XREAD shares no commit with writes, of which all its keys would become conditions.
            keys = [f"idle{number}" for number in range(IDLE_KEYS)]
            yield [("XREAD", "BLOCK", 0, "STREAMS", *keys, *[0] * IDLE_KEYS)]
            raise UnexpectedReply("XREAD has returned, although nobody adds to its streams")

        while True:
            yield Exchange("idle", "idle", None, "XREAD", steps()) if self.have_faults_ended else None

    def _wake(self) -> ClientScript:
        """Adds entries whenever the workers have taken all. It ends with the last worker, or when one is stuck."""
        while not self.have_faults_ended:
            yield None
        yield from [None] * 5  # The idle client registers meanwhile.
        polls = 0
        while self._workers.total() and polls < POLLS_MAX + 10:
            yield (poll := self._exchange("lag", WORKERS_STREAM, None, "XINFO", _lags(WORKERS_STREAM)))
            lags: Any = poll.result
            if poll.status == "ok" and any(lags[group] for group in +self._workers):
                polls += 1
                yield None
            elif poll.status == "ok":
                polls = 0
                # The second entry may arrive between a worker's empty attempt and its registration.
                for _ in range(self.random.randint(1, 2)):
                    yield self._add(WORKERS_STREAM, self.random.choice([1, 1, 2]))

    # --- Operations ---------------------------------------------------------------------------------------------------

    def _exchange(self, op: str, key: str, argument: Json, way: str, steps: Steps) -> Exchange:
        """Returns an operation that first creates its stream with both groups, unless they are known to exist."""
        stream = key.partition("/")[0]
        self.keys |= dict.fromkeys(f"{stream}/{group}" for group in GROUPS)

        def all_steps() -> Steps:
            if stream not in self._created:
                _, exists = yield [("WATCH", stream), ("EXISTS", stream)]
                if exists:
                    yield [("UNWATCH",)]
                else:
                    yield from multi(*(("XGROUP", "CREATE", stream, group, "$", "MKSTREAM") for group in GROUPS))
                self._created.add(stream)
            return (yield from steps)

        return Exchange(op, key, argument, way, all_steps())

    def _add(self, stream: str, count: int) -> Exchange:
        elements = [self.fresh() for _ in range(count)]

        def steps() -> Steps:
            yield from _atomically([("XADD", stream, "*", "v", encode_value(each)) for each in elements])
            return None

        return self._exchange("push", stream, {"side": "left", "elements": elements}, "XADD", steps())

    def _read_new(self, key: str, consumer: str, count: int, block_ms: int | None) -> Exchange:
        stream, _, group = key.partition("/")
        options = ("COUNT", count, *(() if block_ms is None else ("BLOCK", block_ms)))

        def steps() -> Steps:
            [reply] = yield [("XREADGROUP", "GROUP", group, consumer, *options, "STREAMS", stream, ">")]
            elements = self._keep(key, reply[0][1] if reply else [])
            if len(elements) > count or (block_ms == 0 and not elements):
                raise UnexpectedReply(f"XREADGROUP with {options} has returned {len(elements)} entries")
            return [*elements, *[None] * (count - len(elements))]

        exchange = self._exchange("move", key, [(WAITING, WORKING)] * count, "XREADGROUP", steps())
        exchange.extra["blocks"] = block_ms is not None
        return exchange

    def _reread(self, key: str, consumer: str) -> Exchange:
        stream, _, group = key.partition("/")
        way, idle_ms = self.random.choice(["XREADGROUP", "XAUTOCLAIM"]), self.random.choice([0, 300])

        def steps() -> Steps:
            if way == "XAUTOCLAIM":
                [(_, entries, _)] = yield [(way, stream, group, consumer, idle_ms, 0, "COUNT", 5)]
            else:
                [[(_, entries)]] = yield [(way, "GROUP", group, consumer, "STREAMS", stream, 0)]
            return self._keep(key, entries)

        return self._exchange("reread", key, None, way, steps())

    def _acknowledge(self, key: str) -> Exchange:
        """Returns XACKs of delivered entries. Some entries stay known, and are acknowledged again later."""
        stream, _, group = key.partition("/")
        delivered = self._delivered[key]
        elements = self.random.sample([*delivered], min(len(delivered), self.random.choice([1, 1, 3])))
        ids = [delivered[each] if self.random.random() < 0.1 else delivered.pop(each) for each in elements]
        return self._exchange(
            "ack", key, elements, "XACK", _atomically([("XACK", stream, group, each) for each in ids])
        )

    def _keep(self, key: str, entries: list[Any]) -> list[int]:
        """Remembers the ids of delivered entries, and returns their elements."""
        ids = {_element(fields): entry_id for entry_id, fields in entries}
        self._delivered.setdefault(key, {}).update(ids)
        return [_element(fields) for _, fields in entries]


def _atomically(commands: list[Command]) -> Generator[list[Command], list[Any], list[Any]]:
    return (yield commands) if len(commands) == 1 else (yield from multi(*commands))


def _element(fields: list[bytes] | None) -> int:
    element = decode_value(fields[-1]) if fields else None
    if element is None:
        raise UnexpectedReply("a pending entry is missing in its stream")
    return element


def _by_group(groups: list[list[Any]], field: bytes) -> dict[str, Any]:
    """Returns one field of each group in a reply to XINFO GROUPS."""
    records = [dict(zip(each[::2], each[1::2], strict=True)) for each in groups]
    return {each[b"name"].decode(): each[field] for each in records}


def _lags(stream: str) -> Steps:
    [groups] = yield [("XINFO", "GROUPS", stream)]
    return _by_group(groups, b"lag")


def _snapshot(key: str) -> Steps:
    """Reads which entries are new, pending and done for a group, each list with its newest entry first."""
    stream, _, group = key.partition("/")
    entries, groups, pending = yield from multi(
        ("XREVRANGE", stream, "+", "-"), ("XINFO", "GROUPS", stream), ("XPENDING", stream, group, "-", "+", 1 << 30)
    )
    last_id, ids = _by_group(groups, b"last-delivered-id")[group], [entry_id for entry_id, _ in entries]
    new_count, pending_ids = ids.index(last_id) if last_id in ids else len(ids), {each[0] for each in pending}
    if stray := pending_ids.difference(ids[new_count:]):
        raise UnexpectedReply(f"{min(stray)} is pending, but is no delivered entry")
    lists: dict[str, list[int]] = {WAITING: [], WORKING: [], DONE: []}
    for at, (entry_id, fields) in enumerate(entries):
        lists[WAITING if at < new_count else WORKING if entry_id in pending_ids else DONE].append(_element(fields))
    return lists
