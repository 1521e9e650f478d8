"""In-memory replacements for the disk, the clock, threads and LMDB.

- `disk`: a disk that loses unsynced data in a crash, and fails on request.
- `clock`: a clock that a test advances by hand.
- `background`: runs background work at once or later, instead of in a thread.
- `observer`: an `Observer` that ignores everything.
- `page_cache`: pages that must be loaded before they are read.
- `records`: a state machine's records in a dict.
- `state`: a copy-on-write storage engine on the fake disk, for a `StateStore` without LMDB.
- `btree`: a database for that engine that takes as much disk space as LMDB.
"""
