"""Leases with keys, and clients that take turns with a lock. Both sometimes fall silent for longer than their TTL.

lease ended early     it was gone before its TTL had passed since an acknowledged grant or keep-alive was sent
lease came back       it, or one of its keys, was there after it was gone
lease torn            one of its keys was there without the other
two holders           a higher token was handed out while a holder could still count on its lease
fence passed          a guarded write was applied after one with a higher token
in the end            all leases, their keys and all queues are removed
"""

from dataclasses import dataclass, field
from functools import partial

from raftcache.errors import Fenced, LeaseExpired
from raftcache.statemachine.model.lease_records import LEASES, LOCKS, MEMBERS, token_of
from raftcache.statemachine.model.results import GetResult, LeaseResult, LockResult, TransactionResult, WriteResult
from raftcache.statemachine.operations import (
    Condition,
    ConditionKind,
    Get,
    GrantLease,
    KeepAlive,
    Lock,
    ObserveLock,
    Put,
    RevokeLease,
    Transaction,
)
from tests.simulation.workloads.feature import Feature, Outcome

TTLS_MS = (150, 600, 2_500)
NAME, GUARDED = b"the lock", b"guarded by the lock"


@dataclass(slots=True)
class LeaseHistory:
    """What a client knows about one of its leases."""

    ttl_ms: int
    renewed_ns: int
    """When the last acknowledged grant or keep-alive was sent."""
    keys: list[bytes] = field(default_factory=list)
    lease: int = 0
    misses: int = 0


class WithLeases(Feature):
    """The base of the lease and lock workloads. It makes wall clocks jump, and checks that no lease is left at the
    end.
    """

    def unfinished(self) -> list[str]:
        return [
            f"replica {replica.replica_id} still has records of leases"
            for node in self.world.nodes.values()
            if node.engine is not None
            for replica in node.engine.replicas.values()
            if replica.is_open and any(map(replica.machine.keys_in, (LEASES, MEMBERS, LOCKS)))
        ]

    def set_clocks(self) -> None:
        self.random.choice(list(self.world.nodes.values())).clock.jump_wall_ms(self.random.randint(-200_000, 300_000))
        self.later(2_000, self.set_clocks)


class LeaseWorkload(WithLeases):
    """Grants leases with two keys each, and checks that a lease ends neither early nor in part, and never comes
    back.
    """

    random_stream = "Leasing"

    def start(self) -> None:
        self._granted = 0
        for begin in (self.set_clocks, self._grant, self._grant):
            self.later(500, begin)

    def _grant(self) -> None:
        self._granted += 1
        keys = [b"{leased%d}%d" % (self._granted, number) for number in range(2)]
        tenure = LeaseHistory(self.random.choice(TTLS_MS), self.world.now_ns, keys)
        self.ask(GrantLease(keys[0], tenure.ttl_ms), partial(self._on_prepared, tenure))

    def _on_prepared(self, tenure: LeaseHistory, outcome: Outcome) -> None:
        if isinstance(outcome, LeaseResult):
            tenure.lease = outcome.lease
            puts = Transaction(then=tuple(Put(key, b"", lease=tenure.lease) for key in tenure.keys))
            self.later(20, partial(self.ask, puts, partial(self._on_prepared, tenure)))
        else:
            self.later(100, partial(self._use, tenure) if isinstance(outcome, TransactionResult) else self._grant)

    def _use(self, tenure: LeaseHistory) -> None:
        gets = tuple(map(Get, tenure.keys))
        operation = self.random.choice([*gets, Transaction(then=gets), KeepAlive(tenure.lease)])
        self.ask(operation, partial(self._on_used, tenure, self.world.now_ns))

    def _on_used(self, tenure: LeaseHistory, sent_ns: int, outcome: Outcome) -> None:
        results = outcome.results if isinstance(outcome, TransactionResult) else [outcome]
        there = {each.entry is not None for each in results if isinstance(each, GetResult)}
        if isinstance(outcome, LeaseResult):
            tenure.renewed_ns, there = sent_ns, {True}
        if len(there) > 1:
            self.world.fail("lease torn", f"{tenure} has one of its keys")
        elif True in there and tenure.misses:
            self.world.fail("lease came back", f"{tenure}: {outcome}")
        elif False in there or isinstance(outcome, LeaseExpired):
            tenure.misses += 1
            self.world.checker.count("expired leases missed")
            if (passed_ms := self.shard_time_passed_ms(tenure.keys[0], tenure.renewed_ns)) < tenure.ttl_ms:
                self.world.fail("lease ended early", f"{tenure} is gone after {passed_ms} ms")
        self.later(
            10 if tenure.misses else tenure.ttl_ms // 2,
            partial(self._use, tenure) if tenure.misses < 3 else self._grant,
        )


class LockWorkload(WithLeases):
    """Runs three clients that compete for one lock, and checks that it has one holder and that fencing tokens stop late
    writes.
    """

    random_stream = "Locking"

    def start(self) -> None:
        self._claims: dict[int, LeaseHistory] = {}
        """The claims to the lock that were acknowledged and not yet released, by lease."""
        for begin in (self.set_clocks, self._claim, self._claim, self._claim):
            self.later(500, begin)

    def _claim(self) -> None:
        tenure = LeaseHistory(self.random.choice(TTLS_MS), self.world.now_ns)
        self.ask(Lock(NAME, tenure.ttl_ms), partial(self._on_seen, tenure))

    def _on_seen(self, tenure: LeaseHistory, outcome: Outcome) -> None:
        if isinstance(outcome, LockResult):
            tenure.lease = outcome.claim
            # Waiters too: the lock is fair.
            for lease, earlier in self._claims.items():
                if lease < outcome.holder and self.shard_time_passed_ms(NAME, earlier.renewed_ns) < earlier.ttl_ms:
                    self.world.fail("two holders", f"lease {outcome.holder} holds the lock, and {earlier} lives")
        if not tenure.lease:
            self.later(100, self._claim)
            return
        self._claims[tenure.lease] = tenure
        if isinstance(outcome, LockResult) and outcome.holder == tenure.lease:
            self.world.checker.count("locks held")
            self.later(self.random.choice([20, 20, 3 * tenure.ttl_ms]), partial(self._write, tenure))
        else:
            self.later(20, partial(self.ask, KeepAlive(tenure.lease), partial(self._wait, tenure, self.world.now_ns)))

    def _wait(self, tenure: LeaseHistory, sent_ns: int, outcome: Outcome) -> None:
        if isinstance(outcome, LeaseResult):
            tenure.renewed_ns = sent_ns
        observe = ObserveLock(NAME, tenure.lease, tenure.ttl_ms // 3)
        self.later(20, partial(self.ask, observe, partial(self._on_seen, tenure)))

    def _write(self, tenure: LeaseHistory) -> None:
        token = token_of(tenure.lease)
        guard = Condition(GUARDED, ConditionKind.GUARD, number=token, value=NAME)
        self.ask(Put(GUARDED, b"%d" % token, (guard,), return_previous=True), partial(self._on_written, tenure))

    def _on_written(self, tenure: LeaseHistory, outcome: Outcome) -> None:
        if isinstance(outcome, Fenced):
            self.world.checker.count("late writes fenced")
        elif (
            isinstance(outcome, WriteResult)
            and outcome.previous
            and int(outcome.previous.value) > token_of(tenure.lease)
        ):
            self.world.fail("fence passed", f"token {token_of(tenure.lease)} overwrote {outcome.previous.value!r}")
        del self._claims[tenure.lease]
        self.later(20, partial(self.ask, RevokeLease(tenure.lease), lambda _: self.later(200, self._claim)))
