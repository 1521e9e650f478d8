"""`Reservation`: calls that grow take turns, stay within their limit together, and all end."""

import random

import pytest

from raftcache.clock import NS_PER_SECOND
from raftcache.flow_control.reservations import PROGRESS_BYTES, SMALL_CALL_BYTES, MemoryPool, Reservation
from raftcache.flow_control.shares import Resource

LIMIT = 1 << 20


class Memory:
    def __init__(self) -> None:
        self.pool, self.resource = MemoryPool(), Resource()
        self.granted: list[str] = []

    def new(self, user: int) -> Reservation:
        return Reservation(self.pool, self.resource.share_of(user), LIMIT)

    def request(self, name: str, user: int, size: int) -> Reservation:
        reservation = self.new(user)
        if reservation.grow(size, lambda: self.granted.append(name)):
            self.granted.append(name)
        return reservation


def test_users_take_turns_at_calls_beyond_the_limit() -> None:
    """One such call runs at a time, and a small one waits for none of them."""
    memory = Memory()
    calls = {name: memory.request(name, ord(name[0]), 2 * LIMIT) for name in ("a1", "a2", "a3", "b1")}
    memory.request("small", ord("a"), SMALL_CALL_BYTES)
    assert ["a1", "small"] == memory.granted
    for name in ("a1", "a2", "b1"):
        calls[name].release()
    assert ["a1", "small", "a2", "b1", "a3"] == memory.granted


def test_a_call_that_ends_while_it_waits_gets_nothing() -> None:
    """Nobody would release it again."""
    memory = Memory()
    first, ended, _ = (memory.request(name, 1, LIMIT) for name in ("first", "ended", "last"))
    ended.release()
    first.release()
    assert ["first", "last"] == memory.granted


@pytest.mark.parametrize(("transferred", "is_revoked"), [(PROGRESS_BYTES - 1, True), (PROGRESS_BYTES, False)])
def test_a_slow_client_loses_its_reservation_only_if_others_wait(transferred: int, is_revoked: bool) -> None:
    """The next call then gets it."""
    memory = Memory()
    slow = memory.request("slow", 1, LIMIT)
    assert not any(slow.maybe_revoke(seconds * NS_PER_SECOND, 0, awaits_client=True) for seconds in (1, 3))
    memory.request("next", 2, LIMIT)
    assert is_revoked == slow.maybe_revoke(4 * NS_PER_SECOND, transferred, awaits_client=True)
    assert is_revoked == ("next" in memory.granted)


@pytest.mark.parametrize("seed", range(5))
def test_growing_calls_all_end_within_the_limit_plus_one_call(seed: int) -> None:
    """They keep what they have while they wait for more, as commands do that are still arriving."""
    draw, memory = random.Random(seed), Memory()
    needs = {memory.new(draw.randrange(4)): draw.randrange(1, 2 * LIMIT) for _ in range(30)}
    while needs:
        call = draw.choice([each for each in needs if not each.wanted])
        if call.size < needs[call]:
            call.grow(call.size + draw.randrange(1, LIMIT // 8), lambda: None)
        else:
            del needs[call]
            call.release()
        assert sum(each.size for each in needs if not each.is_overcommitted()) == memory.resource.total <= LIMIT
    assert (None, 0) == (memory.pool.overcommitted, len(memory.pool.waiting))
