"""Divides one limit of a namespace, of bytes or of keys, into one share per shard. The functions are pure arithmetic.

Shares begin in proportion to the shards' slots, and then follow usage. For example, all keys with one hash tag lie in
one shard, which then borrows the quota that the others leave free. A namespace that evicts gives every shard its fair
part back when the shard needs it. A namespace that does not evict cannot take away quota that is in use.

Invariant: a shard gets only quota that others have given up in an earlier step. So the shares never add up to more than
the limit, whichever shards a step reaches.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.statemachine.model.slots import SLOT_COUNT, SlotRanges
from raftcache.statemachine.tables.namespaces import UNLIMITED

MARGIN_PARTS: Final = 16
"""In a namespace that evicts, a shard asks for its usage plus 1/16 as headroom. More would waste cache space in shards
that do not grow.
"""
GAIN_PARTS: Final = 128
"""Quota moves only if a share would grow by over 1/128. A smaller gain is not worth a log entry in every shard."""


@dataclass(slots=True)
class QuotaClaim:
    """One shard's current share of a limit, and its demand. The amounts are either all bytes or all keys."""

    slots: int
    """The number of hash slots that the shard owns."""
    share: int
    used: int
    wanted: int = 0
    """The size of a recent write that did not fit into the share, so that the shard refused it or evicted its key."""
    exhausted: bool = False
    """Whether the shard has nothing left to evict, so that it cannot give back the quota that it uses."""


def first_share(limit: int, ranges: SlotRanges) -> int:
    """Returns a shard's initial share of a new `limit`, in proportion to its slots `ranges`. Rounding is done at the
    range boundaries, so the shares add up to `limit` even if a shard splits while they are being handed out.
    """
    return sum([limit * hi // SLOT_COUNT - limit * lo // SLOT_COUNT for lo, hi in ranges])


def scaled_share(limit: int, ranges: SlotRanges, *, old_limit: int, old_share: int) -> int:
    """Returns a shard's share of `limit` if the usage of the other shards is unknown. The shard keeps the fraction that
    it had of `old_limit`. If there was no limit, its share is proportional to its slots.
    """
    if limit == UNLIMITED:
        return UNLIMITED
    return first_share(limit, ranges) if old_limit == UNLIMITED else old_share * limit // old_limit


def next_shares(limit: int, claims: list[QuotaClaim], *, evicts: bool) -> list[int]:
    """Returns each shard's share of `limit` after one step towards `ideal_shares`. The shares stay as they are while
    they fit the limit and no shard is short of quota.
    """
    ideal = ideal_shares(limit, claims, evicts=evicts)
    short = [_is_short(claim, share) for claim, share in zip(claims, ideal, strict=True)]
    # A shard may have filled its old share before the smaller one reached it.
    held = [claim.share if evicts and not claim.exhausted else max(claim.share, claim.used) for claim in claims]
    free = limit - sum(held)
    shares = [claim.share for claim in claims]
    if free < 0 or any(short):
        for position in sorted(range(len(claims)), key=lambda position: not short[position]):
            gain = max(0, min(free, ideal[position] - held[position]))
            free -= gain
            shares[position] = min(ideal[position], held[position] + gain if free >= 0 else shares[position])
    return shares


def ideal_shares(limit: int, claims: list[QuotaClaim], *, evicts: bool) -> list[int]:
    """Returns the shares that the shards should have, which add up to `limit`. If the namespace `evicts`, a share may
    be less than the shard's usage.
    """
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
    # Divide half of the rest by usage, so that a single growing shard gets its quota in a few steps however many shards
    # there are.
    rest = limit - sum(needs)
    by_use = apportion(rest // 2, used) if any(used) else used
    by_slots = apportion(rest - sum(by_use), slots)
    return [needs[position] + by_use[position] + by_slots[position] for position in range(len(claims))]


def apportion(total: int, weights: list[int]) -> list[int]:
    """Splits `total` into integers that are proportional to `weights` and add up to `total`."""
    parts, left = [], sum(weights)
    for weight in weights:
        part = total * weight // left if weight else 0
        parts.append(part)
        total, left = total - part, left - weight
    return parts


def _is_short(claim: QuotaClaim, ideal: int) -> bool:
    """Returns whether the share `ideal` would let a refused write fit, or more than double the unused quota."""
    headroom, ideal_headroom = claim.share - claim.used, ideal - claim.used
    if claim.wanted and headroom < claim.wanted <= ideal_headroom:
        return True
    return 2 * headroom < ideal_headroom and ideal - claim.share > claim.share // GAIN_PARTS


def _needs_with_refused_writes(limit: int, claims: list[QuotaClaim]) -> list[int]:
    """Returns the quota that each shard needs: its usage, plus the size of its recently refused write while the total
    stays within `limit`. The writes that missed their shares by the least get room first.
    """
    needs = [claim.used for claim in claims]
    free = limit - sum(needs)
    lacks = [claim.used + claim.wanted - claim.share for claim in claims]
    for position in sorted(range(len(claims)), key=lambda position: lacks[position]):
        if claims[position].wanted <= free:
            needs[position] += claims[position].wanted
            free -= claims[position].wanted
    return needs


def _max_min_shares(limit: int, needs: list[int], slots: list[int]) -> list[int]:
    """Divides `limit` by max-min fairness, weighted by the shards' slots."""
    shares, slots_left = [0] * len(needs), sum(slots)
    for position in sorted(range(len(needs)), key=lambda position: needs[position] / slots[position]):
        shares[position] = min(needs[position], -(-limit * slots[position] // slots_left))
        limit, slots_left = limit - shares[position], slots_left - slots[position]
    return shares
