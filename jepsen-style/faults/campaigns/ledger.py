"""The load of a campaign: writers that know what each of their keys must hold, and judge every answer at once.

Each key has one writer, which does one thing at a time, so no search is needed. Every write asks for the previous value:
a lost write is noticed even if the key is written again before anybody reads it.
"""

import asyncio
from collections import Counter
from random import Random

from faults.campaigns.results import FAILED, LOST, READS, WRITES, WRONG_ABSENCE, WRONG_VALUE
from raftcache import AsyncClient, Entry, RaftCacheError, ops

KEYS = 150
HOT_KEYS = 50
"""How many of a writer's keys are overwritten. The others are written once, so only LMDB has them, and no write hides
damage.
"""
VALUE_BYTES = (*[20] * 8, *[200] * 8, *[900] * 3, 5000)
"""The sizes from which a value's size is drawn. The largest needs overflow pages in LMDB."""
BULK_VALUE_BYTES = 1200
"""The size of the values that make one shard large. The 150 of one writer still fit into one batch."""
THINK_SECONDS_MAX = 0.2
LONG_TIMEOUT_SECONDS = 60.0


class Ledger:
    """The values that each key may hold, given the writes so far. None stands for an absent key."""

    def __init__(self, counts: Counter[str], findings: list[str]) -> None:
        self.counts = counts
        self._findings = findings
        self._acknowledged: dict[bytes, bytes | None] = {}
        self._superseded: set[tuple[bytes, int]] = set()
        self._in_doubt: set[tuple[bytes, bytes | None]] = set()

    def acknowledged(self, key: bytes, value: bytes | None) -> None:
        self.counts[WRITES] += 1
        self._set(key, value)

    def unanswered(self, key: bytes, value: bytes | None) -> None:
        """Records a write with an unknown outcome. It may take effect once, at any time."""
        self._in_doubt.add((key, value))

    def found(self, key: bytes, value: bytes | None) -> None:
        """Checks the value that a linearizable read returned, and records a finding if it is wrong."""
        self.counts[READS] += 1
        expected = self._acknowledged.get(key)
        if value == expected:
            return
        if (key, value) in self._in_doubt:
            self._in_doubt.remove((key, value))
        else:
            kind = WRONG_ABSENCE if value is None else LOST if (key, hash(value)) in self._superseded else WRONG_VALUE
            self.counts[kind] += 1
            self._in_doubt.add((key, expected))  # Its return after a repair is no second finding.
            self._findings.append(f"{kind}: {key!r} holds {value!r:.40}, not {expected!r:.40}")
        self._set(key, value)

    def _set(self, key: bytes, value: bytes | None) -> None:
        self._superseded.add((key, hash(self._acknowledged.get(key))))
        self._acknowledged[key] = value


class Writer:
    """A client that puts, deletes and gets its own keys, and checks every response against the ledger."""

    def __init__(self, client: AsyncClient, ledger: Ledger, number: int, random: Random, *, bulk: bool = False) -> None:
        """Creates the writer with this `number`. With `bulk`, its values are large and its keys share one slot."""
        self.request_lock = asyncio.Lock()
        """A lock that is held during each request. Taking it pauses the writer."""
        self.full_speed = False
        self._client = client
        self._ledger = ledger
        self._random = random
        self._prefix = b"{bulk}%d/" % number if bulk else b"%d/" % number
        self._value_bytes = (BULK_VALUE_BYTES,) if bulk else VALUE_BYTES
        self._keys = [self._prefix + b"%03d" % each for each in range(KEYS)]
        self._values = 0

    async def fill(self) -> None:
        """Writes every key. Raises: `RaftCacheError`."""
        values = {key: self._value() for key in self._keys}
        await self._client.batch([ops.put(*each) for each in values.items()], timeout=LONG_TIMEOUT_SECONDS)
        for key, value in values.items():
            self._ledger.acknowledged(key, value)

    async def work(self) -> None:
        """Writes and reads random keys until it is cancelled."""
        while True:
            async with self.request_lock:
                try:
                    await self._write(self._random.choice(self._keys[:HOT_KEYS]))
                    keys = self._random.sample(self._keys, 3)
                    self._judge(keys, await self._client.get_many(keys))
                except RaftCacheError:
                    self._ledger.counts[FAILED] += 1
            await asyncio.sleep(0 if self.full_speed else self._random.random() * THINK_SECONDS_MAX)

    async def audit(self) -> None:
        """Reads every key, one by one or by a scan. Raises: `RaftCacheError`."""
        async with self.request_lock:
            if self._random.random() < 0.5:
                self._judge(self._keys, await self._client.get_many(self._keys, timeout=LONG_TIMEOUT_SECONDS))
            else:
                found = {
                    each.key: each
                    async for each in self._client.scan(prefix=self._prefix, timeout=LONG_TIMEOUT_SECONDS)
                }
                keys = sorted({*self._keys, *found})
                self._judge(keys, [found.get(key) for key in keys])

    async def _write(self, key: bytes) -> None:
        value = None if self._random.random() < 0.1 else self._value()
        try:
            if value is None:
                previous = (await self._client.delete(key, return_previous=True)).previous
            else:
                previous = (await self._client.put(key, value, return_previous=True)).previous
        except RaftCacheError as error:
            if not error.definite:
                self._ledger.unanswered(key, value)
            raise
        self._judge([key], [previous])
        self._ledger.acknowledged(key, value)

    def _value(self) -> bytes:
        self._values += 1
        return b"%d:" % self._values + self._random.randbytes(self._random.choice(self._value_bytes))

    def _judge(self, keys: list[bytes], entries: list[Entry | None]) -> None:
        for key, entry in zip(keys, entries, strict=True):
            self._ledger.found(key, None if entry is None else entry.value)
