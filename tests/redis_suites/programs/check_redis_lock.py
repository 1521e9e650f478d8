"""Uses python-redis-lock with default settings. Its own tests cannot run: each starts Redis on a Unix socket."""

import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from redis_lock import Lock, NotAcquired, reset_all

CLIENT = redis.Redis()


@pytest.fixture
def name() -> str:
    return uuid.uuid4().hex


def test_a_lock_has_one_holder_at_a_time(name: str) -> None:
    """Five threads increment a counter by GET and SET, and each release wakes a waiter."""

    def increment(_: int) -> None:
        with Lock(CLIENT, name):
            CLIENT.set(name, int(CLIENT.get(name) or 0) + 1)

    with ThreadPoolExecutor(5) as threads:
        list(threads.map(increment, range(50)))
    assert b"50" == CLIENT.get(name)


def test_an_expired_lock_goes_to_a_waiter(name: str) -> None:
    """The first holder can then no longer release it."""
    first = Lock(CLIENT, name, expire=1)
    assert first.acquire()
    assert Lock(CLIENT, name, expire=2).acquire()
    with pytest.raises(NotAcquired):
        first.release()


def test_a_renewed_lock_outlives_its_expiry(name: str) -> None:
    """A waiter gives up after its timeout, which is longer than the lock's TTL."""
    with Lock(CLIENT, name, expire=3, auto_renewal=True):
        began = time.monotonic()
        assert not Lock(CLIENT, name).acquire(timeout=4)
        assert time.monotonic() - began >= 4


def test_reset_all_frees_every_lock(name: str) -> None:
    """Its script finds the locks by KEYS."""
    locks = [Lock(CLIENT, f"{name}-{number}") for number in range(3)]
    assert all(lock.acquire() for lock in locks)
    reset_all(CLIENT)
    assert not any(lock.locked() for lock in locks)
