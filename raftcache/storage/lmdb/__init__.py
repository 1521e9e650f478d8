"""The state of a replica in LMDB."""
