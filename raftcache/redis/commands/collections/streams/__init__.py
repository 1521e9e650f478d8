"""The commands on streams, which are sequences of entries with ascending ids, and on their consumer groups.

- `entries`: XADD, XRANGE, XTRIM and the other commands on entries.
- `reads`: XREAD and XREADGROUP.
- `pending`: XACK, XACKDEL, XPENDING, XCLAIM and XAUTOCLAIM.
- `groups`: XGROUP.
- `info`: XINFO.
- `references`: deletes and trims entries with KEEPREF, DELREF or ACKED.
- `lookup`: finds streams, groups and consumers, and builds the replies with entries.
- `arguments`: parses ids and options.
"""
