"""The arithmetic of shares (`raftcache/controller/quota_shares.py`)."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.controller.quota_shares import QuotaClaim, apportion, first_share, ideal_shares, next_shares


def fresh(limit: int, slots: list[int]) -> list[QuotaClaim]:
    return [QuotaClaim(each, share, 0) for each, share in zip(slots, apportion(limit, slots), strict=True)]


def fill(limit: int, claims: list[QuotaClaim], busy: int, *, evicts: bool) -> None:
    """For 40 rounds the first `busy` shards fill whatever they get."""
    for _ in range(40):
        for place, share in enumerate(next_shares(limit, claims, evicts=evicts)):
            claims[place].share = share
            if place < busy:
                claims[place].used, claims[place].wanted = share, 1


@pytest.mark.slow
@given(st.integers(1, 10_000), st.lists(st.integers(1, 9000), min_size=1, max_size=6), st.booleans(), st.integers())
def test_shards_never_hold_more_than_the_limit(limit: int, slots: list[int], evicts: bool, seed: int) -> None:
    """Shards never hold more than the limit, even if new shares reach only some of them and writes continue
    meanwhile.
    """
    claims, draw = fresh(limit, slots), random.Random(seed)
    for _ in range(30):
        assert limit == sum(ideal_shares(limit, claims, evicts=evicts))
        for claim, share in zip(claims, next_shares(limit, claims, evicts=evicts), strict=True):
            assert share >= 0
            claim.used = draw.choice([claim.used, claim.share, draw.randint(0, claim.share)])
            claim.wanted = draw.choice([0, 1, limit // 3])
            claim.share = draw.choice([share, share, claim.share])
        assert sum(claim.share if evicts else max(claim.share, claim.used) for claim in claims) <= limit


@pytest.mark.parametrize(("evicts", "least"), [(False, 100_000), (True, 95_000)])
@pytest.mark.parametrize("shards", [2, 64])
def test_a_lone_shard_borrows_the_whole_limit(shards: int, evicts: bool, least: int) -> None:
    """The only busy shard borrows the whole limit, except for a little that the others keep under eviction."""
    claims = fresh(100_000, [256] * shards)
    fill(100_000, claims, 1, evicts=evicts)
    assert claims[0].used >= least


def test_with_eviction_lenders_get_their_part_back_and_shares_come_to_rest() -> None:
    """With eviction and all shards full, the shares settle in proportion to the shards' slots."""
    claims = fresh(100_000, [1, 1, 2])
    fill(100_000, claims, 1, evicts=True)
    fill(100_000, claims, 3, evicts=True)
    shares = [claim.share for claim in claims]
    assert pytest.approx([25_000, 25_000, 50_000], rel=0.02) == shares
    assert shares == next_shares(100_000, claims, evicts=True)


def test_first_shares_add_up_across_a_split() -> None:
    """The halves of a shard get exactly its share of a new limit, so it does not matter which of them is told first."""
    for limit in range(1, 200):
        others = first_share(limit, [(0, 7652)]) + first_share(limit, [(7652, 8192)])
        halves = first_share(limit, [(8192, 12707)]) + first_share(limit, [(12707, 16384)])
        assert limit - others == halves == first_share(limit, [(8192, 16384)])
