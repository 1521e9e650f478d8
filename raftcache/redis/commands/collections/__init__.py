"""The Redis commands on collections, one module per type. `statemachine.collections` stores them.

A command gets its collection from `SlotView.collection`, which returns an empty one for an absent key. It checks all
its arguments and the types of all its keys before the first change, and calls `SlotView.save` only if it has changed
something. A long command pauses in its collections and its `ReplyBuilder`; a loop over arguments needs `paced`.

- `hashes`: HSET, HGET, HEXPIRE and the other commands on hashes.
- `lists`: LPUSH, RPOP, LRANGE, BLPOP and the other commands on lists.
- `sets`: SADD, SMEMBERS, SINTER and the other commands on sets.
- `set_algebra`: intersects, unites and subtracts sets.
- `sorted_sets`: ZADD, ZRANGE, ZUNION and the other commands on sorted sets.
- `geo`: GEOADD, GEOSEARCH and the other commands on positions in sorted sets.
- `streams`: XADD, XRANGE, XREADGROUP and the other commands on streams.
- `sort`: SORT and SORT_RO.
- `dump`: DUMP and RESTORE.
- `unordered`: what hashes, sets and sorted sets share: their SCAN commands and random choice.
- `replies`: builds long replies a page at a time.
- `arguments`: declares and parses the arguments that several types share.
"""
