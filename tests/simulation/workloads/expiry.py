"""Keys with a TTL, each written once and read until well after its end.

expired early         a read missed the key before its TTL had passed since the put was sent; if it slides, before 0.9 of it had
                      passed since a read that found it was sent
came back             a read found the key after another had missed it
expired by the log    a read missed the key before any replica had applied an entry with that time
due key read          a read found the key although the leader's time had reached its expiry when the read was sent
in the end            every key that was due is removed
"""

from dataclasses import dataclass
from functools import partial

from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.operations import Get, GetResult, Put, TtlKind, WriteResult
from tests.simulation.workloads.feature import Feature, Outcome

KEYS_AT_ONCE = 3
MISSES = 3
"""After this many reads have found a key expired, its client moves on to a new key."""


@dataclass(slots=True)
class KeyHistory:
    """What a client knows about one key with a TTL."""

    put: Put
    promises: list[tuple[int, int]]
    """Pairs of a time (ns) and a duration (ms): from that time the key must live at least that long."""
    misses: int = 0
    expiry_ms: int = 0
    """The shard time at which the key expires, as the last read reported it."""


class ExpiryWorkload(Feature):
    """Writes keys with a TTL while wall clocks jump, and checks that none expires early or comes back."""

    random_stream = "Expiring"

    def start(self) -> None:
        self._written = 0
        self.later(500, self._set_clock)
        for _ in range(KEYS_AT_ONCE):
            self.later(500, self._write)

    def unfinished(self) -> list[str]:
        return [
            f"replica {replica.replica_id} still has keys with a TTL"
            for node in self.world.nodes.values()
            if node.engine is not None
            for replica in node.engine.replicas.values()
            if replica.is_open
            and replica.machine.table.records.keys(DEFAULT_PREFIX + b"expiring", DEFAULT_PREFIX + b"expirinh", 1)
        ]

    def _set_clock(self) -> None:
        self.random.choice(list(self.world.nodes.values())).clock.jump_wall_ms(self.random.randint(-200_000, 300_000))
        self.later(1_000, self._set_clock)

    def _write(self) -> None:
        self._written += 1
        kind = self.random.choice([TtlKind.FIXED, TtlKind.FIXED, TtlKind.SLIDING])
        put = Put(
            b"expiring%d" % self._written, b"v", ttl_ms=self.random.choice([30, 200, 900, 3_000, 6_000]), ttl_kind=kind
        )
        self.ask(put, partial(self._on_written, KeyHistory(put, [(self.world.now_ns, put.ttl_ms)])))

    def _on_written(self, story: KeyHistory, outcome: Outcome) -> None:
        self.later(100, partial(self._read, story) if isinstance(outcome, WriteResult) else self._write)

    def _check_log(self, story: KeyHistory) -> None:
        """Checks that the log has reached the key's expiry time. It runs after the event that brought the reply, when
        the invariant checker has seen what was applied.
        """
        clocks_ms = self.world.checker.clocks_ms
        if max(clocks_ms.get(shard, 0) for shard in self.world.shards_of(story.put.key)) < story.expiry_ms:
            self.world.fail("expired by the log", f"{story.put.key!r} is missed, and the next leader may bring it back")

    def _read(self, story: KeyHistory) -> None:
        self.ask(Get(story.put.key), partial(self._on_read, story, self.world.now_ns, self._leader_time(story.put.key)))

    def _leader_time(self, key: bytes) -> tuple[int, int, int]:
        """Returns the key's shard, and the term and shard time of its newest leader that knows the time, or zeros."""
        times = [
            (replica.shard, replica.raft.term, replica.clock.now_ms(node.clock.monotonic_ns()))
            for node in self.world.nodes.values()
            if node.engine is not None
            and (replica := node.engine.local(self.world.shard_of(key))) is not None
            and replica.is_clock_synced
        ]
        return max(times, default=(0, 0, 0))

    def _on_read(self, story: KeyHistory, sent_ns: int, leader_time: tuple[int, int, int], outcome: Outcome) -> None:
        put, sliding = story.put, story.put.ttl_kind is TtlKind.SLIDING
        if isinstance(outcome, GetResult) and outcome.entry is not None:
            story.expiry_ms = outcome.entry.expiry_ms
            shard, term, sent_ms = leader_time
            # A later leader may continue from an earlier time, and so may the child of a split.
            is_newest = shard == self.world.shard_of(put.key) and term == max(self.world.checker.log(shard).leaders)
            if story.expiry_ms <= sent_ms and is_newest:
                self.world.fail("due key read", f"{put.key!r} expires at {story.expiry_ms}, and is found at {sent_ms}")
            if story.misses:
                self.world.fail("came back", f"{put.key!r} was expired, and has {outcome.entry.ttl_ms} ms left now")
            if sliding:
                story.promises.append((sent_ns, put.ttl_ms * 9 // 10))
        elif isinstance(outcome, GetResult):
            story.misses += 1
            self.world.checker.count("expired keys missed")
            self.world.after(0, partial(self._check_log, story))
            for since_ns, ttl_ms in story.promises:
                if (passed_ms := self.shard_time_passed_ms(put.key, since_ns)) < ttl_ms:
                    self.world.fail("expired early", f"{put.key!r} is gone after {passed_ms} of {ttl_ms} ms")
        if story.misses == MISSES:
            self.later(100, self._write)
        else:
            self.later(put.ttl_ms * 5 // 4 if sliding else 150, partial(self._read, story))
