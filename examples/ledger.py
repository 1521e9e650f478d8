"""Records the outcome of every write as its client saw it, and checks a cluster against that record.

Rules of this file:
- a write is *acknowledged* when the client's call has returned. A failed write is *refused* if its error says that it
  certainly had no effect. Otherwise it is *unknown*: its key may exist or not, but only with the value that was sent;
- each key is written once, so that only one value can be right;
- a key that could not be read does not count as intact: `Verdict.good` means that every key was read, and was right.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Protocol

from raftcache import RaftCacheError, ops

BATCH_BYTES = 512 << 10
BATCH_OPERATIONS = 200
VERIFY_SECONDS = 60.0
"""How long the verification retries reads that fail. By then the cluster has recovered, or something is wrong with
it.
"""
READ_SECONDS = 10.0


@dataclass(slots=True)
class Ledger:
    """Every write that was sent, grouped by the outcome that its client saw. All threads share it."""

    acknowledged: dict[bytes, bytes] = field(default_factory=dict)
    unknown: dict[bytes, bytes] = field(default_factory=dict)
    refused: dict[bytes, bytes] = field(default_factory=dict)
    order: list[bytes] = field(default_factory=list)
    """The acknowledged keys in the order of their acknowledgement, for readers to choose from."""
    acknowledged_at: dict[int, list[float]] = field(default_factory=dict)
    """For each shard, the monotonic times in seconds at which it acknowledged writes."""
    reads: int = 0
    wrong_reads: list[bytes] = field(default_factory=list)
    """The keys for which a reader did not get the acknowledged value."""
    errors: Counter[str] = field(default_factory=Counter)

    def acknowledge(self, key: bytes, value: bytes) -> None:
        self.acknowledged[key] = value
        self.order.append(key)

    def fail(self, key: bytes, value: bytes, error: RaftCacheError) -> None:
        self.errors[error.reason] += 1
        (self.refused if error.definite else self.unknown)[key] = value

    def longest_silence(self, begin: float, end: float) -> float:
        """Returns the longest time within `[begin, end)` in which some shard acknowledged no write. The gap may have
        begun before `begin`.
        """
        longest = 0.0
        for times in self.acknowledged_at.values():
            last = begin
            for at in [*times, end]:
                if at > begin:
                    longest = max(longest, min(at, end) - last)
                if at >= end:
                    break
                last = at
        return longest


class Reads(Protocol):
    """The one method of a client that the verification uses."""

    def batch(self, operations: Any, *, timeout: float | None = None) -> list[Any]: ...


@dataclass(slots=True)
class Verdict:
    """The result of reading back every key that was sent."""

    verified: int = 0
    lost: list[bytes] = field(default_factory=list)
    """The keys that were acknowledged and are missing."""
    changed: list[bytes] = field(default_factory=list)
    """The keys that have another value than was sent, or that exist although their write was refused."""
    unread: list[bytes] = field(default_factory=list)
    unknown_there: int = 0

    @property
    def good(self) -> bool:
        return not (self.lost or self.changed or self.unread)


def verify(client: Reads, ledger: Ledger, *, seconds: float = VERIFY_SECONDS) -> Verdict:
    """Reads every key that was ever sent, and compares it with the ledger. Reads that fail are repeated."""
    verdict = Verdict()
    sent = {**ledger.acknowledged, **ledger.unknown, **ledger.refused}
    give_up = time.monotonic() + seconds
    left = sent
    while left:
        failed: dict[bytes, bytes] = {}
        for chunk in chunks(left):
            results = client.batch([ops.get(key) for key, _ in chunk], return_exceptions=True, timeout=READ_SECONDS)
            for (key, value), result in zip(chunk, results, strict=True):
                if isinstance(result, RaftCacheError):
                    failed[key] = value
                else:
                    judge(verdict, ledger, key, value, None if result is None else result.value)
        left = failed
        if left and time.monotonic() > give_up:
            verdict.unread = list(left)
            break
    return verdict


def judge(verdict: Verdict, ledger: Ledger, key: bytes, sent: bytes, found: bytes | None) -> None:
    """Compares the value `found` under one key with the ledger, and adds the result to the verdict."""
    if key in ledger.acknowledged:
        if found is None:
            verdict.lost.append(key)
        elif found != sent:
            verdict.changed.append(key)
        else:
            verdict.verified += 1
    elif found is not None:
        if key in ledger.refused or found != sent:
            verdict.changed.append(key)
        else:
            verdict.unknown_there += 1


def chunks(items: dict[bytes, bytes]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Splits the items into lists that each fit into one batch."""
    chunk: list[tuple[bytes, bytes]] = []
    size = 0
    for key, value in items.items():
        if chunk and (len(chunk) >= BATCH_OPERATIONS or size + len(value) > BATCH_BYTES):
            yield chunk
            chunk, size = [], 0
        chunk.append((key, value))
        size += len(value)
    if chunk:
        yield chunk
