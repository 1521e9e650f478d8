"""LMDB as the storage engine of a replica's live state. No other package imports the `lmdb` library.

- `state`: assembles the `StateStore` of a real node from LMDB, threads and a child process.
- `records`: implements `Records` on an LMDB environment, and retains its commits.
- `probe`: finds the pages that a lookup needs, and requests those that are not cached.
- `chunks`: stores a large record in single pages while the free pages are scattered.
- `pages`: reads and checks one commit of an LMDB file without LMDB, so that damage cannot crash the reader.
- `editor`: computes the bytes that put repaired records back into their pages.
- `damaged_file`: reads whatever is left of the records in a damaged LMDB file, for `raftcache debug recover`.
- `open_envs`: closes idle environments to save file descriptors.
- `verify_checkpoint`: the child process that verifies a checkpoint or a snapshot.
- `export_commit`: the child process that turns a commit into a snapshot or a backup stream.
- `export`: the parent's end of that process.
- `compact_copy`: builds a snapshot's file from the pages of a commit.
"""
