"""The data structures of collections: hashes, sets, lists, sorted sets, streams and bitmaps.

Only a shard's leader changes them. It decodes the pages that a command needs, changes them in memory, and proposes the
changed bytes as a `PutCollection`. Replicas store those bytes without understanding them, so the rules by which trees
split and merge are no part of the log's format.

One record for each element would be simpler than a tree. But ZRANK and LINDEX would have to count records, a member
could not be longer than an LMDB key, and reading the head of a queue would have to skip the records of popped elements.

- `validation`: checks the roots and pages of a backup.
- `elements`: reads the elements of a collection of any type.
- `bitmap`: a long string, as chunks in one tree.
- `element_list`: a list in one tree.
- `sorted_set`: members in the order of their scores, in two trees.
- `hash`: fields with values and TTLs, in one tree or three.
- `field_map`: an unordered map in one tree. It is the values of a hash, a set, or the members of a sorted set.
- `consumer_groups`: the groups of a stream, with their consumers and pending entries, in two further trees.
- `stream`: entries in the order of their ids, in one tree.
- `collection`: the trees of one key, and their encoding as a root and pages.
- `tree`: a counted B+tree with copy-on-write, which finds items by key or by position.
- `nodes`: the nodes of that tree, and their encoding.
- `pager`: reads the pages of one collection, and numbers its new ones.

Imports point down this list.
"""
