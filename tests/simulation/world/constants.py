"""Constants that several parts of the simulator share."""

from raftcache.storage.wal.wal import WalConfig

DATA = "data"
"""The path of each node's data directory on its own disk."""
PORT_BASE = 7000
WAL = WalConfig(segment_bytes=64 << 10, cache_bytes_max=64 << 10, retained_bytes_max=512 << 10)
"""The log's settings. They are small, so that segments fill, entries are read back from disk, and old entries are
rewritten.
"""
