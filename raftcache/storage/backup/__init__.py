"""Backups: how a shard's state becomes compressed blocks, and how they are stored.

    retained commit ──child: verify, compress──► pipe ──gRPC──► CLI ──► store

The node's event loop touches no record of a backup. Only the CLI accesses the store, so nodes need no credentials.

- `stream`: the format of one shard's keys in a backup.
- `manifest`: `manifest.json`, which lists the shards and files of a backup.
- `keys`: the keys that encrypt and authenticate backups, and their files.
- `envelope`: the encrypted and authenticated form of a manifest.
- `archive`: writes and reads a backup in a directory or an object store.
"""
