"""How one limit of a namespace, of bytes or of keys, is divided over the shards. Pure arithmetic.

Shares begin in proportion to slots, and follow use: keys with one tag lie in one shard, which then borrows what the others leave free.
A namespace that evicts gives every shard its part back when it needs it. One that does not evict cannot take away what is stored.

Invariant: a shard gets only what others have given up in an earlier step. So the shares never add up to more than the limit,
whichever shards a step reaches.
"""

from dataclasses import dataclass
from typing import Final

MARGIN_PARTS: Final = 16
"""With eviction a shard asks for a sixteenth more than it holds. What a lender keeps free is lost to the cache."""
GAIN_PARTS: Final = 128
"""A gain of less than this part of a share is not worth a log entry in every shard."""


@dataclass(slots=True)
class QuotaClaim:
    """One shard."""

    slots: int
    share: int
    used: int
    wanted: int = 0
    """What a write would have added that it refused lately, or evicted as larger than its share."""
    exhausted: bool = False
    """It has nothing left to evict, so it cannot give back what it holds."""


def next_shares(limit: int, claims: list[QuotaClaim], *, evicts: bool) -> list[int]:
    """One step towards `ideal_shares`; none while no shard is short."""
    ideal = ideal_shares(limit, claims, evicts=evicts)
    short = [_is_short(claim, share) for claim, share in zip(claims, ideal, strict=True)]
    # A lender may have filled its old share before the smaller one reached it.
    held = [claim.share if evicts and not claim.exhausted else max(claim.share, claim.used) for claim in claims]
    free = limit - sum(held)
    shares = [claim.share for claim in claims]
    if free < 0 or any(short):
        for place in sorted(range(len(claims)), key=lambda place: not short[place]):
            gain = max(0, min(free, ideal[place] - held[place]))
            free -= gain
            shares[place] = min(ideal[place], held[place] + gain if free >= 0 else shares[place])
    return shares


def ideal_shares(limit: int, claims: list[QuotaClaim], *, evicts: bool) -> list[int]:
    """What each shard should have. They add up to the limit."""
    slots, used = [claim.slots for claim in claims], [claim.used for claim in claims]
    if evicts:
        # An empty shard rounds its margin down: there may be more shards than keys.
        demands = zip([claim.used + claim.wanted for claim in claims], apportion(limit, slots), strict=True)
        needs = [size + (size + part // 2) // MARGIN_PARTS + min(1, size) for size, part in demands]
        if sum(needs) > limit:
            return _max_min_shares(limit, needs, slots)
    elif sum(used) >= limit:
        return apportion(limit, used)
    else:
        needs = _needs_with_refused_writes(limit, claims)
    # Half of the rest goes by use, so a lone borrower gets there in a few steps however many shards there are.
    rest = limit - sum(needs)
    by_use = apportion(rest // 2, used) if any(used) else used
    by_slots = apportion(rest - sum(by_use), slots)
    return [needs[place] + by_use[place] + by_slots[place] for place in range(len(claims))]


def apportion(total: int, weights: list[int]) -> list[int]:
    """Whole parts in proportion to `weights`, which add up to `total`."""
    parts, left = [], sum(weights)
    for weight in weights:
        part = total * weight // left if weight else 0
        parts.append(part)
        total, left = total - part, left - weight
    return parts


def _is_short(claim: QuotaClaim, ideal: int) -> bool:
    headroom, ideal_headroom = claim.share - claim.used, ideal - claim.used
    if claim.wanted and headroom < claim.wanted <= ideal_headroom:
        return True
    return 2 * headroom < ideal_headroom and ideal - claim.share > claim.share // GAIN_PARTS


def _needs_with_refused_writes(limit: int, claims: list[QuotaClaim]) -> list[int]:
    """What the shards hold, and room for their refused writes as far as it goes. Who lacks least comes first."""
    needs = [claim.used for claim in claims]
    free = limit - sum(needs)
    lacks = [claim.used + claim.wanted - claim.share for claim in claims]
    for place in sorted(range(len(claims)), key=lambda place: lacks[place]):
        if claims[place].wanted <= free:
            needs[place] += claims[place].wanted
            free -= claims[place].wanted
    return needs


def _max_min_shares(limit: int, needs: list[int], slots: list[int]) -> list[int]:
    """Max-min fairness: modest shards get what they need, the others divide the rest by their slots."""
    shares, slots_left = [0] * len(needs), sum(slots)
    for place in sorted(range(len(needs)), key=lambda place: needs[place] / slots[place]):
        shares[place] = min(needs[place], -(-limit * slots[place] // slots_left))
        limit, slots_left = limit - shares[place], slots_left - slots[place]
    return shares
