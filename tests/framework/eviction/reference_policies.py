"""Textbook LRU, S3-FIFO and W-TinyLFU, with exact counts and immediate eviction. They share no code with the product."""

from collections import Counter, OrderedDict


def lru(requests: list[bytes], capacity: int) -> list[bool]:
    """Returns for each request whether it is a hit in an LRU cache of `capacity` keys."""
    cache: OrderedDict[bytes, None] = OrderedDict()
    hits = []
    for key in requests:
        hits.append(key in cache)
        cache[key] = None
        cache.move_to_end(key)
        if len(cache) > capacity:
            cache.popitem(last=False)
    return hits


def s3_fifo(requests: list[bytes], capacity: int) -> list[bool]:
    """Returns for each request whether it is a hit in an S3-FIFO cache of `capacity` keys.

    The small queue is 10 % of the capacity, and one hit there lets a key stay. The ghost queue is 90 % of the capacity.
    """
    small, main, ghost = (OrderedDict[bytes, int]() for _ in range(3))
    hits = []
    for key in requests:
        queue = main if key in main else small
        hits.append(key in queue)
        if key in queue:
            queue[key] = min(3, queue[key] + 1)
            continue
        (main if ghost.pop(key, 0) else small)[key] = 0
        while len(small) + len(main) > capacity:
            from_small = len(small) > max(1, capacity // 10) or not main
            oldest, uses = (small if from_small else main).popitem(last=False)
            if uses:
                main[oldest] = 0 if from_small else uses - 1
            elif from_small:
                ghost[oldest] = 1
                if len(ghost) > 0.9 * capacity:
                    ghost.popitem(last=False)
    return hits


def w_tiny_lfu(requests: list[bytes], capacity: int) -> list[bool]:
    """Returns for each request whether it is a hit in a W-TinyLFU cache of `capacity` keys.

    The window is 1 % of the capacity, and 80 % of the rest is protected. Counts go up to 15, and are halved after ten
    times `capacity` requests.
    """
    window_max = max(1, capacity // 100)
    main_max = capacity - window_max
    window, probation, protected = (OrderedDict[bytes, None]() for _ in range(3))
    counts: Counter[bytes] = Counter()
    hits, sample = [], 0
    for key in requests:
        counts[key] = min(15, counts[key] + 1)
        sample += 1
        if sample == 10 * capacity:
            counts, sample = Counter({each: count // 2 for each, count in counts.items() if count > 1}), sample // 2
        in_main = key in probation or key in protected
        hits.append(in_main or key in window)
        probation.pop(key, None)
        segment = protected if in_main else window
        segment[key] = None
        segment.move_to_end(key)
        if len(protected) > 0.8 * main_max:
            probation[protected.popitem(last=False)[0]] = None
        if len(window) > window_max:
            candidate, _ = window.popitem(last=False)
            probation[candidate] = None
            if len(probation) + len(protected) > main_max:
                victim = next(iter(probation))
                del probation[victim if counts[candidate] > counts[victim] else candidate]
    return hits


REFERENCES = {"lru": lru, "s3fifo": s3_fifo}
"""The reference of each policy that raftcache has, by the policy's name."""
