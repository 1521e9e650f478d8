"""LMDB as the storage engine of a replica's live state. No other package imports the `lmdb` library.

- `state`: assembles the `StateStore` of a real node from LMDB, threads and a child process.
- `records`: implements `Records` on an LMDB environment, and read-only on a closed file.
- `open_envs`: closes idle environments to save file descriptors.
- `verify_checkpoint`: the child process that verifies and converts checkpoint files.
- `pack_backup`: the child process that turns a copied state into a backup stream.
"""
