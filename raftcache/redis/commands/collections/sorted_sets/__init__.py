"""The Redis commands on sorted sets, whose members are ordered by a floating-point score.

- `algebra`: ZUNION, ZINTER, ZDIFF, their STORE forms, and ZINTERCARD.
- `pops`: ZPOPMIN, ZPOPMAX, ZMPOP, and what their blocking forms do without waiting; ZMOVE and ZMOVEMEMBER.
- `ranges`: reads, counts, stores and removes ranges by rank, by score or by member.
- `members`: ZADD, ZREM, ZSCORE and the other commands on single members, and ZSCAN.
- `scores`: parses scores.

Imports point down this list.
"""
