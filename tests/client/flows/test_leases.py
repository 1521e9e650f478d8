"""When a holder renews, and when it gives up: in virtual time."""

import os
from threading import Event
from typing import Any

import pytest

from raftcache import Lease, LeaseExpired, Lock, LockLost
from raftcache.client.flows.failure import attempt_timed_out
from raftcache.client.flows.leases import lock_factory
from raftcache.client.flows.retry import ClientCore
from raftcache.client.lock_contexts import LeaseContext
from raftcache.v1.lease_pb2 import GrantLeaseResponse, KeepAliveResponse, LockResponse, ObserveLockResponse
from tests.framework.client.scripted_driver import Scripted
from tests.framework.client.shared_cluster import TIMEOUT_SECONDS

SILENCE = attempt_timed_out("a node", sent=True)


def acquired(script: Scripted) -> Lock[Event]:
    lock = lock_factory("name", 15, None, b"")(script.core, Event())
    script.run(lock.grant_flow())
    script.run(lock.acquire_flow())
    return lock


def test_lost_comes_before_the_lock_can_pass_on() -> None:
    """A lock counts as lost from when its last successful renewal was first sent (5 s), not from the response (7 s)."""
    script = Scripted(LockResponse(lease=7, token=1), SILENCE, KeepAliveResponse(), *[SILENCE] * 50)
    lock = acquired(script)
    lost = lock.lost
    script.run(lock.keep_alive_flow())
    assert lost.is_set()
    assert pytest.approx(5 + 0.9 * 15, abs=0.01) == script.clock.monotonic_ns() / 1e9


def test_a_holder_that_was_paused_for_a_minute_knows_at_once() -> None:
    """A holder that was paused sees the lock as lost at once, before its renewal task has run."""
    script = Scripted(LockResponse(lease=7, token=1))
    lock = acquired(script)
    lock.ensure()
    script.clock.advance_ns(60 * 10**9)
    with pytest.raises(LockLost):
        lock.ensure()


def test_no_block_begins_with_a_lock_that_is_lost() -> None:
    """The block is not entered if each response takes longer than the TTL."""

    def late(_: object) -> LockResponse:
        script.clock.advance_ns(20 * 10**9)
        return LockResponse(lease=7, token=1)

    script = Scripted(late, late)
    with pytest.raises(LockLost):
        acquired(script)


def test_a_waiter_whose_claim_has_expired_queues_again() -> None:
    """A waiter whose claim has expired queues again under a new lease."""
    responses = (
        LockResponse(lease=7),
        ObserveLockResponse(),
        LockResponse(lease=8),
        ObserveLockResponse(lease=8, token=2),
    )
    lock = acquired(Scripted(*responses))
    assert (8, 2) == (lock.id, lock.token)


def test_a_waiter_keeps_its_place_through_an_outage() -> None:
    """A waiter keeps its place through an outage longer than the client's timeout, and renews its claim first afterwards."""
    responses = LockResponse(lease=7), *[SILENCE] * 3, KeepAliveResponse(), ObserveLockResponse(lease=7, token=1)
    script = Scripted(*responses, timeout=2)
    assert (7, []) == (acquired(script).id, script.answers)


def test_a_decorated_function_that_has_lost_its_lease_raises() -> None:
    """A decorated function raises after its lease was lost, because unlike a `with` block it cannot check `lost`."""
    script: Any = Scripted(GrantLeaseResponse(lease=7), *[SILENCE] * 100)
    script.process_id, signals = os.getpid(), []

    def new(core: ClientCore, lost: Event) -> Lease[Event]:
        signals.append(lost)
        return Lease(core, lost, b"name", 15_000)

    @LeaseContext(lambda: script, new)
    def work() -> None:
        assert signals[0].wait(TIMEOUT_SECONDS)

    with pytest.raises(LeaseExpired):
        work()
